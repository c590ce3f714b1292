"""A faulty member or a minority cannot stall a peer."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from peer.errors import ConfigError
from peer.net.memory_network import MemoryHub
from peer.net.records.member import Member
from peer.net.wire.peer_pb2 import Message
from peer.node.life_cycle import MAX_SHARD_CHANGES
from peer.progress.validation import Validation
from peer.statesync.sync import BUSY_S
from tests.statesync.fake_donor import RUN, FakeDonor, refuse_calls, start_donors
from tests.statesync.joiner import Joiner
from tests.statesync.test_sync import change_a_shape
from tests.support.memory_swarm import MemorySwarm

pytestmark = pytest.mark.virtual

# ---------------------------------------------------------------- daemons


async def test_a_stranger_cannot_chase_a_peer_between_shards(tmp_path: Path) -> None:
    swarm, shards = MemorySwarm(tmp_path, replace(RUN, rounds=10**5)), []
    swarm.join("ben")
    await swarm.train(1, "ben")
    node = swarm.node("ben")
    for number in range(3 * MAX_SHARD_CHANGES):
        shards.append(node.replica.state.shard)
        record = Member(swarm.run.run_id, "a", ("a:1",), 0, shards[-1], swarm.hub.now() + 60 + number / 100)
        swarm.hub.records[record.run_id, "a"] = record
        await swarm.members("ben").refresh()
        await swarm.train(1, "ben")
    await swarm.stop()
    assert 1 <= sum(map(int.__ne__, shards, shards[1:], strict=False)) <= MAX_SHARD_CHANGES


# ---------------------------------------------------------------- stalling


async def test_a_minority_cannot_keep_a_trained_peer_from_starting_or_following(tmp_path: Path) -> None:
    hub = MemoryHub()
    eve, *honest = await start_donors(hub, eve=50, ann=50, ben=50)
    eve.state.validation = Validation(0.1, 50, "shared")
    eve.fault = lambda donor, message: asyncio.sleep(19)
    peer = Joiner(hub, tmp_path)
    peer.replica.weights_status = "trained"
    peer.replica.state.validation = Validation(1.0, 50, "shared")
    peer.replica.move_to(50)
    await peer.network.start(refuse_calls)
    assert not await peer.sync.catch_up() and not peer.events("state-sync")
    assert await peer.sync.fetch() is None and not eve.served
    for donor in honest:
        donor.state.round = 70
        donor.state.validation = Validation(0.5, 70, "shared")
    assert await peer.sync.fetch() is not None


async def test_a_lone_busy_donor_is_not_awaited_for_long(tmp_path: Path) -> None:
    async def claim_to_be_busy(donor: FakeDonor, message: Message) -> None:
        message.abort.reason = "busy"

    hub = MemoryHub()
    (eve,) = await start_donors(hub, eve=50)
    eve.fault = claim_to_be_busy
    joiner = Joiner(hub, tmp_path)
    await joiner.network.start(refuse_calls)
    async with asyncio.timeout(2 * BUSY_S):  # in virtual time
        assert not await joiner.sync.catch_up()
    assert eve.served > 5


async def test_only_several_peers_with_another_model_stop_a_joiner(tmp_path: Path) -> None:
    hub = MemoryHub()
    joiner = Joiner(hub, tmp_path)
    await joiner.network.start(refuse_calls)

    async def meet(name: str) -> None:
        (donor,) = await start_donors(hub, RUN, **{name: 50})
        donor.fault = change_a_shape
        assert not await joiner.sync.catch_up()
        joiner.sync.check_same_model()

    await meet("ann")
    with pytest.raises(ConfigError, match="build the same model"):
        await meet("ben")
