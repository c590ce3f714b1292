"""Daemons with one process per device act as a single peer, and exit together."""

import os
import signal
import sys

import psutil
import pytest

from peer.replica.checkpoints import checkpoint
from peer.system.home import Home
from tests.support.process_swarm import DEADLINE_S, PEER, ProcessSwarm, children, gone

pytestmark = pytest.mark.realtime

TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--no-python")
TWO_DEVICES = ("--device", "cpu,cpu")


def workers(swarm: ProcessSwarm, name: str) -> set[int]:
    """Return a daemon's gradient worker processes."""
    below = psutil.Process(swarm.processes[name].pid).children(recursive=True)
    return {process.pid for process in below if TWO_DEVICES[1] in process.cmdline()}


def saved_round(swarm: ProcessSwarm, name: str) -> int:
    found = checkpoint.load(swarm.folder / name, swarm.manifest.run_id)
    assert found is not None
    return found.state.round


def test_two_processes_under_torchrun_are_one_peer_of_a_swarm(swarm: ProcessSwarm) -> None:
    swarm.join("ordinary")
    swarm.command = [*TORCHRUN, "--max-restarts=1", "--", PEER]
    torchrun = swarm.join("several")
    swarm.wait_for_exchanges("several", "ordinary")
    swarm.until(lambda: len(swarm.events("several", "round")) >= 3)
    (start,) = swarm.events("several", "start")
    assert (start["processes"], start["device"]) == (2, "cpu")
    assert {event["partner"] for event in swarm.events("ordinary", "exchange")} == {start["peer_id"]}
    # The processes may start so late that they download a model whose loss has reached a plateau.
    assert swarm.events("several", "round")[-1]["loss"] < swarm.events("ordinary", "round")[0]["loss"]
    (worker,) = (each for each in psutil.Process(torchrun.pid).children() if each.pid != start["pid"])
    worker.kill()
    swarm.until(lambda: len(swarm.events("several", "start")) == 2)
    rounds = len(swarm.events("several", "round"))
    swarm.until(lambda: len(swarm.events("several", "round")) > rounds)
    below = children(torchrun.pid)
    torchrun.send_signal(signal.SIGTERM)
    torchrun.wait(DEADLINE_S)
    _, stop = swarm.events("several", "stop")
    assert (stop["reason"], stop["round"]) == ("signal", saved_round(swarm, "several"))
    del swarm.processes["several"]  # torchrun's exit status is not the peer's
    swarm.until(lambda: gone(below))


def test_multi_device_peer_exchanges_and_its_workers_exit_with_it(swarm: ProcessSwarm) -> None:
    swarm.join("ordinary")
    swarm.join("several", *TWO_DEVICES)
    swarm.wait_for_exchanges("several", "ordinary")
    below = workers(swarm, "several")
    assert len(below) == 1
    store_port = int(psutil.Process(min(below)).environ()["MASTER_PORT"])
    listening = [each.laddr for each in psutil.net_connections() if each.status == psutil.CONN_LISTEN]
    assert [each.ip for each in listening if each and each.port == store_port] == ["127.0.0.1"]
    swarm.until(lambda: swarm.events("several", "round"))
    first = swarm.events("several", "round")[0]
    assert first["tokens"] == 2 * swarm.manifest.tokens_per_step * first["steps"]
    swarm.stop("several")
    swarm.until(lambda: gone(below))

    swarm.join("several", *TWO_DEVICES)
    swarm.until(lambda: len(swarm.events("several", "start")) == 2)
    assert swarm.events("several", "start")[1]["how"] in ("resumed", "caught-up")
    below = workers(swarm, "several")
    swarm.kill("several")
    swarm.until(lambda: gone(below))


@pytest.mark.parametrize("is_paused", [False, True])
def test_peer_saves_and_exits_when_a_worker_is_killed(swarm: ProcessSwarm, is_paused: bool) -> None:
    several = swarm.join("several", *TWO_DEVICES)
    swarm.until(lambda: swarm.events("several", "round"))
    if is_paused:  # no collective operation notices the loss
        Home(swarm.folder / "several").pause()
        swarm.until(lambda: swarm.events("several", "pause"))
    (worker,) = workers(swarm, "several")
    os.kill(worker, signal.SIGKILL)
    assert several.wait(DEADLINE_S) == 75
    assert "rank 1 has died" in swarm.log("several")
    assert "Traceback" not in swarm.log("several")
    assert saved_round(swarm, "several") >= 1
    assert [event["reason"] for event in swarm.events("several", "stop")] == ["error"]
