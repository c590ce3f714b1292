"""`peer.statesync.server`: what a donor serves, and what its readers can make it do."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from peer.net.base import Stream
from peer.net.memory_network import Connection, MemoryHub
from peer.net.records.member import Member
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import BlockRequest, Message, StateRequest
from peer.progress.stage import Stage
from peer.replica.state import State, Tensors
from peer.statesync.blocks import BlockLayout
from peer.statesync.download import MAX_TRIES, Download, Progress
from peer.statesync.server import MAX_JOINERS, MAX_READERS, SNAPSHOT_BYTES_PER_S, StateServer
from peer.statesync.state_file import StateFile
from peer.statesync.transfer import SLOW_TIMEOUT_S
from tests.statesync.fake_donor import RUN, FakeDonor, start_client, start_donors
from tests.support.small_disk import limit_file_size

pytestmark = pytest.mark.virtual

BLOCK_ELEMENTS = 512
ANN = Member(RUN.run_id, "ann", ("ann:1",), 10, 0, 0.0)


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Divide the tiny model into 16 blocks."""
    monkeypatch.setattr("peer.statesync.blocks.BLOCK_ELEMENTS", BLOCK_ELEMENTS)


async def start_donor(folder: Path) -> FakeDonor:
    """Start Ann, whose snapshots are in a subfolder."""
    (donor,) = await start_donors(MemoryHub(), ann=10)
    (folder / "ann").mkdir()
    donor.server = StateServer(donor.replica, donor.members, folder / "ann")
    return donor


async def request_state(donor: FakeDonor, name: str, **options: Any) -> tuple[Stream, Message]:
    """Request the state as the named peer; return the open stream and the first response."""
    stream = await (await start_client(donor.hub, name)).dial("ann:1", 5)
    await stream.send(Message(state_request=StateRequest(protocol=PROTOCOL, run_id=RUN.run_id, **options)), 5)
    answer = await stream.receive(5)
    assert isinstance(answer, Message)
    return stream, answer


async def download(donor: FakeDonor, path: Path, is_exact: bool, progress: Progress = lambda *_: None) -> State:
    file = StateFile(path, BlockLayout.of(donor.state, is_exact))
    attempt = Download(await start_client(donor.hub, "ben"), RUN, file, progress)
    member = ANN.with_summary(donor.replica.summary)
    await attempt.fetch_from(member)
    return attempt.state(member)


def copy_weights(donor: FakeDonor) -> Tensors:
    return {name: weight.clone() for name, weight in donor.state.weights.items()}


def train(donor: FakeDonor) -> None:
    for weight in donor.state.weights.values():
        weight += 0.5


def are_equal(one: Tensors, other: Tensors) -> bool:
    return all(torch.equal(one[name], other[name]) for name in other)


def disconnect(hub: MemoryHub) -> None:
    for link in list(hub.links):
        link.cut("the connection was lost")


# ---------------------------------------------------------------- joiners


@pytest.mark.parametrize("is_exact", [False, True])
async def test_the_weights_lock_is_held_for_one_block_at_a_time(tmp_path: Path, is_exact: bool) -> None:
    ann = await start_donor(tmp_path)
    for_read, copied = ann.replica.lock.for_read, list[int]()

    @contextmanager
    def profiled_read(has_buffers: bool = False) -> Iterator[None]:
        with for_read(), torch.autograd.profiler.profile(record_shapes=True) as profile:
            yield
        copies = [event for event in profile.function_events if event.name == "aten::copy_"]
        copied.append(sum(event.input_shapes[0][0] for event in copies))

    ann.replica.lock.for_read = profiled_read  # type: ignore[method-assign]
    await download(ann, tmp_path / "state", is_exact)
    assert len(copied) == 16 and max(copied) == BLOCK_ELEMENTS * (1 if is_exact else 2)
    assert (ann.server.snapshot is not None) == is_exact
    assert not list((tmp_path / "ann").iterdir())


async def test_a_joiner_with_many_streams_counts_once(tmp_path: Path) -> None:
    ann = await start_donor(tmp_path)
    names = ["eve"] * MAX_READERS + [f"ben{number}" for number in range(MAX_JOINERS)]
    answers = [(await request_state(ann, name))[1] for name in names]
    assert [answer.abort.reason for answer in answers] == [""] * (len(names) - 1) + ["busy"]


@pytest.mark.parametrize("message", [Message(block_request=BlockRequest(index=16)), Message()])
async def test_an_invalid_request_for_a_block_is_refused(tmp_path: Path, message: Message) -> None:
    ann = await start_donor(tmp_path)
    stream, _ = await request_state(ann, "eve")
    await stream.send(message, 5)
    answer = await stream.receive(5)
    assert answer is not None and answer.abort.reason == "malformed"


async def test_blocks_of_a_replaced_state_are_not_sent_under_the_old_header(tmp_path: Path) -> None:
    ann = await start_donor(tmp_path)
    stream, _ = await request_state(ann, "ben")
    ann.replica.catch_up(replace(ann.state, generation=7))
    await stream.send(Message(block_request=BlockRequest(index=0)), 5)
    assert await stream.receive(5) is None


async def test_a_long_download_outlasts_an_outage(tmp_path: Path) -> None:
    ann = await start_donor(tmp_path)

    async def be_slow_and_then_offline(donor: FakeDonor, message: Message) -> None:
        if donor.served == 1:
            await asyncio.sleep(10)
        elif donor.served < 3 * MAX_TRIES:
            disconnect(donor.hub)

    def cut(donor: Member, done_bytes: int) -> None:
        if ann.served == 1 and done_bytes > 10_000:
            disconnect(ann.hub)

    ann.fault = be_slow_and_then_offline
    await download(ann, tmp_path / "state", False, cut)
    assert ann.served == 3 * MAX_TRIES


async def test_a_block_that_takes_minutes_arrives_in_fragments_that_do_not_time_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.statesync.blocks.BLOCK_ELEMENTS", 2**18)
    ann = await start_donor(tmp_path)
    (size_bytes,) = BlockLayout.of(ann.state).block_bytes
    ann.network.connection = Connection(up_bits_per_s=8 * size_bytes / 100)
    state = await download(ann, tmp_path / "state", False)
    assert state.round == ann.state.round and ann.served == 1


# ---------------------------------------------------------------- exact copies


async def test_an_exact_copy_is_one_state_even_if_the_donor_trains_and_the_connection_breaks(tmp_path: Path) -> None:
    ann = await start_donor(tmp_path)
    expected, fragments = copy_weights(ann), list[int]()

    def train_and_cut(donor: Member, done_bytes: int) -> None:
        fragments.append(done_bytes)
        train(ann)
        if len(fragments) == 8:
            disconnect(ann.hub)

    state = await download(ann, tmp_path / "state", True, train_and_cut)
    assert are_equal(state.weights, expected)
    assert (ann.served, len(fragments)) == (2, 16)


async def test_blocks_of_two_snapshots_are_never_mixed(tmp_path: Path) -> None:
    ann = await start_donor(tmp_path)

    def restart_the_donor(donor: Member, done_bytes: int) -> None:
        if ann.served == 1 and done_bytes > 10_000:
            train(ann)
            ann.serve_run(RUN)
            disconnect(ann.hub)

    state = await download(ann, tmp_path / "state", True, restart_the_donor)
    assert are_equal(state.weights, ann.state.weights)


async def test_readers_cannot_make_a_donor_write_snapshots_faster_than_its_limit(tmp_path: Path) -> None:
    ann = await start_donor(tmp_path)
    interval_s = BlockLayout.of(ann.state, is_exact=True).size_bytes / SNAPSHOT_BYTES_PER_S
    ids = set[int]()
    for number in range(20):
        stream, answer = await request_state(ann, f"eve{number}", exact=True)
        ids.add(answer.state_header.snapshot_id)
        await stream.close()
        await asyncio.sleep(0.21 * interval_s)
    assert len(ids) == 4


async def test_a_reader_that_holds_the_snapshot_cannot_keep_others_from_a_recent_state(tmp_path: Path) -> None:
    ann = await start_donor(tmp_path)
    await request_state(ann, "eve", exact=True)
    held = ann.server.snapshot
    await asyncio.sleep(10)
    train(ann)
    assert are_equal((await download(ann, tmp_path / "state", True)).weights, ann.state.weights)
    assert ann.server.snapshot is held


async def test_an_unused_snapshot_is_freed(tmp_path: Path) -> None:
    ann = await start_donor(tmp_path)
    await download(ann, tmp_path / "state", True)
    for pause_s, is_kept in ((1.0, True), (SLOW_TIMEOUT_S, False)):
        await asyncio.sleep(pause_s)
        ann.server.drop_unused()
        assert (ann.server.snapshot is not None) == is_kept


@pytest.mark.parametrize("why", ["final weights", "full disk"])
async def test_an_exact_copy_needs_no_snapshot(tmp_path: Path, why: str) -> None:
    ann = await start_donor(tmp_path)
    if why == "final weights":
        ann.replica.end_loop()
        ann.replica.conclusion.record(Stage.FINAL)
    else:
        with limit_file_size(1000):
            await request_state(ann, "cat", exact=True)
    assert are_equal((await download(ann, tmp_path / "state", True)).weights, ann.state.weights)
    assert ann.server.snapshot is None
