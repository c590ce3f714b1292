"""Averagers on shaped connections in virtual time: a peer uploads its allowance, regardless of the delay."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

import pytest

from peer.averaging.pacing import BandwidthBudget
from peer.net.memory_network import MemoryHub
from tests.averaging.exchange_peer import RUN, SLICED, ExchangePeer, training
from tests.averaging.faulty_stream import FaultyNetwork
from tests.averaging.shaped_network import ShapedNetwork, Uplink

pytestmark = pytest.mark.virtual

UNCOMPRESSED = replace(RUN, round_seconds=120.0, exchange=replace(RUN.exchange, codec="none"))
LARGE: dict[str, tuple[int, ...]] = {"w": (2048, 2400)}
"""Without compression, a sweep uploads 20 MB, which is half as much as for gpt-125m but takes far less CPU time."""

WARM_UP_S = 60.0
MEASURED_S = 240.0

HOME = Uplink(5e6)
DELAYED = Uplink(5e6, delay_s=1.5)
QUEUED = Uplink(5e6, delay_s=2.0)
"""Another upload keeps the queue full. See tests/wan/test_throughput.py for a real competing TCP connection."""


class RelayedNetwork(ShapedNetwork):
    async def dial(self, address: str, timeout_s: float) -> Any:
        stream: Any = await super().dial(address, timeout_s)
        stream.is_relayed = True
        return stream


class BusyNetwork(ShapedNetwork):
    """The network of a machine that needs at least 50 ms to send any message."""

    async def dial(self, address: str, timeout_s: float) -> Any:
        stream: Any = await super().dial(address, timeout_s)
        send = stream.send

        async def send_late(*arguments: Any) -> None:
            await asyncio.gather(send(*arguments), asyncio.sleep(0.05))

        stream.send = send_late
        return stream


async def measure(folder: Path, *uplinks: Uplink, kind: type[ShapedNetwork] = ShapedNetwork) -> tuple[float, float]:
    """Return the upload rate and the median bandwidth estimate of the first peer, in bit/s."""
    hub = MemoryHub()
    networks = [kind(hub, f"peer{number}", uplink) for number, uplink in enumerate(uplinks)]
    peers = [
        ExchangePeer(each, folder, UNCOMPRESSED, shapes=LARGE, budget=BandwidthBudget(0.5, each.uplink.max_upload))
        for each in networks
    ]
    async with training(*peers, offering=peers):
        await asyncio.sleep(WARM_UP_S)
        before_bytes = networks[0].uplink_bytes
        await asyncio.sleep(MEASURED_S)
        bits_per_s = 8 * (networks[0].uplink_bytes - before_bytes) / MEASURED_S
        assert not [event for peer in peers for event in peer.events("skip") if event["outcome"] == "failed"]
    estimate = median(event["up_bits_per_s"] or 0.0 for event in peers[0].events("exchange"))
    return bits_per_s, estimate


@pytest.mark.parametrize(
    "uplinks",
    [
        pytest.param([DELAYED, HOME], id="delay, one partner"),
        pytest.param([HOME, HOME], id="no delay, one partner", marks=pytest.mark.slow),
        pytest.param([QUEUED, HOME], id="queue, one partner", marks=pytest.mark.slow),
        pytest.param([DELAYED, HOME, HOME, HOME], id="delay, three partners", marks=pytest.mark.slow),
        pytest.param([QUEUED, HOME, HOME, HOME], id="queue, three partners", marks=pytest.mark.slow),
        pytest.param([Uplink(5e6, delay_s=0.75)] * 4, id="delay between all peers", marks=pytest.mark.slow),
    ],
)
async def test_a_peer_uploads_its_allowance_and_knows_its_bandwidth(tmp_path: Path, uplinks: list[Uplink]) -> None:
    bits_per_s, estimate = await measure(tmp_path, *uplinks)
    assert 0.75 * 2.5e6 < bits_per_s < 1.1 * 2.5e6  # Behind a queue, the choice of partners alone can give 78%.
    assert estimate == pytest.approx(5e6, rel=0.2)


@pytest.mark.slow
async def test_thin_peers_spend_their_upload_on_fast_ones_and_most_offers_are_accepted(tmp_path: Path) -> None:
    hub = MemoryHub()
    limits = {f"thin{number}": 1e5 for number in range(6)} | {f"fast{number}": 1e6 for number in range(3)}
    run = replace(UNCOMPRESSED, round_seconds=30.0)
    peers = [
        ExchangePeer(FaultyNetwork(hub, name), tmp_path, run, shapes=SLICED, budget=BandwidthBudget(1.0, limit))
        for name, limit in limits.items()
    ]
    async with training(*peers, offering=peers):
        await asyncio.sleep(120)
    thin = peers[:6]
    partners = [event["partner"] for peer in thin for event in peer.events("exchange")]
    assert sum(each.startswith("fast") for each in partners) > 0.6 * len(partners)  # They are 3 of 8 partners.
    assert min(8 * peer.averager.counts.bytes_sent / 120 for peer in thin) > 0.9 * 1e5
    counts = [peer.averager.counts for peer in peers]
    assert sum(each.exchanges for each in counts) / 2 > 2 * sum(each.declined for each in counts)


@pytest.mark.slow
async def test_the_first_exchanges_do_not_congest_a_slow_connection(tmp_path: Path) -> None:
    bits_per_s, estimate = await measure(tmp_path, Uplink(2e6), Uplink(2e6))
    assert bits_per_s > 0.8 * 1e6
    assert estimate == pytest.approx(2e6, rel=0.2)


@pytest.mark.slow
async def test_a_peer_on_a_fast_connection_uploads_as_much_as_its_limit_allows(tmp_path: Path) -> None:
    bits_per_s, _ = await measure(tmp_path, Uplink(100e6, max_upload=2e6), Uplink(20e6))
    assert 0.8 * 2e6 < bits_per_s < 1.01 * 2e6


@pytest.mark.slow
async def test_a_peer_uploads_its_allowance_through_a_relay(tmp_path: Path) -> None:
    bits_per_s, _ = await measure(tmp_path, Uplink(10e6), Uplink(10e6), kind=RelayedNetwork)
    assert 0.75 * 5e6 < bits_per_s < 1.1 * 5e6


@pytest.mark.slow
async def test_a_busy_machine_is_not_mistaken_for_a_thin_uplink(tmp_path: Path) -> None:
    hub = MemoryHub()
    ann, ben = (
        ExchangePeer(BusyNetwork(hub, name, HOME), tmp_path, UNCOMPRESSED, shapes=LARGE) for name in ("ann", "ben")
    )
    async with training(ann, ben, offering=[ann]):
        await asyncio.sleep(2 * WARM_UP_S)
    assert ann.averager.pacer.bandwidth.bits_per_s == pytest.approx(5e6, rel=0.3)
