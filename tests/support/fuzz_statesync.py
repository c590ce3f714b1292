"""Fuzz targets for state sync: a donor or joiner sends corrupted messages, on a new network per input."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import torch
from hypothesis import strategies as st

from peer.core.member import Member
from peer.core.version import PROTOCOL
from peer.errors import ProtocolError
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream, Serve
from peer.run import Run
from peer.statesync.transfer import Download, StateServer
from peer.wire.peer_pb2 import Message, Piece, StateHeader, StateRequest, TensorEntry
from tests.support.fuzz_input import worded
from tests.support.manual_replica import ManualReplica
from tests.support.memory_network import MemoryHub, MemoryNetwork

TIMEOUT_S = 20.0
RUN = Run("test", rounds=100, inner_steps=4)
SHAPES: dict[str, tuple[int, ...]] = {"w": (4, 3), "bias": (5,)}
REQUEST = StateRequest(protocol=PROTOCOL, run_id=RUN.run_id)
PAYLOAD = torch.arange(17, dtype=torch.float32).numpy().tobytes()
HEADER = StateHeader(
    snapshot_id="s",
    round=7,
    init_hash="0" * 64,
    tensors=[TensorEntry(name=f"weights/{name}", shape=shape) for name, shape in SHAPES.items()],
)
PIECE = Piece(payload=PAYLOAD)
ANSWERS = st.tuples(worded(HEADER), st.just(PIECE)) | st.tuples(st.just(HEADER), worded(PIECE))
"""A donor's messages: a corrupted header and a valid chunk, or vice versa."""


@asynccontextmanager
async def _network_with_donor(serve: Serve) -> AsyncIterator[MemoryNetwork]:
    """Start a donor and yield the joiner's network; the donor's exceptions propagate."""
    hub, errors = MemoryHub(), list[Exception]()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["exception"]))
    donor, joiner = MemoryNetwork(hub, "ann"), MemoryNetwork(hub, "eve")
    await donor.start(serve)
    await joiner.start(serve)
    try:
        yield joiner
    finally:
        await joiner.close()
        await donor.close()
    for error in errors:
        raise error


async def download(header: StateHeader, piece: Piece) -> None:
    """Download the state from a donor that sends the given messages."""

    async def serve(stream: IncomingStream) -> None:
        await stream.receive(TIMEOUT_S)
        await stream.send(Message(state_header=header), TIMEOUT_S)
        await stream.send(Message(piece=piece), TIMEOUT_S)

    async with _network_with_donor(serve) as network:
        expected = {entry.name: tuple(entry.shape) for entry in HEADER.tensors}
        donor = Member(RUN.run_id, "ann", ("ann:1",), 7, 0, 0.0)
        download = Download(RUN, expected)
        state = await download._resume(MemberList(network, RUN), donor, lambda *_: None)  # without retries
    assert {name: tuple(weight.shape) for name, weight in state.weights.items()} == SHAPES


async def ask_donor(request: StateRequest) -> None:
    """Send a request to a real donor; raises `ProtocolError` if it refuses."""
    replica = ManualReplica(RUN, {name: torch.zeros(shape) for name, shape in SHAPES.items()}, 9)
    donor = StateServer(replica, MemberList(MemoryNetwork(MemoryHub(), "ann"), RUN))

    async def serve(stream: IncomingStream) -> None:
        message = await stream.receive(TIMEOUT_S)
        assert isinstance(message, Message)
        await donor.serve(stream, message.state_request)

    async with _network_with_donor(serve) as network:
        stream = await network.dial("ann:1", TIMEOUT_S)
        await stream.send(Message(state_request=request), TIMEOUT_S)
        answer = await stream.receive(TIMEOUT_S)
        await stream.close()
    assert isinstance(answer, Message)
    if answer.HasField("abort"):
        raise ProtocolError(answer.abort.reason, answer.abort.detail)
    assert answer.HasField("state_header")
    assert not any(snapshot.readers for snapshot in donor.snapshots)
