"""`peer.net.relay` and `peer.net.nat_traversal` over gRPC on loopback: peers that connect through a third peer."""

import asyncio
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import grpc.aio
import pytest

from peer.errors import Unreachable
from peer.net import dialer, grpc_transport, nat_traversal, pipes, relay
from peer.net.addresses import Zone, location_of, split_relay
from peer.net.base import cancel_tasks
from peer.net.dialer import Dialer
from peer.net.grpc_transport import GrpcTransport, seen_address
from peer.net.identity import Identity
from peer.net.nat_traversal import HolePunch, NatTraversal
from peer.net.relay import RelayConnection, RelayServer
from peer.net.tickets import make_ticket
from peer.net.wire.peer_pb2 import DialBackRequest, Frame, Invitation, Message
from peer.net.wire.peer_pb2_grpc import RelayStub
from peer.run.access import AccessList
from tests.net.streams import HELLO, S, ask, echo

LARGE = Message(frame=Frame(payload=bytes(range(256)) * 4096))


@dataclass
class Node:
    """The transport, relay and NAT traversal of one peer."""

    transport: GrpcTransport
    relay: RelayServer
    traversal: NatTraversal

    @property
    def address(self) -> str:
        return self.transport.address()


@asynccontextmanager
async def node(bits_per_s: float = 1e10, secret: str = "") -> AsyncIterator[Node]:
    identity = Identity.generate()
    transport = GrpcTransport(identity)
    server = RelayServer(transport, bits_per_s, secret)
    found = Node(
        transport, server, NatTraversal(transport, server, Dialer(transport, make_ticket(secret, identity.peer_id)))
    )
    await transport.start(echo, relay=server)
    try:
        yield found
    finally:
        await found.traversal.close()
        await transport.close()


@asynccontextmanager
async def registered(peer: Node, at: Node) -> AsyncIterator[str]:
    """Register a peer with a relay, and yield its relayed address."""
    ready = asyncio.Future[None]()
    staying = asyncio.create_task(peer.traversal.register(at.address, ready))
    await asyncio.wait_for(ready, S)
    try:
        yield f"{peer.address.partition('@')[0]}@{location_of(at.address)}/{at.address.partition('@')[0]}"
    finally:
        staying.cancel()
        with suppress(asyncio.CancelledError):
            await staying


@pytest.fixture(autouse=True)
def short_punch(monkeypatch: pytest.MonkeyPatch) -> None:
    """On loopback all ports are open and hole punching would always succeed, so tests choose the route."""
    monkeypatch.setattr(nat_traversal, "PUNCH_TIMEOUT_S", 0.0)


async def test_relayed_stream_is_end_to_end() -> None:
    async with node() as hub, node() as ann, node() as ben, registered(ben, hub) as address:
        stream = await ann.traversal.dial(address, S)  # TLS has checked ben's key
        assert stream.is_relayed
        assert await ask(stream) == HELLO
        assert await ask(stream, LARGE) == LARGE
        assert hub.relay.connections == 1
        assert hub.relay.relayed_bytes > 2 * LARGE.ByteSize()
        await stream.abort()
        async with asyncio.timeout(S):
            while hub.relay.connections:
                await asyncio.sleep(0.01)


async def test_connection_reversal_bypasses_the_relay() -> None:
    async with node() as hub, node() as ann, node() as ben, registered(ben, hub) as address:
        ann.traversal.own_addresses = (ann.address,)
        stream = await ann.traversal.dial(address, S)
        assert not stream.is_relayed
        assert await ask(stream, LARGE) == LARGE
        assert hub.relay.relayed_bytes == 0
        await stream.close()


async def test_hole_punching_bypasses_the_relay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(nat_traversal, "PUNCH_TIMEOUT_S", S)
    async with node() as hub, node() as ann, node() as ben, registered(ben, hub) as address:
        stream = await ann.traversal.dial(address, S)
        assert not stream.is_relayed
        assert await ask(stream, LARGE) == LARGE
        assert hub.relay.relayed_bytes == 0
        await stream.close()


async def test_no_forwarding_socket_holds_small_writes_back(monkeypatch: pytest.MonkeyPatch) -> None:
    open_streams = pipes.open_streams
    options = []

    async def inspect(connected: socket.socket) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        streams = await open_streams(connected)
        options.append(connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY))
        return streams

    for module in (dialer, nat_traversal, pipes):
        monkeypatch.setattr(module, "open_streams", inspect)
    await test_hole_punching_bypasses_the_relay(monkeypatch)
    assert options and all(options)


@pytest.mark.parametrize("why", ["full", "paused"])
async def test_a_relay_that_forwards_nothing_still_introduces_peers(monkeypatch: pytest.MonkeyPatch, why: str) -> None:
    monkeypatch.setattr(relay, "MAX_CONNECTIONS", 0 if why == "full" else 16)
    async with node() as hub, node() as ann, node() as ben, node() as cat, registered(ben, hub) as address:
        hub.relay.is_paused = why == "paused"
        with pytest.raises(Unreachable, match=r"hole punching has failed.*(limit|paused)"):
            await cat.traversal.dial(address, S)
        monkeypatch.setattr(nat_traversal, "PUNCH_TIMEOUT_S", S)
        stream = await ann.traversal.dial(address, S)
        assert await ask(stream, LARGE) == LARGE
        assert hub.relay.relayed_bytes == 0
        await stream.close()


async def test_a_pause_ends_the_connections_that_are_being_relayed() -> None:
    async with node() as hub, node() as ann, node() as ben, registered(ben, hub) as address:
        stream = await ann.traversal.dial(address, S)
        assert await ask(stream) == HELLO
        hub.relay.is_paused = True
        with pytest.raises(Unreachable):
            await ask(stream, LARGE)
        assert hub.relay.relayed_bytes < LARGE.ByteSize()
        await stream.close()


@pytest.mark.slow
@pytest.mark.parametrize("route", ["punched", "reversed", "relayed"])
async def test_a_connection_is_reused(monkeypatch: pytest.MonkeyPatch, route: str) -> None:
    monkeypatch.setattr(nat_traversal, "PUNCH_TIMEOUT_S", S if route == "punched" else 0.0)
    async with node() as hub, node() as ann, node() as ben, registered(ben, hub) as address:
        ann.traversal.own_addresses = (ann.address,) if route == "reversed" else ()
        for _ in range(3):
            stream = await ann.traversal.dial(address, S)
            assert await ask(stream) == HELLO and stream.is_relayed == (route == "relayed")
            await stream.close()
            monkeypatch.setattr(hub.relay, "deliver", lambda *_: "unknown")  # Further invitations would fail.


async def test_connection_with_the_wrong_token_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nat_traversal, "PUNCH_TIMEOUT_S", 1.0)
    first, second = pipes.shared_socket("127.0.0.1"), pipes.shared_socket("127.0.0.1")
    ports = first.getsockname()[1], second.getsockname()[1]
    sides = (
        HolePunch(f"127.0.0.1:{ports[1]}", ports[0], bytes(16), True),
        HolePunch(f"127.0.0.1:{ports[0]}", ports[1], b"?" * 16, False),
    )
    first.close()
    second.close()
    assert await asyncio.gather(*(side.run() for side in sides)) == [None, None]


async def test_connection_arriving_during_hole_punch_cancellation_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    arrived, other = socket.socketpair()
    running = asyncio.create_task(HolePunch("127.0.0.1:9", 0, bytes(16), True).run())

    async def accept(_: socket.socket) -> tuple[socket.socket, None]:
        if running.cancelling():
            await asyncio.Event().wait()
        running.cancel()  # so this connection's task never starts
        return arrived, None

    monkeypatch.setattr(asyncio.get_running_loop(), "sock_accept", accept)
    with other, pytest.raises(asyncio.CancelledError):
        await running
    assert arrived.fileno() == -1


async def test_dial_back_reports_whether_the_callers_port_is_reachable() -> None:
    async with node() as observer, node() as ann, node() as other:
        found = await ann.traversal.dial_back(observer.address, ann.transport.port)
        assert (found.reachable, found.detail) == (True, "")
        assert found.seen.startswith("127.0.0.1:")
        found = await ann.traversal.dial_back(observer.address, other.transport.port)  # a different key answers there
        assert not found.reachable
        assert found.detail


async def test_a_caller_that_has_come_through_a_relay_gets_only_streams() -> None:
    async with node() as hub, node() as ben, node() as eve, registered(ben, hub) as address:
        stream = await eve.traversal.dial(address, S)
        assert await ask(stream) == HELLO
        # Ben would take her for a program on his machine, and dial its loopback ports for her.
        call = RelayStub(stream._channel).DialBack(DialBackRequest(port=1), timeout=S)
        assert await call.code() is grpc.StatusCode.UNIMPLEMENTED
        await stream.abort()


async def test_dial_back_does_not_say_whether_a_port_is_open() -> None:
    async with node() as observer, node() as eve, node() as other:
        port = other.transport.port
        while_open = await eve.traversal.dial_back(observer.address, port)
        await other.transport.close()
        assert (await eve.traversal.dial_back(observer.address, port)).detail == while_open.detail


async def test_cancelled_reachability_checks_still_count_toward_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "DIAL_BACK_TIMEOUT_S", S)
    async with node() as observer, node() as eve:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            silent.setblocking(False)
            port = silent.getsockname()[1]
            for _ in range(relay.MAX_DIAL_BACKS):
                asking = asyncio.create_task(eve.traversal.dial_back(observer.address, port))
                with (await asyncio.get_running_loop().sock_accept(silent))[0] as dialed:
                    await cancel_tasks([asking])
                    while await asyncio.get_running_loop().sock_recv(dialed, 4096):
                        pass
            with pytest.raises(Unreachable):
                await eve.traversal.dial_back(observer.address, eve.transport.port)


async def test_relay_refuses_invalid_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    async with node() as hub, node() as ann, node() as ben, registered(ben, hub) as address:
        assert split_relay(address)[1] == hub.address
        connection = await ann.traversal._open(hub.address)
        ben_id = next(iter(hub.relay._registered))

        async def invite(**fields: str) -> str:
            answer = await connection.stub.Invite(Invitation(token=bytes(16), **fields), timeout=S)
            return str(answer.reason)

        assert await invite(peer_id="nobody") == "unknown"
        assert await invite(peer_id=ben_id, address="a" * 64 + "@198.51.100.1:80") == "address"
        assert await invite(peer_id=ben_id, address=hub.address) == "address"  # not the caller's own
        await connection.close()
        monkeypatch.setattr(relay, "MAX_CONNECTIONS", 0)
        with pytest.raises(Unreachable):
            await ann.traversal.dial(address, S)


@pytest.mark.parametrize(
    "seen", ["", "nobody", "198.51.100.1:x", "192.168.0.1:22", "[::1]:22", "localhost:22", "0.0.0.0:22", "[::]:22"]
)
async def test_public_relay_cannot_redirect_a_peer_to_its_private_network(seen: str) -> None:
    async with grpc.aio.insecure_channel("203.0.113.5:1") as channel:
        connection = RelayConnection(channel, "203.0.113.5", Zone.PUBLIC, 0)
        connection.check("198.51.100.1:22")
        with pytest.raises(Unreachable):
            connection.check(seen)


async def test_lan_relay_cannot_redirect_a_peer_to_its_local_services() -> None:
    async with grpc.aio.insecure_channel("192.168.0.1:1") as channel:
        connection = RelayConnection(channel, "192.168.0.1", Zone.PRIVATE, 0)
        connection.check("192.168.0.7:22")
        for seen in ("127.0.0.1:22", "0.0.0.0:22", "localhost:22"):
            with pytest.raises(Unreachable):
                connection.check(seen)


async def test_an_invitation_to_a_forbidden_address_does_not_end_the_registration() -> None:
    async with node() as hub, node() as ann, node() as ben, registered(ben, hub) as address:
        (invitations,) = hub.relay._registered.values()
        invitations.put_nowait(Invitation(token=bytes(16), address="a" * 64 + "@localhost:22"))
        stream = await ann.traversal.dial(address, S)
        assert await ask(stream) == HELLO
        await stream.abort()


async def test_a_full_relay_lets_a_peer_replace_its_own_registration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "MAX_REGISTERED", 1)
    async with node() as hub, node() as ann, node() as ben, registered(ben, hub), registered(ben, hub):
        async with asyncio.timeout(S):
            await ann.traversal.register(hub.address, ready := asyncio.Future[None]())
        assert not ready.done()


async def test_one_peer_cannot_exhaust_the_calls_of_a_relay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "MAX_CALLS_PER_PEER", 3)
    async with node() as hub, node() as ann, node() as ben:
        connections = [await ann.traversal._open(hub.address) for _ in range(4)]
        silent = [connection.stub.Connect() for connection in connections[:3]]
        async with asyncio.timeout(S):
            while hub.relay._calls.total() < 3:
                await asyncio.sleep(0.01)
            assert await connections[3].stub.Connect().code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            assert (await ben.traversal.dial_back(hub.address, ben.transport.port)).reachable
            for call in silent:
                call.cancel()
            while hub.relay._calls:
                await asyncio.sleep(0.01)
        assert (await ann.traversal.dial_back(hub.address, ann.transport.port)).reachable
        for connection in connections:
            await connection.close()


async def test_traffic_follows_a_peer_to_another_relay() -> None:
    async with node() as first, node() as second, node() as ann, node() as ben:
        for hub in (first, second):
            async with registered(ben, hub) as address:
                stream = await ann.traversal.dial(address, S)
                assert await ask(stream, LARGE) == LARGE
                await stream.close()
            assert hub.relay.relayed_bytes > 2 * LARGE.ByteSize()


async def test_disabled_relay_refuses_registration_but_dials_back() -> None:
    async with node(bits_per_s=0) as closed, node() as ben:
        async with asyncio.timeout(S):
            await ben.traversal.register(closed.address, ready := asyncio.Future[None]())
        assert not ready.done()
        assert (await ben.traversal.dial_back(closed.address, ben.transport.port)).reachable


@pytest.mark.parametrize(
    ("peer", "seen"),
    [
        ("ipv4:203.0.113.5:5000", "203.0.113.5:5000"),
        ("ipv6:%5B::ffff:203.0.113.5%5D:5000", "203.0.113.5:5000"),
        ("ipv6:[2001:db8::5]:5000", "[2001:db8::5]:5000"),
    ],
)
def test_observed_address_is_parsed_from_the_grpc_peer(peer: str, seen: str) -> None:
    assert seen_address(peer) == seen


async def test_the_relay_of_a_run_serves_only_those_who_have_its_link() -> None:
    secret = "11" * 16
    async with node(secret=secret) as hub, node(secret=secret) as ann, node(secret=secret) as ben, node() as eve:
        confirmed = asyncio.Future[None]()
        await asyncio.wait_for(eve.traversal.register(hub.address, confirmed), S)
        assert not confirmed.done()
        with pytest.raises(Unreachable):
            await eve.traversal.dial_back(hub.address, eve.transport.port)
        connection = await eve.traversal._open(hub.address)
        with pytest.raises(Unreachable):
            await asyncio.wait_for(connection.connect(bytes(relay.TOKEN_BYTES)), relay.CONNECT_TIMEOUT_S / 2)
        await connection.close()
        async with registered(ann, hub) as address:
            with pytest.raises(Unreachable):
                await eve.traversal.dial(address, S)
            stream = await ben.traversal.dial(address, S)
            await stream.send(HELLO, S)
            assert await stream.receive(S) is not None
            await stream.close()


@pytest.mark.slow
async def test_a_relay_cuts_off_and_refuses_a_peer_that_is_excluded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nat_traversal, "PUNCH_TIMEOUT_S", 0.0)
    async with node() as hub, node() as ann, node() as eve, registered(ann, hub) as address:
        stream = await eve.traversal.dial(address, S)
        assert await ask(stream) == HELLO
        hub.relay.check_access = AccessList(is_invitation_only=True).check
        with pytest.raises(Unreachable):
            await ask(stream)
        await stream.close()
        with pytest.raises(Unreachable, match="personal link"):
            await eve.traversal.dial(address, S)


async def test_a_connection_that_takes_too_long_serves_the_next_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nat_traversal, "PUNCH_TIMEOUT_S", S)
    async with node() as hub, node() as ann, node() as ben, registered(ben, hub) as address:
        with pytest.raises(Unreachable, match="no route"):
            await ann.traversal.dial(address, 0.001)
        async with asyncio.timeout(S):
            while not ann.transport._pool._idle:
                await asyncio.sleep(0.01)
        await hub.transport.close()
        assert await ask(await ann.traversal.dial(address, S)) == HELLO


async def test_callers_share_one_invitation_and_take_a_connection_that_becomes_idle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    invited = asyncio.Queue[str]()

    def lose(peer_id: str, _: Invitation) -> str:
        invited.put_nowait(peer_id)
        return ""

    async with node() as hub, node() as ann, node() as ben, registered(ben, hub) as address:

        async def call() -> None:
            stream = await ann.traversal.dial(address, S)
            assert await ask(stream) == HELLO
            await stream.close()

        first = await ann.traversal.dial(address, S)
        monkeypatch.setattr(hub.relay, "deliver", lose)
        calls = asyncio.gather(call(), call(), call())
        await invited.get()
        await first.close()
        await calls
        assert invited.empty()


def test_grpc_knows_every_option() -> None:
    """It ignores a misspelled one. With its default limit on pings, a relay drops idle registrations."""
    library = Path(str(sys.modules["grpc._cython.cygrpc"].__file__)).read_bytes()
    options = dict([*grpc_transport._SERVER_OPTIONS, *grpc_transport._CHANNEL_OPTIONS, *grpc_transport._SMALL_WINDOW])
    assert [name for name in options if name.encode() not in library] == []
