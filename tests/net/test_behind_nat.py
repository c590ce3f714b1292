"""Discovery with one public node and many that cannot be dialed, with real DHT nodes on loopback."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from peer.errors import Unreachable
from peer.net.addresses import LOOPBACK, Zone, parse_peer, with_key
from peer.net.base import describe_overload
from peer.net.client import ClientOptions, connect
from peer.net.dialer import AuthenticatedChannel
from peer.net.grpc_transport import GrpcTransport
from peer.net.identity import Identity
from peer.net.limits import RateLimits
from peer.net.network import RELAYS, Endpoint, InternetNetwork
from peer.net.obstacles import DialError, Obstacle
from tests.net.discovery import record_of, wait_until
from tests.net.streams import HELLO, S, ask, echo

CLOSED = f"{LOOPBACK}:1"
"""The address of a peer behind a router. Nothing listens there."""

StartNetwork = Callable[..., Awaitable[InternetNetwork]]


@pytest.fixture
async def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[StartNetwork]:
    """Return a function that starts a node. The first one is public, and is the bootstrap node of the others."""
    monkeypatch.setattr("peer.net.network.is_routable", lambda host: True)
    monkeypatch.setattr("peer.net.reachability.local_hosts", lambda: {4: LOOPBACK})
    nodes: list[InternetNetwork] = []
    async with AsyncExitStack() as stack:

        async def start(limits: RateLimits | None = None, **options: Any) -> InternetNetwork:
            home = tmp_path / str(len(nodes))
            endpoint = Endpoint(
                nodes[0].bootstraps[:1] if nodes else (), listen=LOOPBACK, port_mapping=False, **options
            )
            nodes.append(node := InternetNetwork(Identity.load(home), home, endpoint, limits))
            stack.push_async_callback(node.close)
            await node.start(echo)
            await wait_until(lambda: knows_relay(nodes[0]))
            return node

        yield start


async def knows_relay(node: InternetNetwork) -> bool:
    return bool(await node._dht.members(RELAYS))


def neighbors(node: InternetNetwork) -> set[str]:
    assert node._dht._node is not None
    return set(node._dht._node.neighbors)


def key(node: InternetNetwork) -> str:
    return node.bootstraps[0].rpartition("/")[2]


@pytest.mark.parametrize("count", [6, pytest.param(45, marks=pytest.mark.realtime)])
async def test_every_peer_is_found_at_the_first_try_also_after_others_have_vanished(
    start: StartNetwork, count: int
) -> None:
    public = await start()
    peers = [await start(announce=CLOSED) for _ in range(count)]
    assert [each.reachability for each in peers if each.reachability.route != "relayed"] == []
    for each in peers:
        assert await each.publish(replace(record_of(each), swarm_size=count))
    for each in peers:
        assert {found.peer_id for found in await each.members("run", everyone=True)} == {p.peer_id for p in peers}
    assert not neighbors(public)
    await asyncio.gather(*(each._dht.close() for each in peers[::2]))  # without a tombstone
    newcomer = await start(announce=CLOSED)
    assert len(await newcomer.members("run", everyone=True)) == count
    assert neighbors(newcomer) == {key(public)}  # So no lookup can wait for a peer that has vanished.


async def test_a_reachable_peer_stores_records_unless_it_is_paused_or_only_a_client(start: StartNetwork) -> None:
    public, ann = await start(), await start()
    assert ann.reachability.route == "direct"
    async with connect(ClientOptions(public.bootstraps[:1], listen=LOOPBACK)) as client:
        await client.members("run")
        await wait_until(lambda: neighbors(public) == {key(ann)})
    ann.set_paused(True)
    await wait_until(lambda: not neighbors(public))
    ann.set_paused(False)
    await wait_until(lambda: neighbors(public) == {key(ann)})


@pytest.mark.slow
async def test_a_peer_that_has_dropped_the_only_server_reconnects(start: StartNetwork) -> None:
    public, ann = await start(), await start(announce=CLOSED)
    node = ann._dht._node
    assert node is not None
    await asyncio.sleep(0.1)
    del node._dht.protocol.routing_table[public._dht._node._dht.node_id]  # type: ignore[union-attr]
    assert ann.is_isolated
    await wait_until(lambda: not ann.is_isolated)
    assert await ann.publish(record_of(ann)) and not neighbors(public)


@pytest.mark.slow
async def test_relayed_and_dht_traffic_count_toward_the_quota(
    start: StartNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.net.nat_traversal.PUNCH_TIMEOUT_S", 0.0)
    public, ann, ben = await start(), await start(announce=CLOSED), await start(announce=CLOSED)
    before_bytes = public.transferred_bytes
    stream = await ann.dial(ben.addresses[0], S)
    message = type(HELLO)(ticket=bytes(500_000))
    assert stream.is_relayed and await ask(stream, message) == message
    await stream.close()
    assert public.transferred_bytes - before_bytes == pytest.approx(4 * 500_000, rel=0.1)  # in and out, both ways

    before_bytes = ann.transferred_bytes
    for _ in range(20):
        await ann.publish(record_of(ann))
    assert ann.transferred_bytes - before_bytes > 20 * len((await ann.members("run"))[0].signed)


@pytest.mark.slow
async def test_peers_move_to_the_relay_of_their_bootstrap_node_when_it_is_back(start: StartNetwork) -> None:
    public = await start()
    for _ in range(2):
        await start()

    async def knows_all() -> bool:
        return len(await public._relays()) == 2

    await wait_until(knows_all)
    public._relay.is_open = False
    ann = await start(announce=CLOSED)
    public_key = public.addresses[0].partition("@")[0]
    assert [each.endswith(public_key) for each in ann.addresses] == [False, False]
    public._relay.is_open = True
    ann._monitor._relay_lost.set()  # Measure again.
    await wait_until(lambda: [each.endswith(public_key) for each in ann.addresses] == [True, False])


@pytest.mark.slow
async def test_peers_learn_that_the_relay_of_their_bootstrap_node_is_overloaded(
    start: StartNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.net.nat_traversal.PUNCH_TIMEOUT_S", 0.0)
    monkeypatch.setattr("peer.net.limits.LOAD_MEMORY_S", 1.0)
    await start(RateLimits(2e6, relay_share=1.0))
    ann, ben = await start(announce=CLOSED), await start(announce=CLOSED)
    assert not describe_overload(ann)
    stream = await ann.dial(ben.addresses[0], S)
    while "2 Mbit/s" not in describe_overload(ann):
        await ask(stream, type(HELLO)(ticket=bytes(100_000)))
        await ann._relays()
    await stream.close()


# ---------------------------------------------------------------- gateways


def at_closed_port(node: InternetNetwork) -> str:
    return with_key(node._identity.public_key, CLOSED)


async def test_a_peer_that_cannot_be_dialed_is_reached_through_the_public_node(start: StartNetwork) -> None:
    public, ann, ben = await start(), await start(), await start()
    for address, is_relayed in ((ben.addresses[0], False), (at_closed_port(ben), True), (at_closed_port(ben), True)):
        stream = await ann.dial(address, S)
        assert await ask(stream) == HELLO and stream.is_relayed == is_relayed
        await stream.close()
    assert public.relayed_bytes and public._relay.connections == 1
    await ben.close()
    with pytest.raises(Unreachable, match="on that peer's side"):
        await ann.dial(ben.addresses[0], S)


async def test_a_gateway_leads_only_to_a_server_that_proves_its_key(start: StartNetwork) -> None:
    public, eve = await start(), await start()
    victim = GrpcTransport(Identity.generate())
    await victim.start(echo)
    try:
        # Eve claims the victim's address for a node of her own, or points that node's host name there afterwards.
        own_key = Identity.generate().public_key
        claimed = with_key(own_key, f"{LOOPBACK}:{victim.port}")
        public._dht_transport._claimed[own_key] = [claimed]
        for target in (own_key, victim.public_key, f"{LOOPBACK}:{victim.port}".encode(), b""):
            with pytest.raises(Unreachable, match="asked to forward"):
                await eve._dht_transport.dialer._request_forward(public.addresses[0], target, is_last_hop=False)
        public._dht_transport.add_address(claimed)
        connection = AuthenticatedChannel(None, claimed, Zone.MACHINE)
        with pytest.raises(Unreachable):
            await public._dht_transport.dialer.open_pipe(connection, [], Zone.MACHINE, is_last_hop=False)
        assert not public.relayed_bytes
    finally:
        await victim.close()


@pytest.mark.slow
async def test_a_gateway_serves_no_stranger_and_nobody_while_it_is_paused(start: StartNetwork) -> None:
    public, ann, ben = [await start(secret="11" * 16) for _ in range(3)]
    with pytest.raises(Unreachable, match="only the members"):
        await (await start()).dial(at_closed_port(ben), S)
    public.set_paused(True)
    with pytest.raises(Unreachable, match="paused"):
        await ann.dial(at_closed_port(ben), S)


@pytest.mark.slow
async def test_a_peer_with_one_outbound_port_uses_records_that_the_public_node_does_not_store(
    start: StartNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    public, *others = servers = [await start() for _ in range(9)]
    transports = [each._transport for each in servers]
    connect = GrpcTransport.connect

    async def firewall(self: GrpcTransport, address: str, timeout_s: float, **options: Any) -> Any:
        if self not in transports and parse_peer(address)[2] in {each.port for each in transports[1:]}:
            await asyncio.sleep(timeout_s)
            raise DialError(address, Obstacle.SILENCE)
        return await connect(self, address, timeout_s, **options)

    monkeypatch.setattr(GrpcTransport, "connect", firewall)
    site = await start(announce=CLOSED)
    assert public._dht._node is not None
    public._dht._node._dht.protocol.storage.store_subkey = lambda *_: False
    for each in (site, others[0]):
        assert await each.publish(record_of(each))
    for each in (site, others[1]):
        assert {found.peer_id for found in await each.members("run")} == {site.peer_id, others[0].peer_id}
