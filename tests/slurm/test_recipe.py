"""examples/slurm.sbatch on a real Slurm cluster."""

import json
import signal
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from peer.lm.manifest import Manifest
from peer.replica.checkpoints import checkpoint_list
from tests.distributed.test_jobs import SCRIPT
from tests.slurm.cluster import Cluster, missing, running_cluster
from tests.support.process_swarm import STEP_S, tiny_config

pytestmark = [pytest.mark.realtime, pytest.mark.xdist_group("slurm")]

RECIPE = Path(__file__).parents[2] / "examples" / "slurm.sbatch"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    if why_not := missing():
        pytest.skip(why_not)
    with running_cluster(tmp_path) as running:
        running.drain("node-b")
        yield running


class Job:
    """A job whose peer has the home `job`."""

    def __init__(self, cluster: Cluster, *arguments: str | Path) -> None:
        self._cluster = cluster
        self.id = cluster.call("sbatch", "--parsable", "--output=job.log", *arguments)

    def until(self, condition: Callable[[str], bool]) -> None:
        """Wait for a condition, which receives the job's state; fail if the job ends first."""

        def check() -> bool:
            if condition(state := self._cluster.state(self.id)):
                return True
            assert state in ("PENDING", "RUNNING", "SIGNALING", "COMPLETING"), self._cluster.log("job")
            return False

        self._cluster.until(check)

    def reach(self, expected: str) -> None:
        self.until(lambda state: state == expected)

    def wait_for_two(self, kind: str) -> None:
        before = len(self._cluster.events("job", kind))
        self.until(lambda _: len(self._cluster.events("job", kind)) >= before + 2)

    def host(self) -> str:
        return str(json.loads(self._cluster.call("peer", "status", "--json", "--home", "job"))["host"])

    def check_saved(self, times: int) -> int:
        """Check that the peer has left in order each time, and has saved its last round. Return that round."""
        stops = self._cluster.events("job", "stop")
        assert [(stop["reason"], stop["saved"]) for stop in stops] == times * [("signal", True)], self._cluster.log(
            "job"
        )
        saved = checkpoint_list.select(self._cluster.folder / "job", "latest").round
        assert saved >= self._cluster.events("job", "round")[-1]["round"]
        return saved


def test_a_member_saves_before_its_time_limit_and_resumes_on_another_node(cluster: Cluster) -> None:
    folder = cluster.folder
    (folder / "tiny.json").write_text(tiny_config(64))
    run = Manifest.preset(str(folder / "tiny.json"))
    data = replace(run.data, sequence_length=64, batch=4)
    run = replace(run, inner_steps=None, round_seconds=2.0, tokenizer="bytes", rounds=100_000, data=data)
    (folder / "run.toml").write_text(run.to_toml())
    cluster.step_s = STEP_S
    cluster.start("ann", "join", "--run", folder / "run.toml", "--home", folder / "ann", "--device", "cpu")
    cluster.until(lambda: cluster.events("ann", "start"))
    (folder / "link.txt").write_text(cluster.events("ann", "start")[0]["link"])

    job = Job(cluster, "--input", "link.txt", RECIPE, "peer", "join", "-", "--home", "job", "--device", "cpu")
    job.wait_for_two("exchange")
    job.wait_for_two("round")
    assert job.host() == "node-a"
    cluster.drain("node-a")
    cluster.call("scontrol", "update", f"JobId={job.id}", "EndTime=now+4minutes")  # Slurm's warning is now due.
    job.reach("PENDING")
    saved = job.check_saved(1)

    cluster.call("scontrol", "update", f"JobId={job.id}", "TimeLimit=60")
    cluster.undrain("node-b")
    job.wait_for_two("exchange")
    assert job.host() == "node-b"
    first, second = cluster.events("job", "start")
    assert first["peer_id"] == second["peer_id"]
    assert f"resuming at round {saved}" in cluster.log("job")

    cluster.call("scancel", job.id)
    job.reach("CANCELLED")
    job.check_saved(2)
    cluster.stop("ann", signal.SIGUSR1)  # without the recipe
    assert cluster.events("ann", "stop")[0]["saved"]


def test_a_script_under_torchrun_survives_a_warning_and_a_preemption(cluster: Cluster) -> None:
    torchrun = ("torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")
    job = Job(cluster, RECIPE, *torchrun, str(SCRIPT), "job", "ddp", "--timed")
    job.wait_for_two("round")
    cluster.drain("node-a")
    cluster.call("scancel", "--batch", "--signal=USR1", job.id)
    job.reach("PENDING")
    saved = job.check_saved(1)

    cluster.undrain("node-b")
    job.wait_for_two("round")
    assert job.host() == "node-b"
    assert cluster.events("job", "start")[1]["round"] == saved
    cluster.drain("node-b")
    cluster.call("scontrol", "requeue", job.id)  # as Slurm does when it preempts a job
    job.reach("PENDING")
    job.check_saved(2)


def test_a_job_whose_command_ends_by_itself_is_not_requeued(cluster: Cluster) -> None:
    Job(cluster, RECIPE, "peer", "--version").reach("COMPLETED")
    Job(cluster, RECIPE, "peer", "join", "--no-such-option").reach("FAILED")
