"""Averagers on shaped connections in virtual time: a peer uploads its allowance, regardless of the delay."""

import asyncio
import math
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median

import pytest

from peer.averaging.pacing import UPLOAD_SHARE, BandwidthBudget
from peer.net.memory_network import MemoryHub
from tests.averaging.exchange_peer import RUN, SLICED, ExchangePeer, training
from tests.averaging.faulty_stream import FaultyNetwork
from tests.averaging.shaped_network import ShapedNetwork, Uplink

pytestmark = pytest.mark.virtual

UNCOMPRESSED = replace(RUN, round_seconds=120.0, exchange=replace(RUN.exchange, codec="none"))
LARGE: dict[str, tuple[int, ...]] = {"w": (2048, 2400)}
"""Without compression, a sweep uploads 20 MB, which is half as much as for gpt-125m but takes far less CPU time."""

MEASURED_S = 60.0

HOME = Uplink(5e6)
BUSY = Uplink(5e6, lag_s=0.05)
DELAYED = Uplink(5e6, delay_s=1.5)


async def measure(folder: Path, *uplinks: Uplink, warm_up_s: float = 40.0) -> tuple[float, float]:
    """Return the upload rate and the median bandwidth estimate of the first peer, in bit/s."""
    hub = MemoryHub()
    networks = [ShapedNetwork(hub, f"peer{number}", uplink) for number, uplink in enumerate(uplinks)]
    peers = [
        ExchangePeer(each, folder, UNCOMPRESSED, shapes=LARGE, budget=BandwidthBudget(1.0, each.uplink.max_upload))
        for each in networks
    ]
    async with training(*peers, offering=peers):
        await asyncio.sleep(warm_up_s)
        before_bytes = networks[0].uplink_bytes
        await asyncio.sleep(MEASURED_S)
        bits_per_s = 8 * (networks[0].uplink_bytes - before_bytes) / MEASURED_S
        assert not [event for peer in peers for event in peer.events("skip") if event["outcome"] == "failed"]
    estimate = median(event["up_bits_per_s"] or 0.0 for event in peers[0].events("exchange"))
    return bits_per_s, estimate


@pytest.mark.slow
@pytest.mark.parametrize(
    ("uplinks", "warm_up_s", "min_share"),
    [
        pytest.param([BUSY, HOME], 40, 0.7, id="busy CPU"),
        pytest.param([HOME, BUSY], 120, 0.7, id="busy partner"),
        # With round trips of 1.5 s, the rate grows slowly, and every leg spends most of its time in slow start.
        pytest.param([DELAYED, HOME], 130, 0.375, id="delay, one partner"),
        pytest.param([Uplink(5e6, delay_s=0.75)] * 3, 85, 0.375, id="delay, two partners"),
    ],
)
async def test_a_peer_uses_its_uplink_and_knows_its_bandwidth(
    tmp_path: Path, uplinks: list[Uplink], warm_up_s: float, min_share: float
) -> None:
    bits_per_s, estimate = await measure(tmp_path, *uplinks, warm_up_s=warm_up_s)
    assert min_share * 5e6 < bits_per_s < 1.1 * UPLOAD_SHARE * 5e6
    assert estimate == pytest.approx(5e6, rel=0.2)


@pytest.mark.slow
async def test_three_peers_find_slices_that_are_free_on_both_sides(tmp_path: Path) -> None:
    """A sweep lasts only as long as two exchanges, so a peer's stalest slices are often held by the other two."""
    hub = MemoryHub()
    networks = [ShapedNetwork(hub, name, Uplink(20e6, delay_s=0.03)) for name in ("ann", "ben", "cat")]
    peers = [ExchangePeer(each, tmp_path, replace(UNCOMPRESSED, round_seconds=60.0), shapes=LARGE) for each in networks]
    async with training(*peers, offering=peers):
        await asyncio.sleep(20)
        before_bytes = fmean(each.uplink_bytes for each in networks)
        await asyncio.sleep(25)
        assert 8 * (fmean(each.uplink_bytes for each in networks) - before_bytes) / 25 > 0.75 * 20e6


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
        await asyncio.sleep(60)
    thin = peers[:6]
    partners = [event["partner"] for peer in thin for event in peer.events("exchange")]
    assert sum(each.startswith("fast") for each in partners) > 0.6 * len(partners)  # They are 3 of 8 partners.
    assert min(8 * peer.averager.counts.bytes_sent / 60 for peer in thin) > 0.9 * 1e5
    counts = [peer.averager.counts for peer in peers]
    assert sum(each.exchanges for each in counts) / 2 > 2 * sum(each.declined for each in counts)


@pytest.mark.slow
async def test_the_first_exchanges_do_not_congest_a_slow_connection(tmp_path: Path) -> None:
    bits_per_s, estimate = await measure(tmp_path, Uplink(2e6), Uplink(2e6))
    assert bits_per_s > 0.8 * UPLOAD_SHARE * 2e6
    assert estimate == pytest.approx(2e6, rel=0.2)


@pytest.mark.slow
async def test_a_peer_on_a_fast_connection_uploads_as_much_as_its_limit_allows(tmp_path: Path) -> None:
    bits_per_s, _ = await measure(tmp_path, Uplink(100e6, max_upload=2e6), Uplink(20e6))
    assert 0.8 * 2e6 < bits_per_s < 1.01 * 2e6


@pytest.mark.slow
async def test_a_long_upload_of_the_household_slows_exchanges_down_but_does_not_harm_them(tmp_path: Path) -> None:
    hub = MemoryHub()
    idle = Uplink(2e6)
    networks = [ShapedNetwork(hub, name, idle) for name in ("ann", "ben")]
    peers = [ExchangePeer(each, tmp_path, UNCOMPRESSED, shapes={"w": (2048, 960)}) for each in networks]
    ann = networks[0]

    async def share_of_next(seconds: float) -> float:
        before_bytes = ann.uplink_bytes
        await asyncio.sleep(seconds)
        return 8 * (ann.uplink_bytes - before_bytes) / seconds / idle.bits_per_s

    async with training(*peers, offering=peers):
        await asyncio.sleep(30)
        ann.uplink = replace(idle, queue_s=0.3)
        await asyncio.sleep(7)
        assert 0.05 < await share_of_next(300) < 0.15
        assert peers[0].replica.sweep_s < math.inf
        ann.uplink = idle
        await asyncio.sleep(20)
        assert await share_of_next(30) > 0.65
        assert not [event for peer in peers for event in peer.events("skip") if event["outcome"] == "failed"]
