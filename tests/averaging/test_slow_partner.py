"""A peer on a very slow connection among fast ones, in virtual time."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from peer.averaging.pacing import UPLOAD_SHARE
from peer.net.memory_network import MemoryHub
from tests.averaging.exchange_peer import RUN, ExchangePeer, training
from tests.averaging.shaped_network import ShapedNetwork, Uplink

SLOW, FAST = Uplink(0.25e6, delay_s=0.06), Uplink(50e6)
SHAPES: dict[str, tuple[int, ...]] = {"w": (256, 256)}
WARM_UP_S, MEASURED_S = 20.0, 40.0


@pytest.mark.slow
@pytest.mark.virtual
async def test_exchanges_adapt_to_a_slow_connection(tmp_path: Path) -> None:
    hub = MemoryHub()
    run = replace(RUN, round_seconds=3.0, exchange=replace(RUN.exchange, codec="none"))
    uplinks = {"slow": SLOW, "fast": FAST, "other": FAST}
    peers = [ExchangePeer(ShapedNetwork(hub, *each), tmp_path, run, shapes=SHAPES) for each in uplinks.items()]
    slow, fast, _ = peers
    async with training(*peers, offering=peers):
        await asyncio.sleep(WARM_UP_S)
        before_bytes = slow.averager.counts.bytes_sent
        await asyncio.sleep(MEASURED_S)
        assert 0 < 8 * (slow.averager.counts.bytes_sent - before_bytes) / MEASURED_S < 1.2 * UPLOAD_SHARE * 0.25e6
    assert slow.events("exchange")[-1]["up_bits_per_s"] < 0.4e6
    with_slow, with_other = (
        [event["bytes_sent"] for event in fast.events("exchange") if event["partner"] == name]
        for name in ("slow", "other")
    )
    assert len(with_slow) > 4 and 3 * sum(with_slow) < sum(with_other)
