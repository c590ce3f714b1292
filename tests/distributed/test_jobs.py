"""Jobs of real processes with Gloo: they train like a plain peer, mix in one swarm, and end together."""

import os
import signal
import sys
from dataclasses import replace
from pathlib import Path
from subprocess import TimeoutExpired

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

import peer
from peer.net.join_link import JoinLink
from peer.replica.checkpoints import checkpoint
from peer.replica.state import State
from peer.system.home import Home
from tests.support.jobs import RunningJob, start_job
from tests.support.ports import choose_port
from tests.support.process_swarm import Processes, run_peer

pytestmark = pytest.mark.realtime

SCRIPT = Path(__file__).with_name("job_script.py")
SIZES = {"plain": 0, "ddp": 2, "fsdp": 3, "unsynchronized": 2}


def start(processes: Processes, shape: str, *arguments: str) -> RunningJob:
    return start_job(processes, shape, SIZES[shape], SCRIPT, processes.folder / shape, shape, *arguments)


def final_model(processes: Processes, shape: str) -> Tensor:
    """Return the model that all ranks hold."""
    files = [load_file(processes.folder / f"{shape}.{rank}.safetensors") for rank in range(SIZES[shape] or 1)]
    first, *others = (torch.cat([each[name].flatten() for name in sorted(each)]) for each in files)
    assert all(torch.equal(first, each) for each in others)
    return first


def saved_state(processes: Processes, shape: str) -> State:
    home = processes.folder / shape
    loaded = checkpoint.load(home, peer.Run.load(home / "run.toml").run_id)
    assert loaded is not None
    return loaded.state


def test_whoever_poses_as_a_rank_is_not_sent_the_secret(processes: Processes) -> None:
    job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(choose_port()), "WORLD_SIZE": "3"}
    processes.command = [sys.executable, "-P", SCRIPT.with_name("link_script.py")]
    homes = {"leader": "shared", "follower": "shared", "intruder": "elsewhere"}
    for rank, (name, home) in enumerate(homes.items()):
        processes.environment = os.environ | job | {"RANK": str(rank)}
        processes.start(name, processes.folder / home)
    RunningJob(processes, list(homes), [processes.processes[name] for name in homes]).succeed()
    leader, follower, intruder = (
        JoinLink.parse(processes.log(name).rpartition("link: ")[2].split()[0]) for name in homes
    )
    assert leader.secret and follower == leader and intruder == replace(leader, secret="")
    assert "received: " in processes.log("intruder") and leader.secret not in processes.log("intruder")


def test_a_lone_job_equals_a_plain_peer_across_a_restart(processes: Processes) -> None:
    shapes = ("plain", "ddp", "fsdp")
    for arguments in (["--event", "close"], []):
        for job in [start(processes, shape, *arguments) for shape in shapes]:
            job.succeed()
            assert all(f"one model: {not arguments}" in job.log(rank) for rank in range(len(job.ranks)))
    for shape in shapes[1:]:
        torch.testing.assert_close(final_model(processes, shape), final_model(processes, "plain"), rtol=0, atol=2e-5)
        assert saved_state(processes, shape).tokens == saved_state(processes, "plain").tokens
        for kind in ("round", "validation"):
            loss, plain_loss = (processes.events(each, kind)[-1]["loss"] for each in (shape, "plain"))
            assert loss == pytest.approx(plain_loss, rel=1e-4)

    (rerun := start(processes, "ddp")).succeed()
    steps = saved_state(processes, "plain").step
    assert all(rerun.log(rank).count(f"one model: True, after batch {steps}") == 2 for rank in range(2))


def test_a_job_ends_the_run_for_good(processes: Processes) -> None:
    for arguments in (["--event", "end_run"], []):
        (job := start(processes, "ddp", *arguments)).succeed()
        assert all("one model: True, after batch 12" in job.log(rank) for rank in range(2))
    assert saved_state(processes, "ddp").step == 12 and final_model(processes, "ddp").isfinite().all()


def test_a_job_polls_and_ends_while_one_rank_is_in_half_precision(processes: Processes) -> None:
    (job := start(processes, "ddp", "--event", "half")).succeed()
    assert all("one model: True, after batch 12" in job.log(rank) for rank in range(2))
    assert final_model(processes, "ddp").isfinite().all()


def test_lordo_trains_with_ddp_as_in_a_plain_peer_and_refuses_shards(processes: Processes) -> None:
    for shape in ("plain", "ddp"):
        start(processes, shape, "--lordo").succeed()
    torch.testing.assert_close(final_model(processes, "ddp"), final_model(processes, "plain"), rtol=0, atol=2e-5)
    assert saved_state(processes, "ddp").inner["basis"]
    job = start(processes, "fsdp", "--lordo")
    assert all(job.wait())
    assert any("LoRDO needs whole matrices" in job.log(rank) for rank in range(len(job.ranks)))


@pytest.mark.parametrize("options", [(), ("--adapter",)], ids=["full", "adapter"])
def test_jobs_of_different_shapes_end_on_one_model_although_a_rank_is_killed(
    processes: Processes, options: tuple[str, ...]
) -> None:
    jobs = {"plain": start(processes, "plain", "--timed", *options)}
    processes.until(lambda: processes.events("plain", "round"))
    arguments = ("--timed", "--compare", *options, "--link", processes.events("plain", "start")[0]["link"])
    jobs |= {shape: start(processes, shape, *arguments) for shape in ("ddp", "fsdp")}
    processes.until(lambda: all(processes.events(shape, kind) for shape in jobs for kind in ("exchange", "round")))

    killed = {"ddp": 0, "fsdp": 1}
    for shape, rank in killed.items():
        jobs[shape].ranks[rank].kill()
    for shape, rank in killed.items():
        assert all(jobs[shape].wait())
        assert f"rank {rank} has died" in jobs[shape].log(1 - rank)
    saved = saved_state(processes, "fsdp")
    assert saved.round >= processes.events("fsdp", "round")[-1]["round"]
    assert any("base" in name for name in saved.model_tensors) == (not options)

    before = {shape: len(processes.events(shape, "exchange")) for shape in killed}
    jobs |= {shape: start(processes, shape, *arguments) for shape in killed}
    processes.until(lambda: all(len(processes.events(shape, "exchange")) > before[shape] for shape in killed))
    run_peer("run", "amend", "--finish-in", "4", "--home", processes.folder / "plain")
    for job in jobs.values():
        job.succeed()
        assert all("one model: True" in job.log(rank) for rank in range(len(job.ranks)))
    plain = final_model(processes, "plain")
    for shape in killed:
        assert (final_model(processes, shape) - plain).norm() < 0.01 * plain.norm()
        peer_id = processes.events(shape, "start")[0]["peer_id"]
        assert saved_state(processes, "plain").counter.work_of(peer_id) > 0


@pytest.mark.parametrize(
    ("shape", "event", "message"),
    [
        ("ddp", "raise", "rank 1 has failed: ValueError('a bad batch')"),
        ("ddp", "exit", "rank 1 has left"),
        ("ddp", "break", "Rank 1 is in finish()"),
        ("ddp", "SIGSTOP", "rank 1 has "),
        ("fsdp", "hang", "rank 2 has kept the others waiting"),
    ],
)
def test_a_failed_rank_is_named_and_no_step_is_lost(processes: Processes, shape: str, event: str, message: str) -> None:
    job = start(processes, shape, "--timed", "--event", event, "--timeout", "15")
    assert all(job.wait(0) if event == "SIGSTOP" else job.wait())
    assert message in job.log(0)
    assert message in processes.events(shape, "stop")[0]["detail"]
    assert saved_state(processes, shape).step == 12


def test_a_failed_rank_is_named_instead_of_the_collective_that_it_breaks(processes: Processes) -> None:
    assert all(start(processes, "ddp", "--timed", "--event", "SIGKILL", "--late-watchdog").wait())
    assert "rank 1 has died" in processes.events("ddp", "stop")[0]["detail"]
    assert saved_state(processes, "ddp").step == 12


def test_a_signal_to_any_rank_saves_the_state_of_all(processes: Processes) -> None:
    job = start(processes, "fsdp", "--timed", "--event", "SIGTERM")
    assert job.wait()[-1] == -signal.SIGTERM
    assert processes.events("fsdp", "stop")[0]["reason"] == "signal"
    saved = saved_state(processes, "fsdp")
    assert {int(each) for each in saved.inner["step"].values()} == {saved.step}
    assert saved.step >= 12


def test_a_pause_may_outlast_the_timeout_of_the_process_group(processes: Processes) -> None:
    job = start(processes, "ddp", "--timed", "--timeout", "10")
    processes.until(lambda: processes.events("ddp", "round"))
    home = Home(processes.folder / "ddp")
    home.pause()
    processes.until(lambda: processes.events("ddp", "pause"))
    with pytest.raises(TimeoutExpired):
        job.ranks[0].wait(12)
    rounds = len(processes.events("ddp", "round"))
    home.resume()
    processes.until(lambda: len(processes.events("ddp", "round")) > rounds)
    for rank in job.ranks:
        rank.send_signal(signal.SIGINT)
    assert all(job.wait())
    assert processes.events("ddp", "stop")[0]["reason"] == "signal"


def test_ranks_that_do_not_average_their_gradients_are_refused(processes: Processes) -> None:
    job = start(processes, "unsynchronized")
    assert all(job.wait())
    assert all("must average their gradients" in job.log(rank) for rank in range(2))
    assert not processes.events("unsynchronized", "round")


def test_a_rank_that_opens_the_swarm_alone_says_what_it_waits_for(processes: Processes) -> None:
    job = start(processes, "ddp")
    job.ranks[1].kill()
    processes.until(lambda: "waiting for rank 1" in job.log(0))
    assert "unset RANK and WORLD_SIZE" in job.log(0)
