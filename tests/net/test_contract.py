"""The contract of `peer.net.base.Network`, tested on the in-memory network and on the real one over loopback."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio

from peer.errors import ProtocolError, Unreachable
from peer.net.base import IncomingStream, Network, Serve, Stream
from peer.net.identity import Identity
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.network import Endpoint, InternetNetwork
from peer.net.wire.peer_pb2 import Abort, Fragment, Inquiry, Message
from tests.net.discovery import local, record_of, wait_for_records
from tests.net.streams import HELLO, S, ask, echo

pytestmark = pytest.mark.asyncio(loop_scope="module")

Pair = tuple[Network, Network]
ORGANIZER = Identity(bytes(32))


class Swarm:
    """Started networks that know each other. `hub` is None for real networks.

    `serve` handles the streams accepted by any of them.
    """

    def __init__(self, folder: Path, hub: MemoryHub | None) -> None:
        self.networks: list[Network] = []
        self.serve: Serve = echo
        self._folder, self._hub = folder, hub

    async def join(self) -> Network:
        """Start one more network."""
        home = self._folder / str(len(self.networks))
        identity = Identity.load(home)
        network: Network
        if self._hub is not None:
            network = MemoryNetwork(self._hub, identity.peer_id)
        else:
            bootstraps = local(self.networks[0]) if self.networks else []
            network = InternetNetwork(identity, home, Endpoint(bootstraps))
        self.networks.append(network)
        await network.start(lambda stream: self.serve(stream))
        assert not network.is_isolated
        return network

    @asynccontextmanager
    async def dial(self, caller: Network, callee: Network, serve: Serve = echo) -> AsyncIterator[Stream]:
        """Open a stream served by a handler, and close it on exit."""
        self.serve = serve
        stream = await caller.dial(callee.addresses[0], S)
        try:
            yield stream
        finally:
            await stream.close()

    @asynccontextmanager
    async def connect(self, caller: Network, callee: Network) -> AsyncIterator[tuple[Stream, IncomingStream]]:
        """Open a stream and yield both of its ends."""
        accepted: asyncio.Queue[IncomingStream] = asyncio.Queue()
        ended = asyncio.Event()

        async def hold(stream: IncomingStream) -> None:
            await accepted.put(stream)
            await ended.wait()

        async with self.dial(caller, callee, hold) as outbound:
            try:
                yield outbound, await accepted.get()
            finally:
                ended.set()


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["memory", "internet"])
async def swarm(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Swarm]:
    swarm = Swarm(tmp_path_factory.mktemp("swarm"), MemoryHub() if request.param == "memory" else None)
    await swarm.join()
    await swarm.join()
    yield swarm
    for network in swarm.networks:
        await network.close()


@pytest.fixture
def pair(swarm: Swarm) -> Pair:
    """Two networks that stay up for all tests."""
    return swarm.networks[0], swarm.networks[1]


@pytest.fixture
def run_id() -> str:
    return uuid4().hex


def fragment(number: int, size_bytes: int = 1) -> Message:
    """Return a part of a file. Frames would be paced, which test_paced_stream.py covers."""
    return Message(fragment=Fragment(payload=number.to_bytes(4) * (size_bytes // 4 + 1)))


# ---------------------------------------------------------------- member records


async def test_a_published_record_is_found_by_all_peers(pair: Pair, run_id: str) -> None:
    a, b = pair
    first, second = record_of(a, run_id), record_of(b, run_id, round=7)
    assert await a.publish(first)
    assert await b.publish(second)
    await wait_for_records(pair, first, second, run_id=run_id)


async def test_a_newer_record_replaces_an_older_one(pair: Pair, run_id: str) -> None:
    a, b = pair
    older, newer = record_of(a, run_id, 300), record_of(a, run_id, 301, round=5)
    assert await a.publish(older)
    await wait_for_records([b], older, run_id=run_id)
    assert await a.publish(newer)
    await wait_for_records([b], newer, run_id=run_id)


async def test_a_withdrawn_record_is_gone_and_a_later_one_is_found(pair: Pair, run_id: str) -> None:
    a, b = pair
    record = record_of(a, run_id)
    await a.publish(record)
    await wait_for_records([b], record, run_id=run_id)
    await a.withdraw(record)
    await wait_for_records([b], run_id=run_id)
    later = replace(record, expires_s=record.expires_s + 1)
    assert await a.publish(later)
    await wait_for_records([b], later, run_id=run_id)


@pytest.mark.slow
async def test_a_record_expires(pair: Pair, run_id: str) -> None:
    a, b = pair
    brief, lasting = record_of(a, run_id, 2.0), record_of(b, run_id)
    assert await a.publish(brief)
    await b.publish(lasting)
    await wait_for_records([b], lasting, run_id=run_id)
    assert not await a.publish(brief)


@pytest.mark.slow
async def test_a_later_peer_finds_the_last_records_of_peers_that_have_gone(swarm: Swarm, run_id: str) -> None:
    crashing = await swarm.join()
    leaving = await swarm.join()
    for network in (crashing, leaving):
        await network.publish(record_of(network, run_id, 2.0, round=3))
    await leaving.withdraw(record_of(leaving, run_id, 2.0, round=9))
    await asyncio.gather(crashing.close(), leaving.close())
    later = await swarm.join()
    await wait_for_records([later], run_id=run_id)
    found = await later.last_records(run_id)
    assert {each.peer_id: each.round for each in found} == {crashing.peer_id: 3, leaving.peer_id: 9}
    assert await later.last_records(f"{run_id}-other") == []


async def test_records_of_another_run_are_not_returned(pair: Pair, run_id: str) -> None:
    a, b = pair
    other = record_of(a, f"{run_id}-other")
    await a.publish(other)
    await wait_for_records([b], other, run_id=f"{run_id}-other")
    assert await b.members(run_id) == []


async def test_a_peer_cannot_publish_or_withdraw_the_record_of_another(pair: Pair, run_id: str) -> None:
    a, b = pair
    record, forged = record_of(b, run_id), replace(record_of(b, run_id, 400), addresses=("203.0.113.66:1",))
    await b.publish(record)
    assert not await a.publish(forged)
    await a.withdraw(forged)
    await wait_for_records(pair, record, run_id=run_id)


# ---------------------------------------------------------------- streams


async def test_messages_flow_in_both_directions_and_are_counted(swarm: Swarm, pair: Pair) -> None:
    a, b = pair
    large = fragment(1, 1 << 20)
    async with swarm.connect(a, b) as (outbound, incoming):
        assert incoming.peer_id == a.peer_id
        await outbound.send(large, S)
        assert await incoming.receive(S) == large
        await incoming.send(large, S)
        await incoming.send(fragment(2), S)
        assert [await outbound.receive(S), await outbound.receive(S)] == [large, fragment(2)]
        assert outbound.sent_bytes == incoming.received_bytes
        assert incoming.sent_bytes == outbound.received_bytes
        timestamps_bytes = 64
        assert 0 <= outbound.sent_bytes - large.ByteSize() <= timestamps_bytes
        assert 0 <= incoming.sent_bytes - large.ByteSize() - fragment(2).ByteSize() <= 2 * timestamps_bytes


async def test_order_is_preserved_while_both_sides_send(swarm: Swarm, pair: Pair) -> None:
    async with swarm.dial(*pair) as stream:

        async def send() -> None:
            for number in range(300):
                await stream.send(fragment(number), S)

        sending = asyncio.create_task(send())
        assert [await stream.receive(S) for _ in range(300)] == [fragment(number) for number in range(300)]
        await sending


async def test_streams_are_independent(swarm: Swarm, pair: Pair) -> None:
    async def check(number: int) -> None:
        async with swarm.dial(*pair) as stream:
            assert await ask(stream, fragment(number, 10_000)) == fragment(number, 10_000)

    await asyncio.gather(*(check(number) for number in range(24)))


async def test_idle_receiver_applies_backpressure(swarm: Swarm, pair: Pair) -> None:
    async with swarm.connect(*pair) as (outbound, incoming):
        sent: list[Message] = []

        async def fill() -> None:
            for number in range(64):
                await outbound.send(fragment(number, 1 << 20), 0.5)
                sent.append(fragment(number, 1 << 20))

        with pytest.raises(Unreachable, match="accepted no data"):
            await fill()
        assert [await incoming.receive(S) for _ in sent] == sent


async def test_the_caller_can_close_before_its_messages_are_read(swarm: Swarm, pair: Pair) -> None:
    async with swarm.connect(*pair) as (outbound, incoming):
        for number in range(20):
            await outbound.send(fragment(number, 10_000), S)
        closing = asyncio.create_task(outbound.close())
        assert [await incoming.receive(S) for _ in range(20)] == [fragment(number, 10_000) for number in range(20)]
        assert await incoming.receive(S) is None
        assert await incoming.receive(S) is None
    await closing


@pytest.mark.parametrize("closes", [False, True])
async def test_the_callee_can_end_before_its_messages_are_read(swarm: Swarm, pair: Pair, closes: bool) -> None:
    async def serve(stream: Stream) -> None:
        for number in range(3):
            await stream.send(fragment(number), S)
        if closes:
            await stream.close()
            with pytest.raises(Unreachable, match="closed"):
                await stream.receive(S)

    async with swarm.dial(*pair, serve) as stream:
        assert [await stream.receive(S) for _ in range(4)] == [fragment(0), fragment(1), fragment(2), None]
        assert await stream.receive(S) is None


async def test_a_caller_that_is_still_sending_gets_the_callees_last_message(swarm: Swarm, pair: Pair) -> None:
    abort = Message(abort=Abort(reason="malformed", detail="frame 3"))
    aborted = asyncio.Event()

    async def refuse(stream: Stream) -> None:
        for _ in range(3):
            await stream.receive(S)
        await stream.send(abort, S)
        aborted.set()

    async with swarm.dial(*pair, refuse) as stream:
        with suppress(Unreachable):
            while not aborted.is_set():
                await stream.send(fragment(0, 100_000), S)
            for _ in range(10):
                await stream.send(fragment(0, 100_000), S)
        assert await stream.receive(S) == abort


@pytest.mark.parametrize("error", [Unreachable("it went"), ProtocolError("gap", "frame 2")])
async def test_a_callee_whose_handler_fails_is_unreachable(swarm: Swarm, pair: Pair, error: Exception) -> None:
    async def fail(stream: Stream) -> None:
        await stream.receive(S)
        raise error

    async with swarm.dial(*pair, fail) as stream:
        with pytest.raises(Unreachable):
            await ask(stream)


async def test_closed_network_is_unreachable(swarm: Swarm, pair: Pair) -> None:
    a, c = pair[0], await swarm.join()
    async with swarm.connect(a, c) as (outbound, _):
        waiting = asyncio.create_task(outbound.receive(S))
        await asyncio.sleep(0)
        await c.close()
        with pytest.raises(Unreachable) as caught:
            await waiting
        assert "sent no data" not in str(caught.value)
        with pytest.raises(Unreachable):
            await outbound.send(HELLO, S)
    with pytest.raises(Unreachable):
        await a.dial(c.addresses[0], S)


async def test_network_close_ends_its_streams_and_is_idempotent(swarm: Swarm, pair: Pair, run_id: str) -> None:
    b, c = pair[1], await swarm.join()
    async with swarm.connect(c, b) as (outbound, incoming):
        waiting = asyncio.create_task(incoming.receive(S))
        await asyncio.sleep(0)
        await asyncio.gather(c.close(), c.close())
        with pytest.raises(Unreachable, match="disconnected"):
            await waiting
        with pytest.raises(Unreachable):
            await incoming.send(HELLO, S)
        with pytest.raises(Unreachable):
            await outbound.receive(S)
    assert await c.members(run_id) == []
    assert not await c.publish(record_of(c, run_id))


async def test_a_timeout_leaves_the_stream_usable(swarm: Swarm, pair: Pair) -> None:
    async with swarm.connect(*pair) as (outbound, incoming):
        for stream in (outbound, incoming, outbound, incoming):
            with pytest.raises(Unreachable, match=r"sent no data for 0\.05 s"):
                await stream.receive(0.05)
        await outbound.send(fragment(1), S)
        await incoming.send(fragment(2), S)
        assert await incoming.receive(S) == fragment(1)
        assert await outbound.receive(S) == fragment(2)


async def test_a_cancelled_receive_loses_no_message(swarm: Swarm, pair: Pair) -> None:
    async with swarm.connect(*pair) as (outbound, incoming):
        for stream, other in ((outbound, incoming), (incoming, outbound)):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.01):
                    await stream.receive(S)
            await other.send(HELLO, S)
            assert await stream.receive(S) == HELLO


async def test_an_invalid_address_is_unreachable(pair: Pair) -> None:
    with pytest.raises(Unreachable):
        await pair[0].dial("unix:/tmp/socket", S)


async def test_closed_stream_refuses_use_and_close_is_idempotent(swarm: Swarm, pair: Pair) -> None:
    async with swarm.dial(*pair) as stream:
        await stream.send(HELLO, S)
        await asyncio.gather(stream.close(), stream.close())
        with pytest.raises(Unreachable, match="closed"):
            await stream.send(HELLO, S)
        with pytest.raises(Unreachable, match="closed"):
            await stream.receive(S)


async def test_oversized_message_is_refused_before_sending(swarm: Swarm, pair: Pair) -> None:
    async with swarm.dial(*pair) as stream:
        with pytest.raises(ValueError, match="exceeds the limit"):
            await stream.send(fragment(1, 4 << 20), S)
        assert await ask(stream) == HELLO


async def test_an_empty_message_arrives(swarm: Swarm, pair: Pair) -> None:
    async with swarm.dial(*pair) as stream:
        for message in (Message(), Message(inquiry=Inquiry())):
            assert await ask(stream, message) == message


@pytest.mark.slow
async def test_the_public_node_answers_until_it_is_closed_whoever_else_is_online(tmp_path: Path) -> None:
    swarm = Swarm(tmp_path, None)
    try:
        node, *others = [await swarm.join() for _ in range(3)]
        assert [await each.ping_public_node() for each in swarm.networks] == [True] * 3
        await node.close()
        assert [await each.ping_public_node() for each in others] == [False] * 2
    finally:
        for network in swarm.networks:
            await network.close()
