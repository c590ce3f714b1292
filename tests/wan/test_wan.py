"""`Wan` with real programs: latency, traffic counters, and process cleanup."""

import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.wan import Line, Lines, Wan
from tests.wan.wan import ROOT

pytestmark = [pytest.mark.usefixtures("emulation", "ping"), pytest.mark.realtime]

DEADLINE_S = 60.0


def round_trip_ms(wan: Wan, source: int, target: int) -> float:
    """Return the shortest of ten round trips, which is least affected by machine load."""
    command = ["ping", "-c", "10", "-i", "0.1", "-W", "5", wan.address(target)]
    with wan.popen(source, command, stdout=subprocess.PIPE, text=True) as process:
        text, _ = process.communicate(timeout=DEADLINE_S)
    return min(float(found) for found in re.findall(r"time=([\d.]+)", text))


def test_a_round_trip_takes_both_latencies_twice() -> None:
    with Wan(Lines((Line(latency_ms=10), Line(latency_ms=15)))) as wan:
        assert 50 <= round_trip_ms(wan, 0, 1) < 100


def test_traffic_counts_the_bytes_of_whole_packets() -> None:
    with Wan(Lines((Line(), Line()))) as wan:
        with wan.popen(0, ["ping", "-c", "3", "-i", "0.05", "-s", "972", wan.address(1)], stdout=subprocess.DEVNULL):
            pass
        assert (wan.traffic(0).sent_bytes, wan.traffic(0).received_bytes) == (3000, 3000)  # 28 of each are headers


OWNER = """
import subprocess
from tests.wan import Line, Lines, Wan
with Wan(Lines((Line(), Line()))) as wan:
    command = ["sh", "-c", "echo started; exec sleep 1000"]
    programs = [wan.popen(host, command, stdout=subprocess.PIPE) for host in (0, 1)]
    for program in programs:
        program.stdout.readline()
    print(wan.router_pid, *(program.pid for program in programs), flush=True)
    programs[0].wait()
"""


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_no_process_is_left_when_the_owner_is_killed_or_interrupted(number: signal.Signals) -> None:
    with subprocess.Popen([sys.executable, "-c", OWNER], cwd=ROOT, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        processes = [Path(f"/proc/{pid}/exe") for pid in owner.stdout.readline().decode().split()]
        assert all(process.exists() for process in processes)
        owner.send_signal(number)
        owner.wait(DEADLINE_S)
        end_s = time.monotonic() + DEADLINE_S
        while any(process.exists() for process in processes):  # false for zombies, too
            assert time.monotonic() < end_s
            time.sleep(0.05)
