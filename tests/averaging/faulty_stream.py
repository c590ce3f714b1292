"""Streams with fault injection, and networks whose connections can be reset or drop messages."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count

from peer.errors import Unreachable
from peer.net.base import Serve, Stream
from peer.net.grpc_transport import GrpcTransport
from peer.net.identity import Identity
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.wire.peer_pb2 import Message
from tests.averaging.tcp_proxy import TcpProxy
from tests.support.forwarding_stream import ForwardingStream

MessageFault = Callable[["FaultyStream", Message, bool], Awaitable[Message | None]]
"""Maps (stream, message, whether this side sends it) to the message to deliver, or None to drop it."""


async def no_fault(stream: FaultyStream, message: Message, sending: bool) -> Message | None:
    return message


def stuck(body: str, number: int = 0) -> MessageFault:
    """Block forever at the n-th message of the given kind."""
    numbers = count()

    async def wait(stream: FaultyStream, message: Message, sending: bool) -> Message:
        if message.WhichOneof("body") == body and next(numbers) == number:
            await asyncio.Event().wait()
        return message

    return wait


class FaultyStream(ForwardingStream):
    """The end of a stream that belongs to the peer `owner`.

    `sent` and `received` record the messages. `muted` drops outgoing messages and `deaf` drops incoming ones.
    """

    def __init__(self, stream: Stream, fault: MessageFault = no_fault, owner: str = "") -> None:
        super().__init__(stream)
        self.owner, self.muted, self.deaf = owner, False, False
        self.sent: list[Message] = []
        self.received: list[Message] = []
        self._fault = fault

    async def send(self, message: Message, timeout_s: float) -> None:
        passed = await self._fault(self, message, True)
        if passed is not None and not self.muted:
            await self._stream.send(passed, timeout_s)
            self.sent.append(passed)

    async def receive(self, timeout_s: float) -> Message | None:
        while not self.deaf:
            message = await self._stream.receive(timeout_s)
            if message is not None:
                self.received.append(message)
                message = await self._fault(self, message, False)
                if message is None:
                    continue
            if not self.deaf:
                return message
        await asyncio.sleep(timeout_s)
        raise Unreachable(f"the remote peer sent no data for {timeout_s:g} s")

    async def close(self) -> None:
        if not self.muted:
            await self._stream.close()


class FaultyNetwork(MemoryNetwork):
    """A peer's in-memory network. `fault` applies to all streams."""

    def __init__(self, hub: MemoryHub, peer_id: str, fault: MessageFault = no_fault) -> None:
        super().__init__(hub, peer_id)
        self.fault = fault
        self._streams: list[FaultyStream] = []

    async def start(self, serve: Serve) -> None:
        await super().start(lambda stream: serve(self._faulty(stream)))

    async def dial(self, address: str, timeout_s: float) -> Stream:
        return self._faulty(await super().dial(address, timeout_s))

    def cut(self) -> None:
        """Reset all open connections."""
        for link in [link for link in self._hub.links if self.peer_id in link.peers]:
            link.cut("the connection was reset")

    def silence(self, partner: FaultyNetwork) -> None:
        """Drop everything that this peer sends on open connections."""
        for stream in self._streams:
            stream.muted = True
        for stream in partner._streams:
            stream.deaf = True

    def vanish(self) -> None:
        """Break all connections and refuse new ones."""
        self._hub.kill(self.peer_id)

    def _faulty(self, stream: Stream) -> FaultyStream:
        self._streams.append(faulty := FaultyStream(stream, self.fault, self.peer_id))
        return faulty


class FaultyGrpcNetwork(FaultyNetwork):
    """A variant with gRPC streams through a TCP proxy in front of each peer; the hub only stores records."""

    def __init__(self, hub: MemoryHub, peer_id: str, fault: MessageFault = no_fault) -> None:
        super().__init__(hub, peer_id, fault)
        self.identity = Identity.generate()
        self._rpc, self._port = GrpcTransport(self.identity), 0

    async def start(self, serve: Serve) -> None:
        await super().start(serve)
        await self._rpc.start(lambda stream: serve(self._faulty(stream)))
        self.proxy = TcpProxy(self._rpc.port)
        self._port = await self.proxy.open()

    @property
    def addresses(self) -> tuple[str, ...]:
        return (self._rpc.address(port=self._port),)

    async def dial(self, address: str, timeout_s: float) -> Stream:
        return self._faulty(await self._rpc.dial(address, timeout_s))

    def _faulty(self, stream: Stream) -> FaultyStream:
        """Identify the caller by its name on the hub instead of its key."""
        faulty = super()._faulty(stream)
        for name, network in self._hub.up.items():
            if isinstance(network, FaultyGrpcNetwork) and network.identity.peer_id == faulty.peer_id:
                faulty.peer_id = name
        return faulty

    def cut(self) -> None:
        self.proxy.reset()

    def silence(self, partner: FaultyNetwork) -> None:
        assert isinstance(partner, FaultyGrpcNetwork)
        self.proxy.silence(clients=False)
        partner.proxy.silence(clients=True)

    def vanish(self) -> None:
        self.proxy.refuse()
        self.proxy.reset()
        for stream in self._streams:
            stream.muted = True

    async def close(self) -> None:
        await self.proxy.close()
        await self._rpc.close()
        await super().close()
