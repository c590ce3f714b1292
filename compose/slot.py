"""Give a container a persistent home, then execute a command: slot.py STEM COMMAND...

Replicas of a service share one volume and have no stable names. Each locks the first free folder of STEM-1, STEM-2 and
so on, and links ~/.peerloom to it, so keys and checkpoints survive recreating the containers. An argument @FILE is
replaced by the content of the file.

GPUs are assigned likewise, by the folders gpu-1, gpu-2 and so on, which all services share.
"""

import fcntl
import os
import shutil
import subprocess
import sys
from itertools import count
from pathlib import Path


def claim_slot(stem: str) -> Path:
    """Lock and return the first free folder. The lock survives exec, and is released when the process exits."""
    for number in count(1):
        folder = Path(f"{stem}-{number}")
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        # A separate lock file, since the home's lock could not be handed to the daemon atomically.
        file = os.open(folder / "slot", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(file)
            continue
        os.set_inheritable(file, True)
        return folder
    raise AssertionError


def assign_gpu(volume: Path) -> None:
    """Make a single GPU visible, round-robin over the running containers, unless the user has chosen."""
    if "CUDA_VISIBLE_DEVICES" in os.environ or not shutil.which("nvidia-smi"):
        return
    query = ["nvidia-smi", "--query-gpu=uuid", "--format=csv,noheader"]
    listed = subprocess.run(query, capture_output=True, text=True, timeout=60, check=False)
    if listed.returncode == 0 and (gpus := listed.stdout.split()):
        number = int(claim_slot(str(volume / "gpu")).name.removeprefix("gpu-"))
        os.environ["CUDA_VISIBLE_DEVICES"] = gpus[(number - 1) % len(gpus)]


def expand_argument(word: str) -> str:
    """Return a command line argument, replacing @FILE with the file's content."""
    return Path(word[1:]).read_text().strip() if word.startswith("@") else word


def main(stem: str, *command: str) -> None:
    """Claim a home and a GPU, and execute the command."""
    home = Path.home() / ".peerloom"
    home.unlink(missing_ok=True)  # left by an earlier start of this container
    home.symlink_to(claim_slot(stem))
    assign_gpu(Path(stem).parent)
    words = [expand_argument(word) for word in command]
    os.execvp(words[0], words)


if __name__ == "__main__":
    main(*sys.argv[1:])
