"""What PyTorch offers for distributed training works in a job as it does without peerloom, or is refused."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

import peer
from peer.replica.checkpoints import checkpoint
from tests.support.jobs import RunningJob, start_job
from tests.support.process_swarm import Processes

pytestmark = pytest.mark.realtime

SCRIPT = Path(__file__).with_name("pytorch_script.py")


def start(processes: Processes, *cases: str, size: int = 2) -> RunningJob:
    return start_job(processes, cases[0], size, SCRIPT, processes.folder, *cases)


def read_checkpoint(folder: Path) -> Any:
    dcp_to_torch_save(folder, folder / "whole.pt")
    state = torch.load(folder / "whole.pt")
    return state["weights"], state["moments"]["state"]


@pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)")
def test_a_distributed_checkpoint_equals_that_of_plain_pytorch_and_can_be_loaded(processes: Processes) -> None:
    start(processes, "distributed_checkpoints").succeed()
    for shape in ("ddp", "fsdp"):
        plain = read_checkpoint(processes.folder / f"{shape}-plain")
        for through in ("inner", "wrapper"):
            torch.testing.assert_close(read_checkpoint(processes.folder / f"{shape}-{through}"), plain, rtol=0, atol=0)


def test_optimizers_that_communicate_train_and_resume_exactly(processes: Processes) -> None:
    start(processes, "restarts", "second_optimizer").succeed()
    (larger := start(processes, "other_size", size=3)).succeed()
    assert larger.log(0).count("its state is reset") == 2


def test_non_finite_optimizer_states_are_repaired_on_all_ranks(processes: Processes) -> None:
    start(processes, "recovery").succeed()
    assert [each["source"] for each in processes.events("recovery", "state-decision")] == ["anchor"]


def test_a_rank_that_fails_while_the_optimizer_communicates_is_named_and_the_job_saves(processes: Processes) -> None:
    assert all(start(processes, "failure_within_step").wait())
    assert "rank 1 has failed" in processes.events("failure", "stop")[0]["detail"]
    home = processes.folder / "failure"
    loaded = checkpoint.load(home, peer.Run.load(home / "run.toml").run_id)
    assert loaded is not None and loaded.state.step == 6


def test_a_step_has_one_collective_for_what_has_changed_whatever_the_number_of_tensors(processes: Processes) -> None:
    start(processes, "collectives").succeed()


def test_hybrid_shards_of_columns_equal_the_leaders_model_across_a_restart(processes: Processes) -> None:
    start(processes, "hsdp", size=4).succeed()


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("join", "Join lets a rank that has run out of data skip step()"),
        ("late_local_steps", "ranks 0 and 1 have updated"),
        ("uninitialized", "'1.weight' contains NaN, infinity or huge values before any training"),
    ],
)
def test_all_ranks_are_told_why_a_script_is_refused(processes: Processes, case: str, message: str) -> None:
    job = start(processes, case)
    assert all(job.wait())
    assert all(message in job.log(rank) for rank in range(2))
    assert ("stopped together after 2 steps" in job.log(1)) == (case == "join")
