"""What a daemon reports about its upload: bits per token in the plan, and the rate that was actually sent."""

from __future__ import annotations

from pathlib import Path

import pytest

from peer.daemon.plan import describe_bandwidth
from peer.monitoring.status import fold
from tests.support.memory_swarm import MemorySwarm, tiny_run


@pytest.mark.parametrize(
    ("bits", "verdict", "has_remedy"),
    [(30, "is the main limit", True), (130, "is not the main limit", True), (900, "hardly matters", False)],
)
def test_the_verdict_follows_the_bits_per_token(bits: int, verdict: str, has_remedy: bool) -> None:
    text = describe_bandwidth(bits * 50_000, 50_000, is_measured=True)
    assert f" {bits} bits per token" in text
    assert verdict in text
    assert ("--share" in text and "--max-upload" in text) == has_remedy


async def test_a_daemon_reports_an_assumed_bandwidth_then_a_measured_one_and_what_it_sent(tmp_path: Path) -> None:
    def reports(word: str) -> list[str]:
        return [line for line in swarm.messages if "bits per token" in line and word in line]

    swarm = MemorySwarm(tmp_path, tiny_run(rounds=10**6))
    swarm.join("ann")
    await swarm.train(6, "ann")
    assert (len(reports("assumed")), len(reports("measured"))) == (1, 0)
    swarm.join("ben")
    await swarm.until(lambda: len(reports("measured")) == 2)
    await swarm.train(3, "ann", "ben")
    await swarm.stop()
    assert len(reports("measured")) == 2

    rounds = swarm.events("ann", "round")
    sent_bits = sum(each["sent_bits_per_s"] * each["seconds"] for each in rounds)
    assert sent_bits == pytest.approx(8 * rounds[-1]["bytes_sent"], rel=0.01)
    assert sent_bits > 0
