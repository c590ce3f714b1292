"""The examples as real processes. tests/integrations and tests/scripts cover the restarts of the frameworks."""

import json
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from safetensors.torch import load_file

from peer import ExchangeConfig
from peer.system.files import write_atomically
from tests.support import fork_server
from tests.support.memory_swarm import CORPUS
from tests.support.process_swarm import DEADLINE_S, PEER, Processes
from tests.support.tiny_llama import save_tiny_llama

EXAMPLES = Path(__file__).parents[2] / "examples"
RUNNER = Path(__file__).with_name("example_runner.py")
DIGITS = ["own_loop.py", "accelerate_loop.py", "lightning_module.py"]
TEXTS = ["hf_trainer.py", "trl_lora.py"]
LONG_RUN = "1000"
"""Runs last until a test ends them, so that no event comes too late on a busy machine."""


def prepare(processes: Processes, example: str, *names: str) -> None:
    """Start a process for each name, and wait until all have imported what the example needs."""
    processes.command = [sys.executable, "-P", RUNNER, EXAMPLES / example]
    processes.step_s = 0.05
    for name in names:
        processes.start(name, processes.folder / name)
    processes.until(lambda: all((processes.folder / f"{name}.ready").exists() for name in names))


def begin(processes: Processes, name: str, home: str, *arguments: str | Path) -> None:
    text = json.dumps([str(each) for each in (processes.folder / home, *arguments)])
    write_atomically(processes.folder / f"{name}.json", text.encode())


def read_link(processes: Processes) -> str:
    processes.until(lambda: "peerloom:" in processes.log("ann") and processes.events("ann", "start"))
    return str(re.findall(r"peerloom:\w+", processes.log("ann"))[0])


def last_round(processes: Processes, home: str) -> int:
    return int(max((each["round"] for each in processes.events(home, "round")), default=0))


def end_runs(processes: Processes, rounds: int, *homes: str) -> None:
    processes.command = [PEER]
    for home in homes:
        processes.start(f"amend-{home}", "run", "amend", "--finish-in", str(rounds), "--home", processes.folder / home)


def final_figures(processes: Processes, pattern: str, *names: str) -> list[float]:
    processes.until(lambda: all(processes.processes[name].poll() == 0 for name in names))
    return [float(re.findall(pattern, processes.log(name))[0]) for name in names]


def split_data(example: str, folder: Path) -> tuple[list[str | Path], list[str | Path]]:
    """Return the arguments that give two peers different data. The test set contains both kinds."""
    if example in DIGITS:
        return ["--classes", "0123456"], ["--classes", "3456789"]
    text = CORPUS.read_text().lower()
    (folder / "lower.txt").write_text(text[2000:])
    (folder / "upper.txt").write_text(text[2000:].upper())
    (folder / "test.txt").write_text(text[:2000] + text[:2000].upper())
    common: list[str | Path] = ["--test", folder / "test.txt"]
    if example == "trl_lora.py":
        common += ["--base", save_tiny_llama(folder / "base"), "--round-seconds", "2"]
    return [folder / "lower.txt", *common], [folder / "upper.txt", *common]


def test_every_example_is_tested_and_short() -> None:
    assert {each.name for each in EXAMPLES.glob("*.py")} == {*DIGITS, *TEXTS, "trl_grpo.py", "nanogpt.py"}
    lengths = {each.name: len(each.read_text().splitlines()) for each in EXAMPLES.glob("*.py")}
    assert lengths.pop("nanogpt.py") <= 175  # It includes a whole recipe, and starts its own peers.
    assert max(lengths.values()) <= 65


@pytest.mark.realtime
def test_nanogpt_finishes_if_a_peer_dies_and_does_not_retrain_it(processes: Processes, tmp_path: Path) -> None:
    processes.command = [sys.executable, EXAMPLES / "nanogpt.py"]
    options = ["--peers", "3", "--steps", "150", "--home", str(tmp_path / "ann")]
    first = processes.start("ann", *options)
    processes.until(lambda: processes.events("ann/peer-2", "round"))
    (third,) = (each for each in psutil.Process(first.pid).children() if each.cmdline()[-1].endswith("peer-2"))
    third.kill()
    processes.until(lambda: first.poll() == 0)
    one, other = map(float, re.findall(r"validation loss: ([\d.]+)", processes.log("ann")))
    assert one == pytest.approx(other, abs=0.01) and one < 3.3  # the entropy of single characters
    assert "1 of the other peers" in processes.log("ann")

    rounds = processes.events("ann/peer-2", "round")
    again = fork_server.run([*processes.command, *options], DEADLINE_S)
    assert again.returncode == 0, again.stderr
    assert again.stdout in (f"validation loss: {each:.3f}\n" for each in (one, other))
    assert processes.events("ann/peer-2", "round") == rounds


@pytest.mark.realtime
def test_nanogpt_leaves_no_peer_behind_if_the_first_one_fails(tmp_path: Path) -> None:
    command = [sys.executable, str(EXAMPLES / "nanogpt.py"), "--peers", "2", "--lr=-1", "--home", str(tmp_path)]
    # The other peer inherits the pipes, so this returns only once it has exited.
    failed = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert failed.returncode == 1
    assert failed.stderr.count("Traceback") == 1  # On its own, the other peer would fail to find the first one.


@pytest.mark.realtime
def test_nanogpt_stops_all_peers_if_one_cannot_start(tmp_path: Path) -> None:
    (home := tmp_path / "ann").mkdir()
    (home / "peer-2").touch()
    command = [sys.executable, str(EXAMPLES / "nanogpt.py"), "--peers", "3", "--home", str(home)]
    # The peers inherit the pipes, so this returns only once all of them have exited.
    failed = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert failed.returncode == 1
    assert "a peer has failed to start" in failed.stderr
    assert "validation loss" not in failed.stdout


def check_final_models(processes: Processes, first: str) -> None:
    """End the runs. The process `first` and Ben must have one model, which is better than that of the lone peer."""
    end_runs(processes, 8, "ann", "alone")
    ann, ben, alone = final_figures(processes, r"test loss: ([\d.]+)", first, "ben", "alone")
    one, other = (load_file(processes.folder / f"{name}.safetensors")["weights"] for name in (first, "ben"))
    assert (one - other).norm() < 0.01 * one.norm()
    assert ann == pytest.approx(ben, rel=0.02)
    assert max(ann, ben) < alone
    assert "too slow" not in processes.log("ben") and "learning rate itself" not in processes.log("ben")


@pytest.mark.realtime
@pytest.mark.parametrize("example", [*DIGITS[1:], *TEXTS])
def test_two_peers_end_on_one_model_that_beats_a_single_peer(processes: Processes, example: str) -> None:
    first, second = split_data(example, processes.folder)
    prepare(processes, example, "ann", "ben", "alone")
    for name in ("ann", "alone"):
        begin(processes, name, name, *first, "--rounds", LONG_RUN)
    begin(processes, "ben", "ben", *second, "--link", read_link(processes))
    processes.until(lambda: processes.events("ben", "exchange") and processes.events("alone", "start"))
    check_final_models(processes, "ann")


@pytest.mark.realtime
def test_a_slow_starter_and_a_killed_peer_end_on_that_model_too(processes: Processes, tmp_path: Path) -> None:
    first, second = split_data(DIGITS[0], tmp_path)
    prepare(processes, DIGITS[0], "ann", "ben", "resumed", "alone")
    first += ["--rounds", LONG_RUN]
    begin(processes, "ann", "ann", *first)
    link = read_link(processes)
    begin(processes, "alone", "alone", *first)

    (hold := tmp_path / "ben.hold").touch()
    processes.until(lambda: last_round(processes, "ann"))
    begin(processes, "ben", "ben", *second, "--link", link)
    processes.until(lambda: processes.events("ben", "start"))
    joined = processes.events("ben", "start")[0]["round"]
    processes.until(lambda: last_round(processes, "ann") > joined + ExchangeConfig().max_lag + 1)
    hold.unlink()

    processes.until(lambda: any(each["round"] > joined + 1 for each in processes.events("ben", "exchange")))
    processes.kill("ann")
    exchanges = len(processes.events("ann", "exchange"))
    begin(processes, "resumed", "ann", *first)
    processes.until(lambda: len(processes.events("ann", "exchange")) > exchanges)
    check_final_models(processes, "resumed")
    assert "resuming at round" in processes.log("resumed")


@pytest.mark.realtime
def test_the_grpo_example_trains_and_measures_its_reward(processes: Processes) -> None:
    prepare(processes, "trl_grpo.py", "ann")
    base = save_tiny_llama(processes.folder / "base")
    begin(processes, "ann", "ann", "--base", base, "--rounds", "2", "--inner-steps", "3")
    assert 0 <= final_figures(processes, r"correct answers: ([\d.]+)%", "ann")[0] <= 100
    assert all(each["tokens"] == 16 * each["steps"] for each in processes.events("ann", "round"))
