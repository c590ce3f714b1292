"""`peer.lm.training.multi_gpu`: several processes match the gradients of a single process, and exit together."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from peer.lm.training.multi_gpu import has_several_processes, is_worker

SCRIPT = Path(__file__).with_name("multi_gpu_process.py")


def torchrun(processes: int, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={processes}"]
    return subprocess.run([*command, str(SCRIPT), *arguments], capture_output=True, text=True, check=False)


@pytest.mark.realtime
def test_multi_process_gradients_match_a_single_process() -> None:
    ended = torchrun(3)
    assert ended.returncode == 0, ended.stderr
    assert "the same as one" in ended.stdout


@pytest.mark.realtime
def test_workers_exit_when_the_leader_dies() -> None:
    """torchrun waits for all of them. The leader dies after it has compared the gradients of two processes."""
    ended = torchrun(2, "die")
    assert ended.returncode != 0
    assert "exitcode  : 9" in ended.stderr


@pytest.mark.parametrize(
    ("environment", "several", "worker"),
    [
        ({}, False, False),
        ({"WORLD_SIZE": "1", "RANK": "0"}, False, False),
        ({"WORLD_SIZE": "2", "RANK": "0"}, True, False),
        ({"WORLD_SIZE": "2", "RANK": "1"}, True, True),
        ({"WORLD_SIZE": "2"}, False, False),
    ],
)
def test_worker_rank_is_read_from_the_environment(environment: dict[str, str], several: bool, worker: bool) -> None:
    assert (has_several_processes(environment), is_worker(environment)) == (several, worker)


@pytest.mark.realtime
def test_leader_times_out_on_a_hung_worker() -> None:
    ended = torchrun(2, "hang")
    assert ended.returncode != 0
    assert "Unreachable" in ended.stderr
