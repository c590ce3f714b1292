"""Real daemons that are suspended, killed during a download, or short of file descriptors and shared memory."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from itertools import permutations
from pathlib import Path

import psutil
import pytest

from peer.monitoring.status import read_status
from peer.net.addresses import parse_multiaddr
from peer.system.home import Home
from tests.support.process_swarm import ProcessSwarm, run_peer

pytestmark = pytest.mark.realtime

# A child that is forked while another thread holds a lock waits for that lock forever.
REPORT_FORKS = """
import os, sys, traceback
def report():
    if len(os.listdir("/proc/self/task")) > 1:
        print("FORKED among threads", *traceback.format_stack(), file=sys.stderr, flush=True)
os.register_at_fork(before=report)
from peer.cli.main import main
main()
"""
LIMITED = 'ulimit -n 256 && mount -t tmpfs -o size=16m tmpfs /dev/shm && exec "$@"'


def stop_during_an_exchange(swarm: ProcessSwarm, name: str) -> None:
    """Send SIGSTOP to a daemon while another is connected to it for an exchange."""
    port = int(swarm.events(name, "start")[0]["addresses"][0].rsplit(":", 1)[1])
    daemon = psutil.Process(swarm.processes[name].pid)

    def stopped() -> bool:
        daemon.suspend()
        connections = daemon.net_connections("tcp")
        if any(each.status == psutil.CONN_ESTABLISHED and each.laddr.port == port for each in connections):
            return True
        daemon.resume()
        return False

    swarm.until(stopped)


def test_suspended_peer_times_out_in_seconds_and_rejoins_later(swarm: ProcessSwarm) -> None:
    others, names = ("ann", "cat"), ("ann", "ben", "cat")
    for name in names:
        swarm.join(name)
    swarm.wait_for_exchanges(*names)

    def exchanges(name: str, partner: str) -> set[str]:
        found = swarm.events(name, "exchange")
        return {event["exchange_id"] for event in found if event["partner"] == swarm.peer_id(partner)}

    def failures(name: str) -> int:
        skips = swarm.events(name, "skip")
        return sum(event["partner"] == swarm.peer_id("ben") and event["outcome"] == "failed" for event in skips)

    stop_during_an_exchange(swarm, "ben")
    before, failed = len(exchanges(*others)), {name: failures(name) for name in others}
    swarm.until(lambda: len(exchanges(*others)) >= before + 3)
    swarm.until(lambda: any(failures(name) > failed[name] for name in others))  # only one may have dialed it
    with_ben = {name: exchanges(name, "ben") for name in others}
    swarm.processes["ben"].send_signal(signal.SIGCONT)
    swarm.until(lambda: all(exchanges(name, "ben") > with_ben[name] for name in others))
    assert not [event for name in names for event in swarm.events(name, "skip") if event["reason"] == "in-doubt"]
    for one, other in permutations(names, 2):  # a delta is applied on both sides
        applied = exchanges(one, other)
        swarm.until(lambda applied=applied, one=one, other=other: applied <= exchanges(other, one))  # type: ignore[misc]


def test_status_shows_a_suspended_peer_and_a_bootstrap_node_with_a_new_key(swarm: ProcessSwarm) -> None:
    home = Home(swarm.folder / "ann")
    swarm.join("ann")
    swarm.until(lambda: swarm.events("ann", "round"))
    swarm.processes["ann"].send_signal(signal.SIGSTOP)
    swarm.stop("bootstrap")
    port = str(parse_multiaddr(swarm.bootstrap).port)
    swarm.start("reinstalled", "bootstrap", "--port", port, "--home", swarm.folder / "reinstalled")
    swarm.until(lambda: read_status(home).state == "unresponsive")
    assert "Training" not in run_peer("status", "--home", home.path).stdout
    assert read_status(Home(swarm.folder / "reinstalled")).state == "running"
    swarm.processes["ann"].send_signal(signal.SIGCONT)
    swarm.until(lambda: read_status(home).state == "alone" and "bootstrap" in read_status(home).alarms)
    swarm.until(lambda: "another identity" in swarm.log("ann"))
    findings = json.loads(run_peer("doctor", "--json", "--device", "cpu", "--home", home.path).stdout)["findings"]
    (dht,) = [each for each in findings if each["check"] == "DHT"]
    assert dht["level"] == "warning" and "another identity" in dht["detail"]


def test_peer_trains_with_256_descriptors_and_little_shared_memory_and_never_forks_with_threads(
    swarm: ProcessSwarm,
) -> None:
    namespace = ["unshare", "--mount", "--propagation", "private"]
    if shutil.which("unshare") is None or subprocess.run([*namespace, "true"], capture_output=True).returncode:
        pytest.skip("needs permission to mount another /dev/shm")
    swarm.command = [*namespace, "sh", "-c", LIMITED, "sh", sys.executable, "-c", REPORT_FORKS]
    for name in ("ann", "ben"):
        swarm.join(name, "--metrics", "0", "--log", "tensorboard")
    swarm.wait_for_exchanges("ann", "ben")
    swarm.until(lambda: swarm.events("ann", "checkpoint"))
    proc = Path(f"/proc/{swarm.processes['ann'].pid}")
    assert "Max open files            256 " in (proc / "limits").read_text()
    assert len(os.listdir(proc / "fd")) < 128
    for name in ("ann", "ben"):
        swarm.stop(name)
        assert "FORKED" not in swarm.log(name)
