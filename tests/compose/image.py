"""Build the image of compose.yaml offline, from a base image and wheels downloaded beforehand."""

import contextlib
import platform
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import torch

from tests.compose.engine import Engine, call

ROOT = Path(__file__).parents[2]
BASE = "peer-test-base"
PORT = 8099
TORCH = "cuda" if torch.version.cuda else "cpu"
"""The image gets the build of torch that runs the tests, since this machine's pip has found that one."""

# Unpack in memory: dpkg syncs after every package, which takes four times as long as everything else.
# The base gets the Python that runs the tests, for which the wheels are. Debian's own brings the shared libraries.
BOOTSTRAP = """
mount -t tmpfs -o size=2g base "$1"
TMPDIR="$1" mmdebstrap --quiet --variant=minbase --include=python3,ca-certificates,gcc,libc6-dev \\
    --customize-hook="sync-in $3 /usr/local" --customize-hook='chroot "$1" ldconfig' "$2" -
"""


def build(engine: Engine, folder: Path) -> dict[str, object]:
    """Download base and wheels; return the build section of a compose file that uses them."""
    wheels = folder / "wheels"
    _fetch_wheels(wheels)
    _import_base(engine, folder)
    return {
        "network": "host",
        "args": {"BASE": BASE, "TORCH": TORCH, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": f"http://127.0.0.1:{PORT}/"},
    }


def _import_base(engine: Engine, folder: Path) -> None:
    (folder / "base").mkdir()
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    python = str(Path(sys.base_prefix).resolve())
    making = ["unshare", "--mount", "sh", "-euc", BOOTSTRAP, "bootstrap", str(folder / "base"), suite, python]
    with subprocess.Popen(making, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        done = subprocess.run(
            ["docker", "import", "-", BASE], stdin=process.stdout, env=engine.environment, capture_output=True
        )
        assert process.stderr is not None
        errors = process.stderr.read()
    assert process.returncode == 0 and done.returncode == 0, (errors + done.stderr).decode()


def _fetch_wheels(wheels: Path) -> None:
    """Download the image's dependencies, using this machine's pip configuration."""
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--dest", str(wheels)]
    call(*pip, "-r", f"compose/torch-{TORCH}.txt", cwd=ROOT)
    call(*pip, "--no-build-isolation", "-r", "compose/requirements.txt", cwd=ROOT)


@contextlib.contextmanager
def served(engine: Engine, folder: Path) -> Iterator[None]:
    """Serve the wheels to builds on the engine's network."""
    serving = engine.within(sys.executable, "-m", "http.server", str(PORT), "--bind", "127.0.0.1", "--directory")
    asking = engine.within(sys.executable, "-c", f"import socket; socket.create_connection(('127.0.0.1', {PORT}))")
    with subprocess.Popen([*serving, str(folder / "wheels")], stderr=subprocess.DEVNULL) as process:
        try:
            while subprocess.run(asking, capture_output=True).returncode:
                assert process.poll() is None
                time.sleep(0.1)
            yield
        finally:
            process.kill()
