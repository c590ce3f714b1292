"""Executes the GPU code paths in child processes, on the device of tests/support/second_device."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.process_swarm import DEADLINE_S
from tests.support.second_device.machines import environment

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def device_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Install the device in subprocesses, which must compute on it without races between streams."""
    log = tmp_path / "twin.log"
    for name, value in environment("desktop", tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PEER_TEST_DEVICE", "twin")
    yield log
    assert set(log.read_text().splitlines()) == {"computed"}


def run_tests(*arguments: str) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", *arguments]
    assert subprocess.run(command, cwd=ROOT, timeout=DEADLINE_S, check=False).returncode == 0


def test_steps_deltas_daemons_and_commands_run_on_a_second_device() -> None:
    run_tests("tests/gpu/on_twin.py", "-m", "not release")


@pytest.mark.release
def test_the_checks_of_the_benchmark_tell_a_correct_device_from_a_faulty_one() -> None:
    run_tests("tests/gpu/on_twin.py", "-m", "release")


def test_a_peer_fits_the_memory_that_desktops_games_and_other_peers_leave() -> None:
    run_tests("tests/gpu/memory.py")


def test_running_out_of_memory_at_any_allocation_leaves_the_old_or_the_new_state() -> None:
    run_tests("tests/gpu/out_of_memory.py")
