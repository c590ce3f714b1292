"""No peer succeeds with a model that it could not save, or while it knows that another one holds more work."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

import peer
from peer.replica.checkpoints import checkpoint_list
from peer.run import organizer
from peer.run.amendment_store import AmendmentStore
from peer.system.home import Home
from tests.node.worker import RUN, Worker
from tests.support.memory_swarm import MemorySwarm
from tests.support.small_disk import SmallDisk

pytestmark = pytest.mark.virtual

SHORT = replace(RUN, rounds=20)
SERVER = "s" * 32  # An access list holds only well-formed ids.


async def finish_without_the_server(swarm: MemorySwarm) -> Worker:
    """Let a fast peer take its model offline, and a laptop complete the run on its own."""
    server = Worker(swarm, SERVER, 100)
    await server.reach(10)
    await server.stop()
    laptop = Worker(swarm, "laptop")
    assert not await laptop.result
    assert laptop.verdict == "unconfirmed" and laptop.alarms("further-model-offline")[-1]["on"]
    return server


async def test_the_run_ends_on_the_model_with_more_work_when_its_holder_returns(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, SHORT)
    before = await finish_without_the_server(swarm)
    server = Worker(swarm, SERVER, 100)
    await asyncio.sleep(5)
    laptop = Worker(swarm, "laptop")
    assert all((await swarm.end()).values())
    assert laptop.trained == pytest.approx(server.trained, rel=0.02) and laptop.trained > before.trained


async def test_the_warning_is_withdrawn_before_a_peer_succeeds_that_has_just_overtaken_it(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=6))
    server = Worker(swarm, SERVER, 100)
    await server.reach(3)
    await server.stop()
    laptop = Worker(swarm, "laptop")
    await laptop.reach(5)
    laptop.batch = 1000
    assert await laptop.result
    assert [each["on"] for each in laptop.alarms("further-model-offline")] == [True, False]


async def test_the_organizer_can_give_up_a_model_whose_holder_does_not_return(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, peer.create_run(SHORT, tmp_path / "laptop"))
    server = await finish_without_the_server(swarm)
    home = Home(tmp_path / "laptop")
    store = AmendmentStore(swarm.run, home.amendment(swarm.run.run_id))
    draft = organizer.draft_amendment(swarm.run, store.current, confirmed=True, start_over=False)
    access = organizer.with_blocked(draft.access, [server.name], is_blocked=True)
    organizer.sign_and_save(store, replace(draft, access=access), organizer.organizer_key(home, swarm.run))
    assert await Worker(swarm, "laptop").result


@pytest.mark.slow
async def test_a_ruined_model_with_more_work_does_not_keep_the_run_from_ending(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=60))
    ann, eve = Worker(swarm, "ann"), Worker(swarm, "eve", 1000)
    swarm.hub.partition(["eve"])
    await eve.reach(15)
    eve.step_s = 4.0
    eve.weight.data.fill_(-3.0)
    await swarm.between_steps("eve", lambda state: state.anchor["w"].fill_(-3.0))
    swarm.hub.partition()
    await ann.until(lambda: ann.events("state-decision"))
    await asyncio.sleep(2)
    await eve.stop()
    assert await ann.result
    assert ann.events("state-decision")[0]["reason"] == "worse" and eve.count > 10 * ann.count


async def test_a_model_is_confirmed_only_once_it_is_on_the_disk(small_disk: SmallDisk) -> None:
    swarm = MemorySwarm(small_disk.path, SHORT)
    ann = Worker(swarm, "ann")
    await ann.reach(18)
    await swarm.between_steps("ann", lambda _: swarm.node("ann").checkpoints.flush())
    for older in checkpoint_list.checkpoint_paths(ann.home.checkpoints)[1:]:  # Deleting them would make room.
        shutil.rmtree(older)
    small_disk.fill()
    assert not await ann.result
    assert ann.verdict == "unconfirmed" and not ann.events("stop")[-1]["saved"]
    small_disk.free()
    assert await Worker(swarm, "ann").result
