"""What a daemon reports about its upload: the bits per token that its limits allow, and those that it sent."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from peer.daemon.bandwidth_report import BandwidthReporter
from peer.monitoring.status import Status
from peer.monitoring.upload import Upload
from peer.swarm.config import SwarmConfig
from tests.support.memory_swarm import MemorySwarm, tiny_run
from tests.support.messages import collect_messages


def options(text: str) -> list[str]:
    return sorted(set(re.findall(r"--[a-z-]+", text)))


@pytest.mark.parametrize(
    ("settings", "allowance", "expected", "named"),
    [
        ({}, None, "less than 5 Mbit/s .* above 30 Mbit/s", []),
        ({"max_upload": 1.5e6}, None, " 30 bits per token .* so bandwidth is the main limit", ["--max-upload"]),
        ({"max_upload": 45e6}, None, " 900 bits per token .* if the connection .* hardly matters", ["--max-upload"]),
        ({"max_upload": 45e6}, 6.5e6, " 130 bits per token .* if partners .* not the main limit", ["--share"]),
        ({"max_upload": 45e6, "max_download": 1.5e6}, None, " 30 bits per token", ["--max-download"]),
    ],
)
def test_the_forecast_names_only_the_limit_that_binds(
    settings: dict[str, Any], allowance: float | None, expected: str, named: list[str]
) -> None:
    messages = collect_messages()
    BandwidthReporter(SwarmConfig(**settings)).report_forecast(50_000, allowance)
    (message,) = messages
    assert re.search(expected, message)
    assert options(message) == named


@pytest.mark.parametrize(
    ("settings", "allowance", "bits", "refusals", "expected", "named"),
    [
        ({"max_upload": 2e5}, 2e5, 190, 3, "is not the main limit", ["--max-upload"]),
        ({"max_upload": 1e6}, 3e4, 30, 0, "is the main limit", ["--share"]),
        ({"share": 1.0}, 3e4, 30, 0, "is the main limit.* the whole connection", []),
        ({"max_upload": 1e6}, 1e6, 30, 3, "is the main limit.* partners have less", []),
        ({"max_upload": 1e6}, 1e6, 30, 0, "did not use the bandwidth", []),
        ({"max_upload": 1e6}, 1e6, 900, 0, "hardly matters", []),
    ],
)
def test_the_verdict_follows_what_was_sent_and_is_logged_once(
    settings: dict[str, Any], allowance: float, bits: int, refusals: int, expected: str, named: list[str]
) -> None:
    messages = collect_messages()
    reporter = BandwidthReporter(SwarmConfig(**settings))
    upload = Upload(0.0, 8.0, 1000 * bits, refusals)
    status = Status(round_s=8.0, tokens_per_s=1000.0, allowance_bits_per_s=allowance, upload=upload)
    for exchanges in (10, 20):
        reporter.report_round(replace(status, exchanges=exchanges))
    (message,) = messages
    assert re.search(f" {bits} bits per token .*{expected}", message)
    assert options(message) == named


@pytest.mark.virtual
async def test_a_daemon_forecasts_in_its_first_round_and_then_reports_what_it_sent(tmp_path: Path) -> None:
    def reports(words: str) -> list[str]:
        return [line for line in swarm.messages if "bits per token" in line and words in line]

    swarm = MemorySwarm(tmp_path, tiny_run(rounds=10**6, inner_steps=None, round_seconds=3600))
    swarm.join("eve", max_upload=1e6)
    await swarm.until(lambda: reports("--max-upload allows"))
    await swarm.stop()
    assert not swarm.events("eve", "round")

    swarm = MemorySwarm(tmp_path, tiny_run(rounds=10**6, inner_steps=8))
    await swarm.join_and_exchange("ann", "ben")
    await swarm.until(lambda: reports("this peer sent"))
    await swarm.train(1, "ann", "ben")
    await swarm.stop()
    found = re.match(r"in round (\d+), .* at ([\d,]+) tokens/s", reports("this peer sent")[0])
    assert found is not None
    same = [each for name in ("ann", "ben") for each in swarm.events(name, "round") if each["round"] == int(found[1])]
    assert found[2] in [f"{each['tokens'] / each['seconds']:,.0f}" for each in same]

    rounds = swarm.events("ann", "round")
    sent_bits = sum(each["sent_bits_per_s"] * each["seconds"] for each in rounds)
    assert sent_bits == pytest.approx(8 * rounds[-1]["bytes_sent"], rel=0.01)
    assert sent_bits > 0
