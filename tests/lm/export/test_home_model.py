"""An export uses a home's checkpoint only if that is the model of the run."""

from pathlib import Path

import pytest

from peer.errors import Unreachable
from peer.lm.export.home_model import compare_with_run, has_model_of_run
from peer.membership.member_list import MemberList
from peer.net.client import ClientOptions
from peer.net.identity import Identity
from peer.replica.checkpoints import checkpoint
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.organizer import sign_and_save
from tests.statesync.fake_donor import start_client
from tests.support.memory_swarm import MemorySwarm, tiny_run

pytestmark = pytest.mark.virtual


async def is_current(swarm: MemorySwarm, name: str) -> bool:
    home = swarm.peers[name].home
    saved = checkpoint.load(home.path, swarm.run.run_id, checkpoint.MODEL_PARTS)
    assert saved is not None
    network = await start_client(swarm.hub, "client")
    try:
        return await compare_with_run(home, saved, MemberList(network, swarm.run, is_client=True))
    finally:
        await network.close()


def is_current_offline(swarm: MemorySwarm, name: str) -> bool:
    return has_model_of_run(swarm.peers[name].home, swarm.run, ClientOptions(()))


async def test_a_home_that_has_left_is_behind_whether_or_not_the_others_are_online(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=1000))
    await swarm.join_and_exchange("ann", "ben")
    await swarm.train(2, "ann")
    await swarm.peers["ann"].stop()
    await swarm.train(12, "ben")
    assert not await is_current(swarm, "ann")
    await swarm.stop()
    with pytest.raises(Unreachable, match="peer ben is offline"):
        await is_current(swarm, "ann")
    assert await is_current(swarm, "ben")
    for name in ("ann", "ben"):  # Without the public node, neither can know.
        with pytest.raises(Unreachable):
            is_current_offline(swarm, name)


async def test_only_the_final_model_needs_nobody_and_only_until_the_run_is_extended(tmp_path: Path) -> None:
    key = Identity(bytes(32))
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=8).sign(key))
    await swarm.join_and_exchange("ann", "ben", "cat")
    await swarm.train(1, "cat")
    await swarm.peers["cat"].stop()
    await swarm.end()
    assert [await is_current(swarm, name) for name in ("ann", "ben", "cat")] == [True, True, False]
    assert is_current_offline(swarm, "ann")
    store = AmendmentStore(swarm.run, swarm.peers["ann"].home.amendment(swarm.run.run_id))
    sign_and_save(store, Amendment(5, rounds=20), key)
    with pytest.raises(Unreachable):
        is_current_offline(swarm, "ann")


async def test_a_peer_that_has_always_been_alone_needs_nobody(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=1000))
    swarm.join("ann")
    await swarm.train(2, "ann")
    await swarm.stop()
    assert is_current_offline(swarm, "ann") and await is_current(swarm, "ann")
