"""Exchanges on the local network are not paid from the uplink's allowance."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from peer.averaging.pacing import BandwidthBudget
from peer.net.base import Stream
from peer.net.memory_network import MemoryHub
from tests.averaging.exchange_peer import RUN, SLICED, ExchangePeer, training
from tests.averaging.faulty_stream import FaultyNetwork, FaultyStream

pytestmark = pytest.mark.virtual

UNCOMPRESSED = replace(RUN, round_seconds=30.0, exchange=replace(RUN.exchange, codec="none"))
LIMIT_BITS_PER_S, SECONDS = 1e5, 40


class HouseNetwork(FaultyNetwork):
    """Ann and Ben live in one house."""

    def _faulty(self, stream: Stream) -> FaultyStream:
        faulty = super()._faulty(stream)
        faulty.is_local = {self.peer_id, faulty.peer_id} == {"ann", "ben"}
        return faulty


async def run_ann(folder: Path, *others: str) -> ExchangePeer:
    """Let Ann, who has an upload limit, exchange with the others."""
    hub = MemoryHub()
    budgets = {"ann": BandwidthBudget(max_upload=LIMIT_BITS_PER_S)} | dict.fromkeys(others, BandwidthBudget(1.0, 5e5))
    peers = [
        ExchangePeer(HouseNetwork(hub, name), folder, UNCOMPRESSED, shapes=SLICED, budget=budget)
        for name, budget in budgets.items()
    ]
    async with training(*peers, offering=peers):
        await asyncio.sleep(SECONDS)
    return peers[0]


def bits_per_s(peer: ExchangePeer, partner: str) -> float:
    return 8 * sum(int(each["bytes_sent"]) for each in peer.events("exchange") if each["partner"] == partner) / SECONDS


@pytest.mark.slow
async def test_a_remote_partner_gets_the_whole_limit_and_a_local_one_gets_more(tmp_path: Path) -> None:
    ann = await run_ann(tmp_path, "ben", "cat")
    assert bits_per_s(ann, "cat") == pytest.approx(LIMIT_BITS_PER_S, rel=0.2)
    assert bits_per_s(ann, "ben") > 3 * LIMIT_BITS_PER_S
    assert ann.averager.pacer.allowance == LIMIT_BITS_PER_S


async def test_a_swarm_in_one_house_plans_with_the_bandwidth_of_its_network(tmp_path: Path) -> None:
    ann = await run_ann(tmp_path, "ben")
    assert ann.averager.pacer.allowance == pytest.approx(bits_per_s(ann, "ben"), rel=0.25)
    assert bits_per_s(ann, "ben") > 3 * LIMIT_BITS_PER_S
