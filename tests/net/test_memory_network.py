"""`peer.net.memory_network` features beyond the network contract: killed peers and partitions."""

import asyncio

import pytest

from peer.errors import Unreachable
from peer.net.base import Stream
from peer.net.memory_network import Connection, MemoryHub, MemoryNetwork
from peer.net.wire.peer_pb2 import Frame, Message
from peer.system import runtime
from tests.net.discovery import record_of
from tests.net.streams import HELLO, S, ask, echo


async def join(hub: MemoryHub, *names: str) -> list[MemoryNetwork]:
    networks = [MemoryNetwork(hub, name) for name in names]
    for network in networks:
        await network.start(echo)
    return networks


async def test_a_killed_peer_breaks_its_streams_and_leaves_its_record() -> None:
    hub = MemoryHub()
    a, b = await join(hub, "a", "b")
    record = record_of(b)
    await b.publish(record)
    stream = await a.dial("b:1", S)
    hub.kill("b")
    with pytest.raises(Unreachable, match="disconnected"):
        await stream.receive(S)
    with pytest.raises(Unreachable, match="cannot be reached"):
        await a.dial("b:1", S)
    with pytest.raises(Unreachable):
        await b.dial("a:1", S)
    assert await a.members("run") == [record]
    assert not await b.publish(record)


async def test_a_killed_peer_can_return() -> None:
    hub = MemoryHub()
    a, _ = await join(hub, "a", "b")
    hub.kill("b")
    await join(hub, "b")
    assert await ask(await a.dial("b:1", S)) == HELLO


async def test_a_partition_breaks_only_the_streams_across_it_until_it_heals() -> None:
    hub = MemoryHub()
    a, _, c = await join(hub, "a", "b", "c")
    inside, across = await a.dial("b:1", S), await a.dial("c:1", S)
    hub.partition(["a", "b"])
    with pytest.raises(Unreachable):
        await across.receive(S)
    with pytest.raises(Unreachable):
        await c.dial("b:1", S)
    assert await ask(inside) == HELLO
    hub.partition()
    assert await ask(await c.dial("b:1", S)) == HELLO


async def test_a_second_partition_reveals_nothing_across_the_first() -> None:
    hub = MemoryHub()
    a, b, _ = await join(hub, "a", "b", "c")
    hub.partition(["a"])
    await b.publish(record_of(b))
    hub.partition(["a"], ["c"])
    assert not await a.members("run")


@pytest.mark.virtual
async def test_streams_take_turns_packet_by_packet() -> None:
    async def receive(stream: Stream) -> None:
        message = await stream.receive(60)
        assert message is not None
        arrivals_s[len(message.frame.payload)] = runtime.monotonic() - began_s

    async def send(size_bytes: int) -> None:
        stream = await ann.dial("ben:1", 1)
        await stream.send(Message(frame=Frame(payload=bytes(size_bytes))), 60)

    arrivals_s: dict[int, float] = {}
    hub = MemoryHub(counts_headers=False, packet_bytes=10)
    ann, ben = MemoryNetwork(hub, "ann", Connection(up_bits_per_s=8000)), MemoryNetwork(hub, "ben")
    await asyncio.gather(ann.start(receive), ben.start(receive))
    began_s = runtime.monotonic()
    await asyncio.gather(send(3000), send(1000), send(1), asyncio.sleep(10))
    assert arrivals_s == pytest.approx({1: 0.0, 1000: 2.0, 3000: 4.0}, abs=0.05)
