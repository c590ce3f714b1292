"""`peer.statesync.sync`: a peer finds a donor and reaches the swarm's round despite failures."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from peer.net.memory_network import MemoryHub
from peer.net.wire.peer_pb2 import Message
from peer.progress.stage import Stage
from peer.statesync.server import MAX_JOINERS
from tests.statesync.fake_donor import (
    LAG,
    RUN,
    EndOfStream,
    FakeDonor,
    Fault,
    is_state_of,
    refuse_calls,
    stall,
    start_donors,
)
from tests.statesync.joiner import BLOCK_ELEMENTS, BLOCKS, DelayedNetwork, Joiner
from tests.support.false_claims import counter_of
from tests.support.memory_swarm import VIRTUAL_DEADLINE_S, MemorySwarm, tiny_run

pytestmark = pytest.mark.virtual


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.statesync.blocks.BLOCK_ELEMENTS", BLOCK_ELEMENTS)


async def test_joiner_late_in_the_first_round_gets_the_current_weights(tmp_path: Path) -> None:
    hub = MemoryHub()
    (ann,) = await start_donors(hub, ann=0)
    joiner = Joiner(hub, tmp_path)
    await joiner.network.start(refuse_calls)
    ann.replica.move_to(0.1)
    assert await joiner.sync.fetch() is None  # equivalent to the initial weights
    ann.replica.move_to(0.5)
    joiner.replica.weights_status = "trained"
    assert await joiner.sync.fetch() is None  # a peer that is already training is not behind
    joiner.replica.weights_status = "initial"
    found = await joiner.sync.fetch()
    assert found is not None and is_state_of(found.state, ann)
    torch.testing.assert_close(found.state.anchor, ann.state.anchor, rtol=0, atol=1e-3)


# ---------------------------------------------------------------- donors that fail


async def send_nan(donor: FakeDonor, message: Message) -> None:
    if message.HasField("fragment"):
        message.fragment.payload = b"\xff" * len(message.fragment.payload)


async def send_one_byte(donor: FakeDonor, message: Message) -> None:
    if message.HasField("fragment"):
        message.fragment.payload = b"x"


async def end_early(donor: FakeDonor, message: Message) -> None:
    if message.HasField("fragment"):
        raise EndOfStream


async def change_a_shape(donor: FakeDonor, message: Message) -> None:
    if message.HasField("state_header"):
        message.state_header.tensors[0].shape[0] += 1


async def omit_the_init_hash(donor: FakeDonor, message: Message) -> None:
    if message.HasField("state_header"):
        message.state_header.init_hash = ""


async def change_the_generation(donor: FakeDonor, message: Message) -> None:
    if message.HasField("state_header"):
        message.state_header.generation += 1


async def omit_the_block_header(donor: FakeDonor, message: Message) -> None:
    if message.HasField("block_header"):
        message.Clear()


@pytest.mark.parametrize(
    ("fault", "detail"),
    [
        (send_nan, "non-finite: "),
        (send_one_byte, "malformed: "),
        (end_early, "the donor ended the stream early"),
        (stall, "the remote peer sent no data"),
        (change_a_shape, "shapes: "),
        (omit_the_init_hash, "init-hash: "),
        (change_the_generation, "rollback: "),
        (omit_the_block_header, "malformed: "),
    ],
)
async def test_an_invalid_state_is_refused_with_the_reason_and_the_next_donor_asked(
    fault: Fault, detail: str, tmp_path: Path
) -> None:
    hub = MemoryHub()
    eve, ben = await start_donors(hub, eve=12, ben=11)
    eve.fault = fault
    ben.fault = lambda donor, message: asyncio.sleep(1)  # Otherwise, it is done before the fault has been noticed.
    joiner = Joiner(hub, tmp_path)
    found = await joiner.fetch()
    assert found.donor.peer_id == "ben" and is_state_of(found.state, ben)
    (skip,) = joiner.events("skip")
    assert (skip["partner"], skip["outcome"], skip["reason"]) == ("eve", "failed", "state-sync")
    assert skip["detail"].startswith(detail)


async def test_a_sole_donor_that_trickles_times_out(tmp_path: Path) -> None:
    hub = MemoryHub()
    (eve,) = await start_donors(hub, eve=12)
    eve.fault = lambda donor, message: asyncio.sleep(19)  # just within the timeout of each message
    joiner = Joiner(hub, tmp_path)
    assert not await joiner.catch_up()
    assert "too slow" in joiner.events("skip")[0]["detail"]


async def test_the_records_of_dead_peers_do_not_hide_the_last_live_one(tmp_path: Path) -> None:
    hub = MemoryHub()
    *dead, alive = await start_donors(hub, ann=10, ben=11, alive=90)
    for donor in dead:
        hub.kill(donor.name)
    assert is_state_of((await Joiner(hub, tmp_path).fetch()).state, alive)


@pytest.mark.parametrize(("lag", "busy_s", "round"), [(LAG, 0, 50 - LAG), (LAG + 1, 0, 50), (LAG + 1, 40, 60)])
async def test_a_lagging_peer_reaches_the_current_round_despite_stale_records_and_a_slow_device(
    tmp_path: Path, lag: int, busy_s: int, round: int
) -> None:
    hub, run = MemoryHub(), replace(RUN, inner_steps=None, round_seconds=4.0)
    donors = await start_donors(hub, run, ann=50, ben=50)
    hub.records.clear()
    for donor in donors:
        await donor.publish(48, age_s=8.0, tokens_per_s=1.0)
    slow = Joiner(hub, tmp_path, run=run)
    slow.replica.weights_status = "trained"
    slow.replica.move_to(50 - lag)
    slow.replica.clock.timer.record(busy_s)
    await slow.network.start(refuse_calls)
    await slow.members.refresh()
    polling = asyncio.create_task(slow.sync.poll())
    while not polling.done():
        await asyncio.sleep(0.01)
        if slow.replica.queue._jobs:
            slow.replica.now_s += busy_s
            for donor in donors:
                donor.state.round = 50 + busy_s // 4
            slow.replica.queue.serve()
    await polling
    slow.replica.queue.serve()
    assert slow.replica.state.round == round


async def test_without_a_donor_a_peer_continues_from_its_own_state_and_reports_that(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    (eve,) = await start_donors(swarm.hub, eve=50)
    eve.fault = send_nan
    for how in ("fresh", "resumed"):
        await swarm.join("ben", rounds=1)
        assert swarm.events("ben", "start")[-1]["how"] == how
    assert swarm.events("ben", "skip")[0]["reason"] == "state-sync"
    assert [event["round"] for event in swarm.events("ben", "round")] == [1, 2]


# ---------------------------------------------------------------- during training


@pytest.mark.slow
async def test_twenty_concurrent_joiners_get_the_state_while_their_donors_train(tmp_path: Path) -> None:
    swarm, donors = MemorySwarm(tmp_path, tiny_run(rounds=100_000)), ("ann", "ben")
    for name in donors:
        swarm.join(name)
    await swarm.until(lambda: all(swarm.events(name, "round") for name in donors))
    gate = asyncio.Event()  # joiners do not read until this is set
    joiners = [Joiner(swarm.hub, tmp_path, f"new{number}", gate.wait, swarm.run) for number in range(20)]
    fetching = [asyncio.create_task(joiner.fetch()) for joiner in joiners]

    def busy_donors() -> set[str]:
        skips = [skip for joiner in joiners for skip in joiner.events("skip")]
        return {skip["partner"] for skip in skips if skip["detail"].startswith("busy")}

    await swarm.until(lambda: busy_donors() == set(donors))
    rounds = {name: len(swarm.events(name, "round")) for name in donors}
    exchanges = {name: len(swarm.events(name, "exchange")) for name in donors}
    await swarm.until(lambda: all(len(swarm.events(name, "round")) >= rounds[name] + 1 for name in donors))
    await swarm.until(lambda: all(len(swarm.events(name, "exchange")) > exchanges[name] for name in donors))
    assert all(len(set(swarm.node(name).state_server.readers)) <= MAX_JOINERS for name in donors)

    gate.set()
    async with asyncio.timeout(VIRTUAL_DEADLINE_S):
        assert all([(await task).state.round > 0 for task in fetching])
    assert all(len(joiner.events("state-sync")) == 1 for joiner in joiners)
    await swarm.stop()


async def test_a_peer_that_has_caught_up_is_a_donor_for_the_next(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=100_000))
    await start_donors(swarm.hub, swarm.run, ann=50)
    swarm.join("ben")
    await swarm.until(lambda: bool(swarm.events("ben", "round")))
    swarm.hub.kill("ann")
    swarm.join("cat")
    await swarm.until(lambda: bool(swarm.events("cat", "round")))
    assert [event["donor"] for name in ("ben", "cat") for event in swarm.events(name, "state-sync")] == ["ann", "ben"]
    assert swarm.events("cat", "start")[0]["round"] >= 50
    await swarm.stop()


async def test_one_download_suffices_on_a_slow_connection_while_the_swarm_trains(tmp_path: Path) -> None:
    run = replace(RUN, rounds=1000, inner_steps=10**6, exchange=replace(RUN.exchange, per_round=0))
    run = replace(run, inner=replace(run.inner, lr=1e-9))  # otherwise it would outperform the untrained donors
    swarm = MemorySwarm(tmp_path, run)  # where only the donors reach new rounds
    donors = await start_donors(swarm.hub, run, ann=10, ben=10, cat=10)

    async def advance(rounds: int = 1) -> None:
        for donor in donors:
            donor.state.round += rounds
            donor.state.counter = counter_of(10**6 * donor.state.round)
            await donor.publish(donor.state.round)

    swarm.join("dan", network=DelayedNetwork(swarm.hub, "dan", advance))  # two rounds per block
    await swarm.until(lambda: bool(swarm.events("dan", "start")))
    assert swarm.events("dan", "start")[0]["round"] == donors[0].state.round >= 10 + 2 * BLOCKS

    # It falls behind again while it trains.
    await advance(3 * LAG)
    clock, members = swarm.node("dan").replica.clock, swarm.members("dan")
    await members.refresh()
    await swarm.until(lambda: clock.round == donors[0].state.round)
    downloads = swarm.events("dan", "state-sync")
    assert len(downloads) == 2
    assert downloads[1]["round"] <= clock.round - 2 * BLOCKS
    await swarm.stop()


async def test_a_third_peer_that_leaves_does_not_disturb_a_download(tmp_path: Path) -> None:
    hub = MemoryHub()
    ann, _ = await start_donors(hub, ann=12, cat=10)

    async def kill_cat(donor: FakeDonor, message: Message) -> None:
        if message.HasField("fragment"):
            hub.kill("cat")

    ann.fault = kill_cat
    joiner = Joiner(hub, tmp_path)
    found = await joiner.fetch()
    assert "cat" not in hub.up
    assert is_state_of(found.state, ann)
    assert ann.served == 1 and not joiner.events("skip")


async def test_a_new_peer_downloads_a_final_model_only_once(tmp_path: Path) -> None:
    hub = MemoryHub()
    (ann,) = await start_donors(hub, ann=RUN.rounds)
    ann.replica.conclusion.record(Stage.FINAL)
    assert await Joiner(hub, tmp_path).catch_up()
    assert ann.served == 1
