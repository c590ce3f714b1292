"""`peer.statesync.fetcher`: a download uses several donors, survives failures, and is not spoiled by one of them."""

import asyncio
import math
import os
import signal
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from peer.errors import ConfigError
from peer.net.memory_network import MemoryHub
from peer.net.wire.peer_pb2 import Message
from peer.progress.validation import Validation
from peer.replica.state import hash_frozen
from peer.run.access import AccessList
from peer.run.amendment import Amendment, Rollback
from peer.run.definition import Run
from peer.statesync.download import OVERDUE_S
from peer.statesync.fetcher import MAX_GAP_LAGS
from peer.statesync.server import MAX_JOINERS
from peer.system import runtime
from tests.statesync.fake_donor import (
    LAG,
    RUN,
    EndOfStream,
    FakeDonor,
    Fault,
    blocks_by_donor,
    die_after,
    is_state_of,
    start_donors,
)
from tests.statesync.joiner import BLOCK_ELEMENTS, BLOCKS, Joiner
from tests.support.messages import collect_messages
from tests.support.small_disk import SmallDisk, limit_file_size

pytestmark = pytest.mark.virtual

KEPT = 11
"""Number of blocks that have arrived when a download is interrupted."""

ORGANIZED = replace(RUN, organizer="00" * 32, secret="11" * 16)


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> MemoryHub:
    """A hub on which the tiny model has 16 blocks."""
    monkeypatch.setattr("peer.statesync.blocks.BLOCK_ELEMENTS", BLOCK_ELEMENTS)
    return MemoryHub()


def uplink(fragment_s: float) -> Fault:
    """Return a fault with which a donor sends one fragment per `fragment_s` seconds, to all its readers together."""
    lock = asyncio.Lock()

    async def fault(donor: FakeDonor, message: Message) -> None:
        if message.HasField("fragment"):
            async with lock:
                await asyncio.sleep(fragment_s)

    return fault


async def start_trained(hub: MemoryHub, run: Run = RUN, **rounds: int) -> list[FakeDonor]:
    """Start donors that report their true loss and send one block per second."""
    donors = await start_donors(hub, run, **rounds)
    for donor in donors:
        donor.state.validation = Validation(1.0, donor.state.round, "shared")
        donor.fault = uplink(1.0)
    return donors


def blamed(joiner: Joiner) -> set[str]:
    return {name for name in ("ann", "ben", "cat", "eve") if joiner.sync._backoff.is_resting(name, runtime.monotonic())}


# ---------------------------------------------------------------- several donors


async def test_three_donors_are_two_and_a_half_times_as_fast_as_one(hub: MemoryHub, tmp_path: Path) -> None:
    await start_trained(hub, ann=12)
    first = Joiner(hub, tmp_path, "first")
    assert await first.catch_up()
    hub = MemoryHub()
    donors = await start_trained(hub, ann=12, ben=12, cat=12, dan=9)
    second = Joiner(hub, tmp_path, "second")
    messages = collect_messages()
    assert await second.catch_up()
    (alone,), (together,) = first.events("state-sync"), second.events("state-sync")
    assert alone["seconds"] >= 2.5 * together["seconds"]  # in virtual time
    assert together["donors"] == 3
    assert together["size_bytes"] == alone["size_bytes"] <= 2 * sum(map(torch.numel, donors[0].state.weights.values()))
    assert blocks_by_donor(second.replica.state, *donors).keys() == {"ann", "ben", "cat"}
    assert any("from 3 peers" in message and "left" in message for message in messages)
    assert not second.home.download.exists()


async def test_a_slow_donor_does_not_hold_up_the_others(hub: MemoryHub, tmp_path: Path) -> None:
    donors = await start_trained(hub, eve=12, ann=11, ben=11)
    donors[0].fault = uplink(19.0)  # just within the timeout of each message
    began_s = runtime.monotonic()
    found = await Joiner(hub, tmp_path).fetch()
    assert runtime.monotonic() - began_s < OVERDUE_S + 4  # in virtual time
    assert blocks_by_donor(found.state, *donors).keys() == {"ann", "ben"}


@pytest.mark.parametrize("can_measure", [True, False])
async def test_the_blocks_of_a_donor_that_leaves_are_kept(hub: MemoryHub, tmp_path: Path, can_measure: bool) -> None:
    ann, ben = await start_trained(hub, ann=12, ben=11)
    send, die = ann.fault, die_after(7)

    async def leave(donor: FakeDonor, message: Message) -> None:
        await send(donor, message)
        await asyncio.sleep(0.01)
        await die(donor, message)

    ann.fault = leave
    joiner = Joiner(hub, tmp_path)
    if not can_measure:
        joiner.validator.eval_fn = None
    assert await joiner.catch_up()
    assert blocks_by_donor(joiner.replica.state, ann, ben) == {"ann": 3, "ben": BLOCKS - 3}
    assert joiner.network.fragments == BLOCKS and not blamed(joiner)


async def test_a_finished_model_is_downloaded_exactly(hub: MemoryHub, tmp_path: Path) -> None:
    (ann,) = await start_trained(hub, ann=RUN.rounds)
    found = await Joiner(hub, tmp_path).fetch()
    assert all(torch.equal(found.state.weights[name], each) for name, each in ann.state.weights.items())


async def test_only_the_holders_of_the_model_with_the_most_work_are_asked(hub: MemoryHub, tmp_path: Path) -> None:
    eve, fay, *honest = await start_trained(hub, eve=11, fay=3, ann=12, ben=12, cat=12)
    eve.state.init_hash = "another"
    found = await Joiner(hub, tmp_path).fetch()
    assert not eve.served and not fay.served
    assert "?" not in blocks_by_donor(found.state, *honest)


@pytest.mark.slow
async def test_twenty_joiners_spread_over_the_donors(hub: MemoryHub, tmp_path: Path) -> None:
    donors = await start_trained(hub, RUN, **{f"donor{number}": 12 for number in range(6)})
    readers = Counter[str]()

    def count_readers(send: Fault) -> Fault:
        async def fault(donor: FakeDonor, message: Message) -> None:
            readers[donor.name] = max(readers[donor.name], len(set(donor.server.readers)))
            await send(donor, message)

        return fault

    for donor in donors:
        donor.fault = count_readers(uplink(0.1))
    joiners = [Joiner(hub, tmp_path, f"new{number}") for number in range(20)]
    candidates = await asyncio.gather(*(joiner.fetch() for joiner in joiners))
    blocks = sum((blocks_by_donor(each.state, *donors) for each in candidates), Counter[str]())
    assert blocks.keys() == {donor.name for donor in donors} and max(readers.values()) <= MAX_JOINERS
    assert max(blocks.values()) <= 1.5 * 20 * BLOCKS / len(donors)


# ---------------------------------------------------------------- garbage


@pytest.mark.parametrize("is_first", [False, True], ids=["helper", "first donor"])
async def test_a_donor_with_nan_poisons_nothing_and_gets_nobody_blamed(
    hub: MemoryHub, tmp_path: Path, is_first: bool
) -> None:
    eve, *honest = await start_trained(hub, RUN, eve=12 if is_first else 11, ann=12, ben=12 - is_first)
    for weight in eve.state.weights.values():
        weight += math.nan
    eve.fault = uplink(0.1)
    joiner = Joiner(hub, tmp_path)
    assert await joiner.catch_up()
    assert eve.served and "?" not in blocks_by_donor(joiner.replica.state, *honest)
    assert blamed(joiner) <= {"eve"}
    assert joiner.network.fragments <= 2 * BLOCKS + 3
    assert not joiner.home.download.exists()


async def test_a_state_is_not_assembled_from_donors_with_different_counts(hub: MemoryHub, tmp_path: Path) -> None:
    donors = await start_trained(hub, ann=4, ben=2)
    for donor in donors:
        donor.fault = uplink(0.1)
    candidate = await Joiner(hub, tmp_path).fetch()
    assert len(blocks_by_donor(candidate.state, *donors)) == 1


async def test_a_donor_cannot_spoil_one_mixture_after_another(hub: MemoryHub, tmp_path: Path) -> None:
    eve, ann = await start_trained(hub, eve=12, ann=11)
    for weight in eve.state.weights.values():
        weight += 100

    async def serve_only_mixtures(donor: FakeDonor, message: Message) -> None:
        await asyncio.sleep(0.5)
        if not ann.server.readers:
            raise EndOfStream

    eve.fault = serve_only_mixtures
    joiner = Joiner(hub, tmp_path)
    joiner.replica.weights_status = "trained"
    assert await joiner.catch_up()
    assert [event["reason"] for event in joiner.events("state-decision")] == ["worse", "more-work"]
    assert blocks_by_donor(joiner.replica.state, ann) == {"ann": BLOCKS} and not blamed(joiner)


async def test_a_trained_peer_does_not_blame_the_first_donor_for_a_helpers_blocks(
    hub: MemoryHub, tmp_path: Path
) -> None:
    eve, *honest = await start_trained(hub, eve=49, ann=50, ben=50)
    for weight in eve.state.weights.values():
        weight += 100
    joiner = Joiner(hub, tmp_path)
    joiner.replica.weights_status = "trained"
    assert await joiner.catch_up()
    assert [event["reason"] for event in joiner.events("state-decision")] == ["worse", "more-work"]
    assert "?" not in blocks_by_donor(joiner.replica.state, *honest) and not blamed(joiner)


# ---------------------------------------------------------------- frozen parameters


@pytest.mark.slow
@pytest.mark.parametrize("has_them", [True, False])
async def test_frozen_parameters_are_downloaded_exactly_and_only_if_needed(
    hub: MemoryHub, tmp_path: Path, has_them: bool
) -> None:
    base = torch.randn(4 * BLOCKS * BLOCK_ELEMENTS)
    eve, *honest = await start_trained(hub, eve=11, ann=12, ben=12)
    joiner = Joiner(hub, tmp_path)
    for donor in (eve, *honest):
        donor.state.fixed = {"base": base}
        donor.state.init_hash = "1" * 64 + hash_frozen(donor.state)
    eve.state.fixed = {"base": base + 1e-3}
    joiner.replica.state.fixed = {"base": base.clone() * has_them}
    joiner.replica.state.init_hash = eve.state.init_hash if has_them else "2" * 128
    assert await joiner.catch_up()
    assert torch.equal(joiner.replica.state.fixed["base"], base) and not blamed(joiner)
    assert joiner.network.fragments == BLOCKS if has_them else joiner.network.fragments > 5 * BLOCKS


# ---------------------------------------------------------------- interruptions


async def interrupt_download(hub: MemoryHub, folder: Path, run: Run = RUN, is_killed: bool = False) -> None:
    """Start a download, and end it or this process once `KEPT` blocks have arrived."""

    async def delay() -> None:
        if joiner.network.fragments == KEPT:
            if is_killed:
                os.kill(os.getpid(), signal.SIGKILL)
            fetching.cancel()
            await asyncio.sleep(1)

    joiner = Joiner(hub, folder, delay=delay, run=run)
    fetching = asyncio.create_task(joiner.fetch())
    await asyncio.wait({fetching})


KILLED = """
import asyncio, pathlib, sys
from peer.statesync import blocks
from tests.statesync.test_fetcher import BLOCK_ELEMENTS, MemoryHub, interrupt_download, start_donors

async def main():
    await start_donors(hub := MemoryHub(), ann=12)
    await interrupt_download(hub, pathlib.Path(sys.argv[1]), is_killed=True)

blocks.BLOCK_ELEMENTS = BLOCK_ELEMENTS
asyncio.run(main())
"""


@pytest.mark.slow
async def test_a_download_resumes_after_kill_9_without_fetching_a_block_again(hub: MemoryHub, tmp_path: Path) -> None:
    command = [sys.executable, "-c", KILLED, str(tmp_path)]
    ended = subprocess.run(command, cwd=Path(__file__).parents[2], check=False, timeout=600)
    assert ended.returncode == -signal.SIGKILL
    (ann,) = await start_trained(hub, ann=12)
    joiner = Joiner(hub, tmp_path)
    assert await joiner.catch_up()
    assert joiner.network.fragments == BLOCKS - KEPT
    assert is_state_of(joiner.replica.state, ann)


@pytest.mark.parametrize(
    "change", ["nothing", "donor has left", "donor is blocked", "more work", "much later", "rollback"]
)
async def test_a_restarted_joiner_keeps_the_blocks_that_are_still_valid(
    hub: MemoryHub, tmp_path: Path, change: str
) -> None:
    (ann,) = await start_trained(hub, ORGANIZED, ann=12)
    await interrupt_download(hub, tmp_path, ORGANIZED)
    ben = FakeDonor(hub, "ben", 2, 11, ORGANIZED)
    if change != "nothing":
        await ben.start()
    joiner = Joiner(hub, tmp_path, run=ORGANIZED)
    if change in ("donor has left", "more work", "much later"):
        hub.kill("ann")
    if change == "donor is blocked":
        joiner.members.amendments.current = Amendment(1, AccessList(frozenset({"ann"})))
    elif change == "more work":
        ben.state.round = 15
    elif change == "much later":
        ben.state.round = 13 + MAX_GAP_LAGS * LAG
    elif change == "rollback":
        ben.state.generation = 7
        joiner.members.amendments.current = Amendment(7, rollback=Rollback(7, 5, "0" * 64))
    found = await joiner.fetch()
    expected = {"nothing": {"ann": BLOCKS}, "donor has left": {"ann": KEPT, "ben": BLOCKS - KEPT}}
    assert blocks_by_donor(found.state, ann, ben) == expected.get(change, {"ben": BLOCKS})
    assert joiner.network.fragments == BLOCKS - KEPT * (change in expected)


async def test_a_partial_download_is_deleted_once_it_is_not_needed(hub: MemoryHub, tmp_path: Path) -> None:
    await start_donors(hub, ann=12)
    await interrupt_download(hub, tmp_path)
    peer = Joiner(hub, tmp_path)
    peer.replica.weights_status = "trained"
    peer.replica.move_to(12)
    await peer.sync.poll()
    assert peer.home.download.exists()  # Without other peers, nothing is known yet.
    await peer.members.refresh()
    await peer.sync.poll()
    assert not peer.home.download.exists()


# ---------------------------------------------------------------- a full disk


@pytest.mark.parametrize("fragments", [0, 3])
async def test_a_full_disk_stops_a_new_peer_with_advice_and_keeps_its_blocks(
    hub: MemoryHub, small_disk: SmallDisk, fragments: int
) -> None:
    async def fill_the_disk() -> None:
        if joiner.network.fragments == fragments:
            small_disk.fill()

    (ann,) = await start_trained(hub, ann=12)
    joiner = Joiner(hub, small_disk.path, delay=fill_the_disk)
    await fill_the_disk()
    with pytest.raises(ConfigError, match=f"disk is full.*{joiner.home.path}.*needed"):
        await joiner.catch_up()
    assert ann.served == bool(fragments) and not blamed(joiner)
    small_disk.free()
    joiner = Joiner(hub, small_disk.path)
    assert await joiner.catch_up()
    assert joiner.network.fragments <= BLOCKS - fragments and is_state_of(joiner.replica.state, ann)


async def test_a_trained_peer_that_cannot_store_a_download_reports_it_and_continues(
    hub: MemoryHub, tmp_path: Path
) -> None:
    await start_trained(hub, ann=50)
    peer = Joiner(hub, tmp_path)
    peer.replica.weights_status = "trained"
    with limit_file_size(20_000):
        assert not await peer.catch_up()
    (skip,) = peer.events("skip")
    assert "cannot store the downloaded state" in skip["detail"]
    assert not peer.home.download.exists() and not blamed(peer)
