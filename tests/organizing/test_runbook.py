"""The runbook of docs/organizing.md, executed from the page's text with real processes. The tests go in order."""

import json
import re
import shlex
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from peer import __version__
from peer.net.version import PROTOCOL
from peer.replica.checkpoints import checkpoint_list
from peer.replica.checkpoints.history import read_history
from peer.run.access import AccessList
from peer.system.home import Home
from tests.lm.fake_huggingface_hub import use_hub
from tests.support import fork_server
from tests.support.markdown import ROOT
from tests.support.ports import choose_port
from tests.support.process_swarm import DEADLINE_S, PEER, STEP_S, Processes, tiny_config
from tests.support.shell import Step, steps

pytestmark = [pytest.mark.realtime, pytest.mark.xdist_group("runbook")]

RUNBOOK = (ROOT / "docs" / "organizing.md").read_text().partition("\n## Runbook\n")[2].partition("\n## ")[0]
NEXT = "77.0.0"
MACHINES = {"": "laptop", "on the server": "server", "on Ada's machine": "Ada", "on Ben's machine": "Ben"}


class Runbook(Processes):
    """Executes the page's steps. Each machine is a home, and `sh install.sh` gives it the release `NEXT`.

    Attributes:
        words: What takes the place of some words of the page.
        links: The link that has been printed for each machine.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.cwd = folder
        self.step_s = STEP_S
        self.command = []
        self.words = {
            "--model gpt-125m --duration 7d": "--run rehearsal.toml",
            "server.example.org": f"127.0.0.1:{choose_port()}",
            "--finish-in 720": "--finish-in 10",
        }
        self.links: dict[str, str] = {}
        self._programs: dict[str, list[str | Path]] = {}
        self._next_program = build_next_release(folder / "next-release")
        self.steps = [each for each in steps(RUNBOOK) if each.command]
        (manifest,) = (each for each in steps(RUNBOOK) if each.file)
        text = manifest.text.replace('"gpt-nano"', f"'{tiny_config(128)}'")
        (folder / manifest.file).write_text(f"{text}\n[exchange]\nper_round = 2\n")  # More would only cost CPU time.

    def follow(self, last: str) -> str:
        """Execute the next steps, up to the one that contains these words, and return its output."""
        while True:
            step = self.steps.pop(0)
            output = self._execute(step)
            if last in step.command:
                return output

    def show(self) -> dict[str, Any]:
        """Return the organizer's report, whether or not something needs attention."""
        return dict(json.loads(self._run("laptop", ["run", "show", "--json"], (0, 3))))

    def show_when(self, state: str) -> dict[str, Any]:
        """Wait until the run is in a state and needs no attention, and return that report."""
        report: dict[str, Any] = {}

        def is_reached() -> bool:
            report.update(self.show())
            return report["state"] == state and not report["attention"]

        self.until(is_reached)
        return report

    def train(self, *names: str) -> None:
        """Wait until each peer has completed another exchange and another round."""
        counts = {(name, kind): len(self.events(name, kind)) for name in names for kind in ("exchange", "round")}
        self.until(lambda: all(len(self.events(*key)) > count for key, count in counts.items()))

    def _execute(self, step: Step) -> str:
        command, _, comment = step.command.partition("#")
        machine = MACHINES[comment.partition(",")[0].strip()]
        for words, stand_in in (self.words | {"LINK": self.links.get(machine, "")}).items():
            command = command.replace(words, stand_in)
        program, *arguments = shlex.split(command)
        if [program, arguments[0]] == ["sh", "install.sh"]:
            if "after stopping" in comment:
                self.stop(machine, signal.SIGINT)
            self._programs[machine] = self._next_program
            return ""
        assert program == "peer"
        if arguments[0] in ("auxiliary", "join"):
            options = ["--device", "cpu", "--no-lan"] if arguments[0] == "join" else []
            self.start(machine, *self._programs.get(machine, [PEER]), *arguments, "--home", machine, *options)
            return ""
        output = self._run(machine, arguments, (0,))
        for name, link in re.findall(r"(?m)^(?:(\w+)\tpeer join|peer auxiliary) (peerloom:\w+)$", output):
            self.links[name or "server"] = link
        return output

    def _run(self, machine: str, arguments: list[str], statuses: tuple[int, ...]) -> str:
        command = [*self._programs.get(machine, [PEER]), *arguments, "--home", machine]
        done = fork_server.run(command, DEADLINE_S, cwd=self.folder)
        assert done.returncode in statuses, f"$ peer {shlex.join(arguments)}\n{done.stdout}{done.stderr}"
        print(f"$ peer {shlex.join(arguments)}\n{done.stdout}{done.stderr}")
        return done.stdout


def build_next_release(folder: Path) -> list[str | Path]:
    """Copy the source code with another version and protocol, and return the command that runs it."""
    shutil.copytree(ROOT / "peer", folder / "peer")
    shutil.copytree(ROOT / "cli", folder / "peer" / "cli", dirs_exist_ok=True)
    for name, old, new in (
        ("__init__.py", f'"{__version__}"', f'"{NEXT}"'),
        ("net/version.py", f"PROTOCOL = {PROTOCOL}", f"PROTOCOL = {PROTOCOL + 1}"),
    ):
        path = folder / "peer" / name
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))
    return [sys.executable, "-c", f"import sys; sys.path.insert(0, {str(folder)!r})\n{PEER.read_text()}"]


@pytest.fixture(scope="module")
def runbook(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Runbook]:
    folder = tmp_path_factory.mktemp("runbook")
    dataset = folder / "hub" / "HuggingFaceTB" / "finemath"
    dataset.mkdir(parents=True)
    (dataset / "README.md").write_text("---\nconfigs:\n- config_name: finemath-4plus\n  data_files: sums.jsonl\n---\n")
    rows = ({"text": " ".join(f"{a}+{b}={a + b}" for b in range(40))} for a in range(600))
    (dataset / "sums.jsonl").write_text("\n".join(map(json.dumps, rows)))
    with (
        pytest.MonkeyPatch.context() as patch,
        use_hub(folder / "hub", folder, patch),
        closing(Runbook(folder)) as book,
    ):
        yield book


def members(report: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {each["name"]: each for each in report["members"]}


def test_start(runbook: Runbook) -> None:
    runbook.follow("peer run start")
    report = runbook.show_when("idle")
    assert (report["round"], report["work"]) == (0, 0)
    assert [each["version"] for each in report["servers"]] == [__version__]


def test_invite(runbook: Runbook) -> None:
    runbook.follow("Ada's machine")
    runbook.train("Ada")
    runbook.until(lambda: any(each.measured for each in checkpoint_list.entries(runbook.folder / "server")))
    runbook.follow("Ben's machine")
    runbook.train("Ada", "Ben", "server")
    ben = runbook.events("Ben", "start")[0]
    history = partial(read_history, Home(runbook.folder / "server"), ben["run_id"], AccessList())
    runbook.until(lambda: any(ben["peer_id"] in each.added for each in history().checkpoints))
    assert ben["how"] == "caught-up"


def test_watch(runbook: Runbook) -> None:
    screen = runbook.follow("peer run show")
    report = runbook.show_when("training")
    for name in ("Ada", "Ben"):
        assert members(report)[name]["work"] > 0
        assert re.search(rf"{name} +online .* {re.escape(__version__)} ", screen)
    assert report["left_s"] == pytest.approx(2 * (2000 - report["round"]), rel=0.01)
    measured = [each["loss"] for name in ("Ada", "Ben") for each in runbook.events(name, "validation")]
    assert report["history"]["curve"] and report["history"]["checkpoints"]
    for point in report["history"]["curve"]:
        assert min(abs(point["validation"]["loss"] - each) for each in measured) < 1e-3


def test_change_the_data(runbook: Runbook) -> None:
    def list_datasets() -> set[str]:
        entries = checkpoint_list.entries(runbook.folder / "server")
        return {each.validation.dataset for each in entries if each.validation and each.measured}

    runbook.follow("--data")
    runbook.until(lambda: len(list_datasets()) == 2)
    runbook.until(lambda: all("finemath-4plus (run corpus)" in runbook.log(name) for name in ("Ada", "Ben")))


def test_block_and_roll_back(runbook: Runbook) -> None:
    runbook.follow("peer run block")
    runbook.until(lambda: [each["reason"] for each in runbook.events("Ben", "pause")] == ["blocked"])
    runbook.stop("Ben", signal.SIGINT)
    rows = re.findall(r"(?m)^  (\d+-[0-9a-f]{6}) (.*)$", runbook.follow("peer run show"))[::-1]
    first_with_ben = next(at for at, (_, row) in enumerate(rows) if "Ben" in row)
    assert first_with_ben > 0
    runbook.words["CHECKPOINT"] = clean = rows[first_with_ben - 1][0]
    before = len(runbook.events("Ada", "round"))
    runbook.follow("peer run rollback")

    def has_rolled_back(name: str) -> bool:
        return any(each.generation for each in checkpoint_list.entries(runbook.folder / name))

    runbook.until(lambda: has_rolled_back("server") and has_rolled_back("Ada"))
    runbook.train("Ada", "server")
    rounds = [each["round"] for each in runbook.events("Ada", "round")[before - 1 :]]
    assert int(clean.partition("-")[0]) <= min(rounds) < rounds[0]
    ben = members(runbook.show_when("training"))["Ben"]
    assert (ben["status"], ben["work"]) == ("blocked", 0)


def test_upgrade(runbook: Runbook) -> None:
    runbook.follow("peer run upgrade")
    assert runbook.processes.pop("Ada").wait(DEADLINE_S) == 1
    runbook.until(lambda: [each["reason"] for each in runbook.events("server", "pause")] == ["version"])
    assert all(f"source code of peerloom {NEXT}" in runbook.log(name) for name in ("Ada", "server"))
    assert runbook.events("Ada", "stop")[-1]["saved"]
    saved = checkpoint_list.newest(runbook.folder / "Ada")
    assert saved and saved.round >= runbook.events("Ada", "round")[-1]["round"]
    report = runbook.show()
    assert (report["state"], report["servers"][0]["status"]) == ("idle", "version")
    (advice,) = report["attention"]
    assert NEXT in advice and "auxiliary" in advice

    runbook.follow("peer join")
    runbook.train("Ada", "server")
    report = runbook.show_when("training")
    assert members(report)["Ada"]["version"] == report["servers"][0]["version"] == NEXT
    assert runbook.events("Ada", "start")[-1]["round"] >= saved.round and report["work"] >= saved.tokens
    runbook.until(lambda: runbook.show()["work"] > saved.tokens)  # The first record has the checkpoint's count.


def test_extend(runbook: Runbook) -> None:
    runbook.follow("--duration")
    assert runbook.show_when("training")["rounds"] == 2000 + 3 * 24 * 3600 // 2


def test_finish(runbook: Runbook) -> None:
    runbook.follow("--finish-in")
    assert runbook.processes["Ada"].wait(DEADLINE_S) == 0, runbook.log("Ada")
    assert runbook.events("Ada", "stop")[-1]["verdict"] == "one-model"
    rounds = runbook.events("Ada", "round")
    assert rounds[-1]["lr"] < max(each["lr"] for each in rounds) / 2
    assert runbook.show_when("finished")["round"] == rounds[-1]["round"]


def test_export(runbook: Runbook) -> None:
    assert f"at round {runbook.events('Ada', 'round')[-1]['round']}," in runbook.follow("peer export")
    assert not runbook.steps
    folder = runbook.folder
    own = fork_server.run(
        [PEER, "export", "own", "--checkpoint", "latest", "--no-eval", "--home", "Ada"], DEADLINE_S, cwd=folder
    )
    assert own.returncode == 0, own.stderr
    exported, final = (load_file(folder / name / "model.safetensors") for name in ("our-model", "own"))
    torch.testing.assert_close(exported, final, rtol=0, atol=0.02)
    card = (folder / "our-model" / "README.md").read_text()
    assert "Ada" in card and "Ben" not in card and "finemath" in card


def test_the_organizers_home_has_never_trained(runbook: Runbook) -> None:
    home = runbook.folder / "laptop"
    assert (home / "organizer.key").exists()
    assert not (home / "events.jsonl").exists() and not checkpoint_list.entries(home)
