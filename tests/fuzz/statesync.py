"""Fuzz targets for state sync: a donor or joiner sends corrupted messages, on a new network per input."""

import asyncio
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import torch
from hypothesis import strategies as st

from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream, Serve
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import BlockHeader, BlockRequest, Fragment, Message, StateHeader, StateRequest, TensorEntry
from peer.replica.state import State
from peer.run.definition import Run
from peer.statesync.blocks import BlockLayout
from peer.statesync.download import Download
from peer.statesync.server import StateServer
from peer.statesync.state_file import StateFile
from peer.statesync.transfer import receive_answer
from tests.fuzz.input import worded
from tests.support.manual_replica import ManualReplica

TIMEOUT_S = 20.0
RUN = Run("test", rounds=100, inner_steps=4)
SHAPES: dict[str, tuple[int, ...]] = {"w": (4, 3), "bias": (5,)}
REQUEST = StateRequest(protocol=PROTOCOL, run_id=RUN.run_id)
REQUESTS = st.tuples(worded(REQUEST), st.just(BlockRequest())) | st.tuples(st.just(REQUEST), worded(BlockRequest()))
"""A joiner's messages, one of which is corrupted."""

WEIGHTS = {name: torch.ones(shape) for name, shape in SHAPES.items()}
LAYOUT = BlockLayout.of(State(WEIGHTS))
HEADER = StateHeader(
    round=7,
    init_hash="0" * 64,
    tensors=[TensorEntry(name=f"weights/{name}", shape=shape) for name, shape in SHAPES.items()],
)
BLOCK = BlockHeader(round=7)
FRAGMENT = Fragment(payload=LAYOUT.encode(LAYOUT.read(State(WEIGHTS, WEIGHTS), 0)))
ANSWERS = st.one_of(
    st.tuples(worded(HEADER), st.just(BLOCK), st.just(FRAGMENT)),
    st.tuples(st.just(HEADER), worded(BLOCK), st.just(FRAGMENT)),
    st.tuples(st.just(HEADER), st.just(BLOCK), worded(FRAGMENT)),
)
"""A donor's messages, one of which is corrupted."""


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


async def download(header: StateHeader, block: BlockHeader, fragment: Fragment) -> None:
    """Download the state from a donor that sends the given messages."""

    async def serve(stream: IncomingStream) -> None:
        await stream.receive(TIMEOUT_S)
        await stream.send(Message(state_header=header), TIMEOUT_S)
        if await stream.receive(TIMEOUT_S) is not None:
            await stream.send(Message(block_header=block), TIMEOUT_S)
            await stream.send(Message(fragment=fragment), TIMEOUT_S)

    async with _network_with_donor(serve) as network:
        with tempfile.TemporaryDirectory() as folder:
            donor = Member(RUN.run_id, "ann", ("ann:1",), 7, 0, 0.0).with_summary(StateSummary(7, init_hash="0" * 16))
            download = Download(network, RUN, StateFile(Path(folder, "state"), LAYOUT), lambda *_: None)
            await download._call(donor)  # without retries
            state = download.state(donor)
    assert {name: tuple(weight.shape) for name, weight in state.weights.items()} == SHAPES
    assert state.is_finite


async def ask_donor(request: StateRequest, block: BlockRequest) -> None:
    """Send a request to a real donor; raises `ProtocolError` if it refuses."""
    replica = ManualReplica(RUN, {name: torch.zeros(shape) for name, shape in SHAPES.items()}, 9)
    donor = StateServer(replica, MemberList(MemoryNetwork(MemoryHub(), "ann"), RUN), Path(tempfile.gettempdir()))

    async def serve(stream: IncomingStream) -> None:
        message = await stream.receive(TIMEOUT_S)
        assert isinstance(message, Message)
        await donor.serve(stream, message.state_request)

    async with _network_with_donor(serve) as network:
        stream = await network.dial("ann:1", TIMEOUT_S)
        await stream.send(Message(state_request=request), TIMEOUT_S)
        await stream.send(Message(block_request=block), TIMEOUT_S)
        answers = [await receive_answer(stream, TIMEOUT_S) for _ in range(3)]
        await stream.close()
    assert [answer and answer.WhichOneof("body") for answer in answers] == ["state_header", "block_header", "fragment"]
    assert not donor.readers
