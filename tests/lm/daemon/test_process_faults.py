"""Real daemons that are suspended, or short of file descriptors and shared memory."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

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
