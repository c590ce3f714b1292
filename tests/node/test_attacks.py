"""What a member or a stranger cannot do to the life cycle of a run, with real swarms on the virtual clock."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

import peer
from peer.monitoring.status import read_status
from peer.net.base import Stream
from peer.net.identity import Identity
from peer.net.limits import MAX_INCOMING_STREAMS, MAX_SILENT_STREAMS, MAX_STREAMS_PER_PEER
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.records.member import Member
from peer.net.wire.peer_pb2 import Message, SummaryRequest
from peer.run.amendment import Amendment
from peer.system import runtime
from tests.statesync.fake_donor import RUN as DONOR_RUN
from tests.statesync.fake_donor import start_client, start_donors
from tests.statesync.joiner import Joiner
from tests.support.false_claims import counter_of
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script

pytestmark = pytest.mark.virtual

RUN = peer.Run("attacked", rounds=1000, round_seconds=5)


def join(swarm: MemorySwarm, name: str) -> Script:
    return Script(swarm, name, link=str(swarm.run.link()))


# ---------------------------------------------------------------- the bound on the progress


@pytest.mark.parametrize(
    ("round", "tokens", "days", "is_adopted"),
    [(990, 0, 0, False), (2, 10**7, 0, False), (2, 99, 0, True), (990, 10**7, 1, True)],
)
async def test_nobody_can_claim_more_progress_than_the_time_allows(
    tmp_path: Path, round: int, tokens: int, days: int, is_adopted: bool
) -> None:
    """The donors are a majority, have a better model, and send no amendment."""
    exchange = replace(DONOR_RUN.exchange, max_speed=100)
    run = replace(DONOR_RUN, rounds=1000, inner_steps=None, round_seconds=60.0, tokens=10**10, exchange=exchange)
    run = run.sign(Identity.generate(), runtime.time() - 86_400 * days)
    hub = MemoryHub()
    for donor in await start_donors(hub, run, eve=round, mal=round):
        donor.state.counter = counter_of(tokens)
    assert await Joiner(hub, tmp_path, run=run).catch_up() == is_adopted


def test_the_start_cannot_be_forged() -> None:
    run = RUN.sign(Identity.generate(), 1234.0)
    assert run.signature_valid and run.start_s(Amendment()) == 1234 and run.start_s(Amendment(start_s=5.0)) == 5
    assert not replace(run, signature=run.signature[:-16] + "00" * 8).signature_valid


# ---------------------------------------------------------------- no second history


@pytest.mark.slow
async def test_newcomers_wait_while_the_only_trained_peer_is_offline(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, peer.create_run(RUN, tmp_path / "ann"))
    ann = Script(swarm, "ann")
    await ann.reach(12)
    await ann.crash()
    newcomers = [join(swarm, name) for name in ("ben", "cat", "dan")]
    await asyncio.sleep(200)
    assert not any(each.steps for each in newcomers) and any("--start-over" in each for each in swarm.messages)
    assert read_status(newcomers[0].home).state == "searching"
    ann = Script(swarm, "ann")
    for each in newcomers:
        await each.reach(1)
        assert each.events("start")[0]["round"] >= 12
    await swarm.stop()


@pytest.mark.parametrize("start_over", [False, True])
async def test_a_restored_organizer_trains_alone_only_if_it_is_told_to(tmp_path: Path, start_over: bool) -> None:
    peer.create_run(RUN, tmp_path / "lost")
    (restored := tmp_path / "restored").mkdir()
    for key in (tmp_path / "lost").glob("*.key"):
        shutil.copy(key, restored)
    for _ in range(2):  # The second start no longer looks like a restored home.
        script = Script(MemorySwarm(tmp_path, RUN), "restored", organize=True, start_over=start_over)
        await asyncio.sleep(30)
        assert bool(script.steps) == start_over
        assert not await script.stop()


async def test_joiners_start_together_with_an_organizer_that_waits_for_them(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, peer.create_run(replace(RUN, peers=3), tmp_path / "ann"))
    scripts = [join(swarm, "ben"), Script(swarm, "ann"), join(swarm, "cat")]
    for each in scripts:
        await each.reach(1)
    assert [each.events("start")[0]["round"] for each in scripts] == [0, 0, 0]
    await swarm.stop()


# ---------------------------------------------------------------- silence and false hashes


async def test_a_donor_cannot_pass_on_a_false_hash_under_an_empty_one(tmp_path: Path) -> None:
    async def hide_hash(stream: Stream) -> None:
        if (message := await stream.receive(10)) and message.HasField("summary_request"):
            await stream.send(Message(summary=replace(eve.replica.summary, init_hash="").to_wire()), 10)
        elif message and message.HasField("state_request"):
            await eve.server.serve(stream, message.state_request)  # type: ignore[arg-type]

    hub = MemoryHub()
    eve, ann, _ = await start_donors(hub, eve=12, ann=10, ben=10)
    eve.state.init_hash = "0" * 64
    await eve.network.start(hide_hash)
    joiner = Joiner(hub, tmp_path)
    assert await joiner.catch_up()
    assert joiner.replica.state.init_hash == ann.state.init_hash and len(joiner.events("state-sync")) == 1


async def test_streams_without_a_ticket_take_no_slot(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, peer.create_run(RUN, tmp_path / "ann"))
    ann = Script(swarm, "ann")
    await ann.reach(1)
    record: Member = swarm.hub.records[swarm.run.run_id, "ann"]
    strangers = [
        await start_client(swarm.hub, f"eve{at}") for at in range(4 * MAX_INCOMING_STREAMS // MAX_STREAMS_PER_PEER)
    ]
    silent = [await each.dial(record.addresses[0], 5) for each in strangers for _ in range(MAX_STREAMS_PER_PEER)]
    ben: MemoryNetwork = await start_client(swarm.hub, "ben")
    stream = await ben.dial(record.addresses[0], 5)
    await stream.send(Message(summary_request=SummaryRequest(), ticket=swarm.run.ticket("ben")), 5)
    answer = await stream.receive(1)
    assert answer is not None and answer.HasField("summary")
    await asyncio.sleep(1)
    assert len(silent) > MAX_SILENT_STREAMS >= len(ann.network._serving)
    await ann.stop()
