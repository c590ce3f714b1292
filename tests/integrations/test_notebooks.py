"""The notebooks of examples/ and an interrupted cell, in a real Jupyter kernel on the CPU."""

import os
import re
import signal
import sys
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import nbformat
import pytest
from nbclient import NotebookClient
from safetensors.torch import load_file

from peer.integrations.notebook import NotebookPeer, read_link
from peer.net.join_link import JoinLink
from peer.replica.checkpoints import checkpoint_list
from tests.lm.local_training import tiny
from tests.support.memory_swarm import CORPUS
from tests.support.process_swarm import DEADLINE_S, Processes
from tests.support.tiny_llama import save_tiny_llama

pytestmark = [pytest.mark.realtime, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

EXAMPLES = Path(__file__).parents[2] / "examples"
SLOW_SAVE_S = 26.0  # as for gpt-720m
LOCAL = ("--listen", "127.0.0.1", "--no-lan", "--device", "cpu")


@pytest.fixture(autouse=True)
def installed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path / name))


def write_run(folder: Path) -> list[str]:
    """Return the options for a run of a tiny model, with rounds of a few steps."""
    (path := folder / "tiny.toml").write_text(replace(tiny(), inner_steps=20, rounds=100_000).to_toml())
    return ["--run", str(path)]


def execute(notebook: Any, folder: Path, **options: Any) -> list[Any]:
    """Run all cells, and return their outputs."""
    client = NotebookClient(notebook, timeout=3 * int(DEADLINE_S), startup_timeout=int(DEADLINE_S), **options)
    client.execute(cwd=str(folder))
    return [output for cell in notebook.cells for output in cell.get("outputs", ())]


def execute_example(name: str, folder: Path, **parameters: Any) -> list[Any]:
    """Run a notebook in FOLDER/working, and check that neither it nor that folder gives away a link or a key."""
    notebook = nbformat.read(EXAMPLES / name, as_version=4)
    for cell in notebook.cells:
        if "parameters" in cell.metadata.get("tags", ()):
            cell.source += "".join(f"\n{key} = {value!r}" for key, value in parameters.items())
    (working := folder / "working").mkdir()
    outputs = execute(notebook, working, skip_cells_with_tag="install")
    assert any("image/png" in each.get("data", ()) for each in outputs)
    nbformat.write(notebook, working / name)
    saved = [path for path in working.rglob("*") if path.is_file()]
    assert [path for path in saved if path.suffix == ".key" or re.search(rb"peerloom:\w", path.read_bytes())] == []
    return outputs


@pytest.mark.release
def test_the_benchmark_notebook_passes_and_trains_a_swarm(processes: Processes) -> None:
    run = ["--model", "gpt-nano", "--tokens", "40k"]
    outputs = execute_example("benchmark.ipynb", processes.folder, DEVICES=["cpu", "cpu"], RUN=run)
    report = (processes.folder / "working" / "report.md").read_text()
    assert "peer benchmark: passed" in report and "no GPU was tested" in report, report
    assert "| swarm on cpu and cpu | pass |" in report
    verdicts = [processes.events(f"peerloom-demo/{name}", "stop")[-1]["verdict"] for name in ("ann", "ben")]
    assert verdicts == ["one-model"] * 2
    assert "Once upon a time" in "".join(each.get("text", "") for each in outputs)


KAGGLE_SECRETS = """
class UserSecretsClient:
    def get_secret(self, label):
        return {secrets!r}[label]
"""


def test_the_join_notebook_fine_tunes_and_exports_an_adapter(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = processes.folder
    base = save_tiny_llama(folder / "base")
    local = ["--init", str(base), "--data", str(CORPUS), "--listen", "127.0.0.1", "--no-lan", "--device", "cpu"]
    run = ["--lora", "2", "--peers", "2", "--tokens", "10000"]
    processes.start("ann", "join", *local, *run, "--home", folder / "ann")
    processes.until(lambda: processes.events("ann", "start"))
    secrets = {"PEERLOOM_LINK": processes.events("ann", "start")[0]["link"]}
    (folder / "kaggle_secrets.py").write_text(KAGGLE_SECRETS.format(secrets=secrets))
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    outputs = execute_example("join.ipynb", folder, OPTIONS=local)
    assert any("All rounds are done" in each.get("data", {}).get("text/plain", "") for each in outputs)
    assert processes.events("peerloom-home", "stop")[-1]["verdict"] == "one-model"
    adapter = load_file(folder / "working" / "our-model" / "adapter_model.safetensors")
    assert any(weight.any() for name, weight in adapter.items() if "lora_B" in name)


def test_the_link_comes_from_colabs_secrets_or_else_from_a_prompt(monkeypatch: pytest.MonkeyPatch) -> None:
    stored, pasted = (str(JoinLink(digit * 32)) for digit in "12")
    userdata = SimpleNamespace(get={"PEERLOOM_LINK": stored}.__getitem__)
    monkeypatch.setitem(sys.modules, "google.colab.userdata", userdata)
    monkeypatch.setattr("getpass.getpass", lambda _: f" {pasted}\n")
    assert read_link() == stored
    assert read_link("OTHER") == pasted


def test_an_unattended_notebook_without_the_secret_names_it(tmp_path: Path) -> None:
    cell = nbformat.v4.new_code_cell("from peer.integrations.notebook import read_link; read_link()")
    (error,) = execute(nbformat.v4.new_notebook(cells=[cell]), tmp_path, allow_errors=True)
    assert error.ename == "ConfigError" and "PEERLOOM_LINK" in error.evalue


def test_an_interrupted_peer_gets_the_time_that_it_needs_to_save(processes: Processes) -> None:
    with NotebookPeer(processes.folder / "ann", *write_run(processes.folder), *LOCAL, threads=1) as ann:
        processes.until(lambda: ann.poll() and processes.events("ann", "round"))  # Before, there is nothing to save.
        holder = ann.home.holder()
        assert holder is not None
        os.kill(holder.pid, signal.SIGSTOP)
        threading.Timer(SLOW_SAVE_S, os.kill, [holder.pid, signal.SIGCONT]).start()
    (stop,) = processes.events("ann", "stop")
    assert stop["saved"] and checkpoint_list.select(ann.home.path, "latest").round == stop["round"] > 0


def test_a_notebook_shows_why_a_peer_cannot_start_and_what_it_does_after_a_restart(processes: Processes) -> None:
    run = write_run(processes.folder)

    def train_and_interrupt() -> None:
        with NotebookPeer(processes.folder / "ann", *run, *LOCAL, threads=1) as ann:
            wait_until_shown(processes, ann, "Training alone")
            processes.until(lambda: processes.events("ann", "round"))
            assert not re.search(r"\bnan\b", ann.describe())
            assert ann.wait_for_link() not in ann.describe()
            raise KeyboardInterrupt

    for _ in range(2):
        with pytest.raises(KeyboardInterrupt, match="has a checkpoint of round"):
            train_and_interrupt()
    link = processes.events("ann", "start")[-1]["link"]
    with NotebookPeer(processes.folder / "ben", link, *LOCAL, threads=1) as ben:
        wait_until_shown(processes, ben, "cannot reach the swarm")


def wait_until_shown(processes: Processes, shown: NotebookPeer, text: str) -> None:
    processes.until(lambda: shown.poll() and text in shown.describe())


CELL = """
model = torch.nn.Linear(2, 1)
swarm = peer.Swarm(peer.Run("cell", rounds=5, inner_steps=2), home="home", listen="127.0.0.1", lan=False)
opt = peer.Optimizer(swarm, model, torch.optim.AdamW(model.parameters()))
print("resumed at step", opt.progress.total_steps)
while not opt.finished:
    model(torch.ones(2)).backward()
    opt.step()
    if opt.progress.total_steps in (3, 7):
        os.kill(os.getpid(), signal.SIGINT)  # as the stop button does
        time.sleep(600)
print("one model:", opt.finish())
"""


def test_an_interrupted_cell_resumes_when_it_is_run_again(tmp_path: Path) -> None:
    cells = ["import os, signal, time, torch, peer", CELL, CELL, CELL]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(each) for each in cells])
    outputs = execute(notebook, tmp_path, allow_errors=True)
    assert [each.ename for each in outputs if each.output_type == "error"] == ["KeyboardInterrupt"] * 2
    printed = "".join(each.text for each in outputs if each.get("name") == "stdout").splitlines()
    assert printed == [*(f"resumed at step {step}" for step in (0, 3, 7)), "one model: True"]
    assert checkpoint_list.select(tmp_path / "home", "latest").round == 5
