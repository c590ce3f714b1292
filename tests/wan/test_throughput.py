"""Exchanges over gRPC and real TCP: latency is not mistaken for low bandwidth, and a full queue stops nothing."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import pytest

from peer.net.ledbat import FLOOR
from peer.system import event_log
from tests.wan import Line, Lines, Wan
from tests.wan.exchanging_peer import identity_of
from tests.wan.programs import DRAIN, FLOOD
from tests.wan.wan import ROOT

pytestmark = pytest.mark.serial  # Waiting for a core would look like a queue.

BITS_PER_S = 5e6
PARTNER = Line(up_mbit=20, latency_ms=10, queue_ms=500)
CAUSES = ("latency", "another upload")
WARM_UP_S = 70.0
MEASURED_S = 150.0


def start(stack: ExitStack, wan: Wan, host: int, *arguments: str) -> subprocess.Popen[bytes]:
    """Run Python on a host until the stack is closed."""
    process = wan.popen(host, [sys.executable, *arguments], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def start_exchanges(stack: ExitStack, folder: Path, cause: str) -> Wan:
    """Start two peers on a new network, on which the first one is delayed."""
    line = Line(up_mbit=BITS_PER_S / 1e6, latency_ms=750 if cause == "latency" else 10, queue_ms=2000)
    wan = stack.enter_context(Wan(Lines((line, PARTNER, Line()))))
    program = ("-m", "tests.wan.exchanging_peer", str(folder))
    peers = [start(stack, wan, host, *program, str(host), wan.address(0), wan.address(1)) for host in (0, 1)]
    drain = start(stack, wan, 2, "-c", DRAIN)
    assert all(each.stdout is not None and each.stdout.readline() for each in (*peers, drain))
    for peer in peers:
        assert peer.stdin is not None
        peer.stdin.close()  # starts the exchanges
    return wan


@pytest.fixture(scope="module")
def uploads(emulation: None, tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[Path, float]]:
    """The folder and the upload rate for each cause. They are measured at the same time, which is mostly waiting."""
    folders = {cause: tmp_path_factory.mktemp("peers") for cause in CAUSES}
    with ExitStack() as stack:
        wans = {cause: start_exchanges(stack, folder, cause) for cause, folder in folders.items()}
        time.sleep(WARM_UP_S / 2)  # The floor is a share of the capacity, which has to be measured first.
        flooded = wans["another upload"]
        start(stack, flooded, 0, "-c", FLOOD, flooded.address(2), "inf")
        time.sleep(WARM_UP_S / 2)
        before = {cause: wan.traffic(1).received_bytes for cause, wan in wans.items()}
        time.sleep(MEASURED_S)
        delivered = {cause: wan.traffic(1).received_bytes - before[cause] for cause, wan in wans.items()}
    return {cause: (folders[cause], 8 * delivered[cause] / MEASURED_S) for cause in CAUSES}


@pytest.mark.parametrize("cause", CAUSES)
def test_a_delayed_peer_uploads_what_is_idle(uploads: dict[str, tuple[Path, float]], cause: str) -> None:
    folder, bits_per_s = uploads[cause]
    events = list(event_log.read(folder / f"{identity_of(0).peer_id}.jsonl"))
    estimate = median(event["up_bits_per_s"] or 0.0 for event in events if event["event"] == "exchange")
    print(f"uploaded {bits_per_s / 1e6:.2f} Mbit/s, estimated a bandwidth of {estimate / 1e6:.2f} Mbit/s")
    # A handshake can time out if the full queue drops its packets. If the other upload keeps the queue full, a segment
    # is occasionally dropped several times in a row, and TCP's backoff then stalls one exchange for half a minute.
    reasons = [event["reason"] for event in events if event.get("outcome") == "failed"]
    stalls = [reason for reason in reasons if reason != "unreachable"]
    assert not stalls or (cause == "another upload" and stalls == ["silent"])
    if cause == "latency":
        assert 0.75 * BITS_PER_S < estimate < 1.25 * BITS_PER_S
        assert bits_per_s > 0.4 * BITS_PER_S  # At this latency, legs spend most of their time in slow start.
    else:
        assert FLOOR / 2 * BITS_PER_S < bits_per_s < 0.25 * BITS_PER_S
