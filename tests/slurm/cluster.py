"""A real Slurm cluster of two nodes with different host names, which share this machine's files.

It has its own network, because it runs jobs as root without authentication, and its own process ids, so that no job
outlives it.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.support.process_swarm import Processes

CONFIG = """
ClusterName=test
SlurmctldHost=login(10.9.0.1)
SlurmUser=root
AuthType=auth/none
CredType=cred/none
AuthInfo=cred_expire=5  # A requeued job waits this long.
ProctrackType=proctrack/linuxproc
MpiDefault=none
MailProg=/bin/true
KillWait=300
MinJobAge=0
MessageTimeout=60
SchedulerParameters=sched_interval=2
SlurmdParameters=config_overrides
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/%n
SlurmctldPidFile={folder}/login.pid
SlurmdPidFile={folder}/%n.pid
NodeName=node-a NodeAddr=10.9.0.1 Port=6821 CPUs=8
NodeName=node-b NodeAddr=10.9.0.1 Port=6822 CPUs=8
PartitionName=all Nodes=ALL Default=YES
"""

START = """
ip link set lo up
ip link add lan type veth peer name switch
ip address add 10.9.0.1/24 dev lan
ip link set lan up
ip link set switch up
hostname login
for node in node-a node-b; do
    mkdir $node
    unshare --uts sh -c "hostname $node; exec slurmd -D -N $node" &
done
slurmctld -D &
echo started
read -r until_the_test_ends
"""


def missing() -> str | None:
    """Return the reason why the cluster cannot run here, or None."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "the Slurm cluster of the tests needs Linux and root"
    if not all(map(shutil.which, ("slurmctld", "slurmd", "sbatch", "ip"))):
        return "Slurm not found: apt-get install --no-install-recommends slurmctld slurmd slurm-client iproute2"
    return None


class Cluster(Processes):
    """The login node, which runs Slurm's commands and peers outside of jobs."""

    def __init__(self, folder: Path, pid: int, environment: dict[str, str]) -> None:
        super().__init__(folder)
        self._pid = pid
        self._slurm_environment = environment

    def network(self, name: str) -> str:
        return f"/proc/{self._pid}/ns/net"

    def call(self, *command: str | Path) -> str:
        """Run a command and return its output."""
        within = ["nsenter", f"--net={self.network('login')}", *command]
        done = subprocess.run(
            within, env=self._slurm_environment, cwd=self.folder, capture_output=True, text=True, timeout=300
        )
        assert done.returncode == 0, done.stderr + self.log("slurm")[-3000:]
        return done.stdout.strip()

    def state(self, job: str) -> str:
        """Return the state of a job, such as PENDING."""
        return self.call("squeue", "--noheader", "--states=all", "--format=%T", "--jobs", job)

    def drain(self, node: str) -> None:
        """Keep new jobs off a node."""
        self.call("scontrol", "update", f"NodeName={node}", "State=DRAIN", "Reason=test")

    def undrain(self, node: str) -> None:
        """Let a node take jobs again."""
        self.call("scontrol", "update", f"NodeName={node}", "State=UNDRAIN")


@contextmanager
def running_cluster(folder: Path) -> Iterator[Cluster]:
    """Run a cluster that logs to FOLDER/slurm.log."""
    spaces = ["unshare", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
    # The spool has a short path because it contains sockets.
    with (
        tempfile.TemporaryDirectory(prefix="peer-slurm-", dir="/tmp") as spool,
        (folder / "slurm.log").open("w") as log,
    ):
        config = Path(spool, "slurm.conf")
        config.write_text(CONFIG.format(folder=spool))
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {**os.environ, "SLURM_CONF": str(config), "PATH": path, "OMP_NUM_THREADS": "1"}
        command = [*spaces, "bash", "-euc", START]
        with (
            subprocess.Popen(
                command, cwd=spool, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log
            ) as init,
            closing(Cluster(folder, init.pid, environment)) as cluster,
        ):
            cluster.until(lambda: "started" in cluster.log("slurm") or init.poll() is not None)
            cluster.until(lambda: cluster.call("sinfo", "--noheader", "--format=%D %T") == "2 idle", 120)
            yield cluster
