"""slot.py gives every container its own home on a shared volume."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from tests.compose.swarm import COMPOSE

SLOT = str(COMPOSE / "slot.py")
SHOW = """
import os, pathlib
print(os.getpid(), pathlib.Path("~/.peerloom").expanduser().readlink(), flush=True)
input()
"""

Take = Callable[[str], tuple[subprocess.Popen[str], Path]]


@pytest.fixture
def take(tmp_path: Path) -> Iterator[Take]:
    """Start slot.py as in the named container, and return its process and assigned home."""
    started: list[subprocess.Popen[str]] = []

    def start(name: str) -> tuple[subprocess.Popen[str], Path]:
        (tmp_path / name).mkdir(exist_ok=True)
        command = [sys.executable, SLOT, str(tmp_path / "volume" / "peer"), sys.executable, "-c", SHOW]
        process = subprocess.Popen(
            command,
            env={"HOME": str(tmp_path / name), "PATH": str(tmp_path)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        started.append(process)
        assert process.stdout is not None
        pid, home = process.stdout.readline().split()
        assert int(pid) == process.pid, "a process in between would get the signals"
        return process, Path(home)

    yield start
    for process in started:
        process.kill()
        process.communicate()


def test_each_container_has_its_own_home(take: Take, tmp_path: Path) -> None:
    homes = [take(name)[1] for name in ("a", "b", "c")]
    assert homes == [tmp_path / "volume" / f"peer-{number}" for number in (1, 2, 3)]


def test_the_next_container_gets_the_home_of_a_killed_one(take: Take) -> None:
    _, (second, home), _ = take("a"), take("b"), take("c")
    second.kill()
    second.wait()
    assert take("d")[1] == home


def test_a_restarted_container_gets_another_home_if_its_own_is_taken(take: Take) -> None:
    first, home = take("a")
    first.kill()
    first.wait()
    assert take("b")[1] == home
    assert take("a")[1] != home


def test_at_file_argument_is_expanded(tmp_path: Path) -> None:
    (tmp_path / "address").write_text("/dns/bootstrap/tcp/7700\n")
    echo = [sys.executable, "-c", "import sys; print(*sys.argv[1:])", "--bootstrap", f"@{tmp_path / 'address'}"]
    command = [sys.executable, SLOT, str(tmp_path / "peer"), *echo]
    done = subprocess.run(command, env={"HOME": str(tmp_path)}, capture_output=True, text=True, check=True)
    assert done.stdout == "--bootstrap /dns/bootstrap/tcp/7700\n"


def test_gpus_are_assigned_round_robin_and_reused_when_freed(take: Take, tmp_path: Path) -> None:
    def gpu_of(process: subprocess.Popen[str]) -> str:
        return str(psutil.Process(process.pid).environ()["CUDA_VISIBLE_DEVICES"])

    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho GPU-a\necho GPU-b\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    processes = [take(name)[0] for name in "abc"]
    assert list(map(gpu_of, processes)) == ["GPU-a", "GPU-b", "GPU-a"]
    processes[0].kill()
    processes[0].wait()
    assert gpu_of(take("d")[0]) == "GPU-a"
