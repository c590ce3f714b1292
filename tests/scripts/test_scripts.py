"""Five scripts in other people's habits, ported by the checklist of docs/library.md, as real processes."""

import json
import re
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from peer.system.files import write_atomically
from tests.support.process_swarm import Processes

pytestmark = pytest.mark.realtime

RUNNER = Path(__file__).parents[1] / "library" / "example_runner.py"
LOG_LEVELS = (
    f"import logging, runpy; logging.basicConfig(level='INFO'); runpy.run_path({str(RUNNER)!r}, None, '__main__')"
)
PEER_STEPS = 400
STEP_S = 0.03
"""The time for which an update waits, as if for a GPU, so that the peers are about equally fast on a busy machine."""

PEERS = ("ann", "ben")
EXPECTED_WARNINGS = "waiting for 1 more peer|no other peer with this run's model is online"


class LanguageModel(nn.Module):
    """Receives the attributes of the LSTM script's pickled model."""


def load_pickled_model(path: Path) -> dict[str, Tensor]:
    with torch.serialization.safe_globals(
        [(LanguageModel, "__main__.LanguageModel"), nn.Embedding, nn.LSTM, nn.Linear]
    ):
        return dict(torch.load(path).state_dict())


@dataclass(frozen=True)
class Script:
    """How a script saves and resumes. In `resume`, {out} stands for its output folder."""

    name: str
    file: str
    load: Callable[[Path], dict[str, Tensor]]
    resume: str
    accumulation: int = 1


LSTM = Script("lstm", "model.pt", load_pickled_model, "--resume={out}/model.pt")
SCRIPTS = [
    Script("nanogpt", "ckpt.pt", lambda path: torch.load(path)["model"], "--init_from=resume", accumulation=2),
    Script("accelerate", "model.safetensors", load_file, "--resume_from_checkpoint={out}", accumulation=2),
    LSTM,
    Script("ppo", "agent.pt", torch.load, "--resume={out}/agent.pt"),
    Script("timm", "last.pth.tar", lambda path: torch.load(path)["state_dict"], "--resume={out}/last.pth.tar"),
]


def start(processes: Processes, script: Script, name: str, home: str, *options: str, out: str = "") -> None:
    """Start a script in the home FOLDER/HOME. It saves to FOLDER/OUT-out, which by default is named after the home."""
    folder = processes.folder / f"{out or home}-out"
    arguments = [str(processes.folder / home), f"--out={folder}", *(each.format(out=folder) for each in options)]
    write_atomically(processes.folder / f"{name}.json", json.dumps(arguments).encode())
    processes.command = [sys.executable, "-P", "-c", LOG_LEVELS, Path(__file__).with_name(f"{script.name}_train.py")]
    processes.start(name, processes.folder / name)


def read_link(processes: Processes) -> str:
    processes.until(lambda: "peerloom:" in processes.log("ann"))
    return str(re.findall(r"peerloom:\w+", processes.log("ann"))[0])


def read_losses(processes: Processes, name: str) -> list[float]:
    return [float(each) for each in re.findall(r"validation (?:loss|cost): ([\d.]+)", processes.log(name))]


def read_warnings(processes: Processes, *names: str) -> list[str]:
    lines = re.findall(r".*(?:WARNING|ERROR|Warning|Error).*", "".join(map(processes.log, names)))
    return [line for line in lines if not re.search(EXPECTED_WARNINGS, line)]


def wait_for_exit(processes: Processes, *names: str) -> None:
    processes.until(lambda: all(processes.processes[name].poll() == 0 for name in names))


def assert_same_saved_model(folder: Path, script: Script) -> None:
    ann, ben = (script.load(folder / f"{name}-out" / script.file) for name in PEERS)
    for name, tensor in ann.items():
        if tensor.is_floating_point() and tensor.isfinite().all():  # An attention mask is infinite.
            assert (tensor - ben[name]).norm() <= 0.01 * tensor.norm(), name


def train_with_a_restart(processes: Processes, script: Script) -> None:
    """Stop both peers after a checkpoint of the script, and resume them as NAME-resumed with the script's option."""
    options = {"ann": [f"--steps={2 * PEER_STEPS}", "--peers=2"]}
    start(processes, script, "ann", "ann", *options["ann"])
    options["ben"] = [*options["ann"], f"--link={read_link(processes)}"]
    start(processes, script, "ben", "ben", *options["ben"])
    processes.until(lambda: all(len(read_losses(processes, name)) > 1 for name in PEERS))
    for name in PEERS:
        processes.processes[name].send_signal(signal.SIGTERM)
    for name in PEERS:
        processes.stop(name, 0, status=-signal.SIGTERM)  # Signal 0 has no effect, so this only waits.

    for name in PEERS:
        (processes.folder / f"{name}-resumed.hold").touch()  # Neither may spend the budget while the other one starts.
        start(processes, script, f"{name}-resumed", name, *options[name], script.resume)
        processes.until(partial(read_losses, processes, f"{name}-resumed"))
    for name in PEERS:
        (processes.folder / f"{name}-resumed.hold").unlink()
    wait_for_exit(processes, "ann-resumed", "ben-resumed")


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.name)
def test_two_peers_resume_and_end_on_one_model_that_beats_one_peer(processes: Processes, script: Script) -> None:
    start(processes, script, "alone", "alone", f"--steps={PEER_STEPS}")
    processes.step_s = STEP_S / script.accumulation
    train_with_a_restart(processes, script)
    wait_for_exit(processes, "alone")

    ann, ben, alone = (read_losses(processes, name)[-1] for name in ("ann-resumed", "ben-resumed", "alone"))
    steps = [sum(each["steps"] for each in processes.events(name, "round")) for name in (*PEERS, "alone")]
    print(f"{script.name}: {ann} and {ben}, alone {alone}; steps {steps}")
    assert not read_warnings(processes, "alone", *PEERS, "ann-resumed", "ben-resumed")
    assert_same_saved_model(processes.folder, script)
    assert ann == pytest.approx(ben, rel=0.005)
    assert max(ann, ben) < alone
    for name in PEERS:
        assert "resuming at round" in processes.log(f"{name}-resumed")
        assert read_losses(processes, f"{name}-resumed")[0] < read_losses(processes, name)[0]

    # Without a home, only the script's own file can provide the final model.
    start(processes, script, "next", "next", script.resume, out="ben")
    processes.until(lambda: read_losses(processes, "next"))
    assert read_losses(processes, "next")[0] == ben


def test_the_organizer_s_early_stopping_ends_the_run_for_both_peers(processes: Processes) -> None:
    processes.step_s = STEP_S
    endless = ["--steps=1000000", "--peers=2"]
    start(processes, LSTM, "ann", "ann", *endless, "--min-gain=0.5")
    start(processes, LSTM, "ben", "ben", *endless, f"--link={read_link(processes)}")
    wait_for_exit(processes, *PEERS)
    assert not read_warnings(processes, *PEERS)
    assert_same_saved_model(processes.folder, LSTM)
    assert read_losses(processes, "ben")[-1] < 3.3  # the entropy of single characters
