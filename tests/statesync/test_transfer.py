"""`peer.statesync.transfer`: what a donor serves, and its limits on readers and snapshots."""

from __future__ import annotations

import asyncio

import pytest
import torch

from peer.core.member import Member
from peer.core.version import PROTOCOL
from peer.membership.member_list import MemberList
from peer.net.base import Stream
from peer.statesync.transfer import MAX_TRIES, Download, state_layout
from peer.wire.peer_pb2 import Message, StateRequest
from tests.support.fake_donor import LAG, RUN, WEIGHTS_LAYOUT, FakeDonor, start_client, start_donors, weights_of
from tests.support.memory_network import MemoryHub


@pytest.fixture
def narrow_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make an unread download block at its start."""
    monkeypatch.setattr("peer.statesync.transfer.PIECE_BYTES", 256)
    monkeypatch.setattr("tests.support.memory_network.PIPE_BYTES", 1024)


async def request_state(hub: MemoryHub, name: str) -> tuple[Stream, Message]:
    """Request the state of "ann" as the named peer; return the open stream and the first response."""
    stream = await (await start_client(hub, name)).dial("ann:1", 5)
    await stream.send(Message(state_request=StateRequest(protocol=PROTOCOL, run_id=RUN.run_id)), 5)
    answer = await stream.receive(5)
    assert isinstance(answer, Message)
    return stream, answer


async def test_downloads_of_state_and_of_weights_share_a_snapshot() -> None:
    hub = MemoryHub()
    (ann,) = await start_donors(hub, ann=10)
    members, donor = MemberList(await start_client(hub, "ben"), RUN), Member(RUN.run_id, "ann", ("ann:1",), 10, 0, 0.0)
    states = []
    for layout in (WEIGHTS_LAYOUT, state_layout(ann.replica)):
        download = Download(RUN, layout)
        states.append(await download.run(members, donor, lambda *_: None))
    assert len(ann.server.snapshots) == 1
    assert [list(state.anchor) for state in states] == [[], list(ann.state.weights)]
    assert all((state.weights[name] == weight).all() for state in states for name, weight in ann.state.weights.items())


async def test_unused_snapshot_is_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    hub = MemoryHub()
    (ann,) = await start_donors(hub, ann=10)
    stream, _ = await request_state(hub, "ben")
    left_bytes = len(ann.server.snapshots[0].content)
    while left_bytes:
        message = await stream.receive(5)
        assert isinstance(message, Message)
        left_bytes -= len(message.piece.payload)
    await stream.close()
    async with asyncio.timeout(60):
        while ann.server.snapshots[0].readers:
            await asyncio.sleep(0.01)
    ann.server.drop_unused()
    assert ann.server.snapshots
    monkeypatch.setattr("peer.statesync.transfer.SNAPSHOT_S", 0.0)
    ann.server.drop_unused()
    assert not ann.server.snapshots


@pytest.mark.usefixtures("narrow_streams")
async def test_a_third_snapshot_is_taken_once_another_has_been_read() -> None:
    hub = MemoryHub()
    (ann,) = await start_donors(hub, ann=10)
    first, header = await request_state(hub, "ben")
    ann.state.round += LAG  # too far ahead for the first snapshot to be current
    _, newer = await request_state(hub, "cat")
    assert newer.state_header.round == header.state_header.round + LAG
    ann.state.round += LAG
    _, refused = await request_state(hub, "dan")
    assert refused.abort.reason == "busy"
    for _ in range(-(-len(ann.server.snapshots[0].content) // 256)):
        await first.receive(5)
    await first.close()
    async with asyncio.timeout(60):
        while ann.server.snapshots[0].readers:
            await asyncio.sleep(0.01)
    _, newest = await request_state(hub, "dan")
    assert newest.state_header.round == ann.state.round


@pytest.mark.usefixtures("narrow_streams")
async def test_a_joiner_with_many_streams_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.statesync.transfer.MAX_READERS", 2)
    hub = MemoryHub()
    await start_donors(hub, ann=10)
    answers = [(await request_state(hub, name))[1] for name in ("eve", "eve", "eve", "ben", "cat")]
    assert [answer.abort.reason for answer in answers] == ["", "", "", "", "busy"]


@pytest.mark.usefixtures("narrow_streams")
async def test_one_peer_never_causes_two_snapshots() -> None:
    hub = MemoryHub()
    (ann,) = await start_donors(hub, ann=10)
    answers = []
    for name in ("eve", "eve", "ben"):
        _, answer = await request_state(hub, name)
        answers.append(answer.state_header.round or answer.abort.reason)
        ann.state.round += LAG
    assert answers == [10, "busy", 10 + 2 * LAG]


async def test_a_disconnected_download_is_resumed_at_the_same_offset() -> None:
    hub, cut_at, sent_bytes = MemoryHub(), list[int](), list[int]()
    (ann,) = await start_donors(hub, ann=10)
    expected, total = ann.state.weights, sum(4 * weight.numel() for weight in ann.state.weights.values())

    async def count(donor: FakeDonor, message: Message) -> None:
        if message.HasField("state_header"):
            sent_bytes.clear()
        sent_bytes.append(len(message.piece.payload))

    def cut(donor: Member, done_bytes: int, size_bytes: int) -> None:
        assert size_bytes == total
        if not cut_at and done_bytes > total / 2:
            cut_at.append(done_bytes)
            ann.state.weights = weights_of(5)  # which the snapshot does not have
            for link in list(hub.links):
                link.cut("the connection was lost")

    ann.fault = count
    members = MemberList(await start_client(hub, "ben"), RUN)
    download = Download(RUN, WEIGHTS_LAYOUT)
    state = await download.run(members, Member(RUN.run_id, "ann", ("ann:1",), 10, 0, 0.0), cut)
    assert all(torch.equal(state.weights[name], weight) for name, weight in expected.items())
    assert ann.served == 2
    assert sum(sent_bytes) == total - cut_at[0]


async def test_long_download_outlasts_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.statesync.transfer.PAUSE_S", 0.0)
    monkeypatch.setattr("peer.statesync.transfer.RETRY_SHARE", 1e6)  # as if the download had taken long
    hub = MemoryHub()
    (ann,) = await start_donors(hub, ann=10)

    def disconnect() -> None:
        for link in list(hub.links):
            link.cut("the connection was lost")

    async def stay_offline(donor: FakeDonor, message: Message) -> None:
        if 1 < donor.served < 3 * MAX_TRIES:
            disconnect()

    def cut(donor: Member, done_bytes: int, size_bytes: int) -> None:
        if ann.served == 1:
            disconnect()

    ann.fault = stay_offline
    members, donor = MemberList(await start_client(hub, "ben"), RUN), Member(RUN.run_id, "ann", ("ann:1",), 10, 0, 0.0)
    state = await Download(RUN, WEIGHTS_LAYOUT).run(members, donor, cut)
    assert ann.served == 3 * MAX_TRIES
    assert all(torch.equal(state.weights[name], weight) for name, weight in ann.state.weights.items())
