"""Real daemons find each other without a bootstrap node and despite clock skew, and exit with a true status."""

import re
import signal
import sys

import pytest

from peer.lm.manifest import Manifest
from peer.membership import member_list
from tests.support.process_swarm import DEADLINE_S, Processes, ProcessSwarm

pytestmark = pytest.mark.realtime

A_DAY_BEHIND = """
import time
real = time.time
time.time = lambda: real() - 86400
from peer.cli.main import main
main()
"""

ENDING = """
from unittest.mock import patch
from peer.cli.main import main
from peer.events import Stop
patch("peer.lm.daemon.daemon.main", return_value=Stop(10, "finished", "", verdict={verdict!r})).start()
main()
"""


def test_swarm_survives_clock_skew_and_a_dead_bootstrap(swarm: ProcessSwarm) -> None:
    swarm.join("ann")
    swarm.until(lambda: swarm.events("ann", "round"))  # otherwise both start alone, and their first deltas are harmful
    swarm.command = [sys.executable, "-c", A_DAY_BEHIND]
    swarm.join("ben")
    swarm.wait_for_exchanges("ann", "ben")
    swarm.until(lambda: "the system clock is behind the bootstrap node's by 1 day, 0:00:0" in swarm.log("ben"))
    swarm.kill("bootstrap")
    published = max((event["round"] for event in swarm.events("ann", "round")), default=0)

    def ben_reads_newer_records() -> bool:
        found = member_list.read(swarm.folder / "ben" / "swarm.json")
        return found is not None and any(member.round > published for member in found.peers)

    swarm.until(ben_reads_newer_records)
    swarm.wait_for_exchanges("ben")
    assert swarm.log("ben").count("the system clock") == 1


def test_a_daemon_without_a_reachable_bootstrap_starts_a_swarm_that_others_join_with_the_printed_command(
    swarm: ProcessSwarm,
) -> None:
    swarm.stop("bootstrap")
    swarm.join("ann")
    swarm.until(lambda: "peer join" in swarm.log("ann"))
    (link,) = re.findall(r"peer join (peerloom:\w+)\n", swarm.log("ann"))
    assert "No bootstrap node is reachable" in swarm.log("ann")
    swarm.until(lambda: swarm.events("ann", "round"))
    swarm.start("ben", "join", link, "--device", "cpu", "--home", swarm.folder / "ben")
    swarm.wait_for_exchanges("ann", "ben")
    assert "No bootstrap" not in swarm.log("ben")
    assert Manifest.load(swarm.folder / "ben" / "run.toml").run_id == swarm.manifest.run_id


def test_a_daemon_that_cannot_save_its_final_checkpoint_says_so_and_exits_with_1(swarm: ProcessSwarm) -> None:
    ann = swarm.join("ann")
    swarm.until(lambda: swarm.events("ann", "checkpoint"))
    ann.send_signal(signal.SIGSTOP)
    folder = swarm.folder / "ann" / "checkpoints"
    folder.rename(swarm.folder / "moved")
    folder.touch()
    ann.send_signal(signal.SIGCONT)
    swarm.stop("ann", status=1)
    assert "which could not be saved; no checkpoint exists yet" in swarm.log("ann")


@pytest.mark.parametrize(("verdict", "status"), [("one-model", 0), ("unconfirmed", 1), ("degraded", 1)])
def test_a_daemon_succeeds_only_with_a_confirmed_model(processes: Processes, verdict: str, status: int) -> None:
    processes.command = [sys.executable, "-P", "-c", ENDING.format(verdict=verdict)]
    daemon = processes.start("ann", "join", "--model", "gpt-nano", "--home", processes.folder / "ann")
    assert (daemon.wait(DEADLINE_S), processes.log("ann")) == (status, "")
