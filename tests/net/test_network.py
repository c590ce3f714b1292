"""`peer.net.network`: announced addresses, ports, and detection of duplicate identities."""

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from peer.errors import ConfigError
from peer.net.addresses import location_of
from peer.net.client import ClientOptions, connect
from peer.net.dht import read_known
from peer.net.identity import Identity
from peer.net.limits import RateLimits
from peer.net.network import Endpoint, InternetNetwork
from tests.net.discovery import local, record_of
from tests.net.streams import HELLO, S, end_at_once
from tests.support.messages import collect_messages
from tests.support.ports import choose_port

KEY = "12D3KooWFif5sUGT1UfvoSmQbZVf82WbfYunwJkBNGcxBN8AKLde"
StartNetwork = Callable[..., Awaitable[InternetNetwork]]


def make(home: Path, limits: RateLimits | None = None, **options: Any) -> InternetNetwork:
    return InternetNetwork(Identity.load(home), home, Endpoint(**options), limits)


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[StartNetwork]:
    async with AsyncExitStack() as stack:

        async def start(name: str, **options: Any) -> InternetNetwork:
            network = make(tmp_path / name, **options)
            stack.push_async_callback(network.close)
            await network.start(end_at_once)
            return network

        yield start


# ---------------------------------------------------------------- announced addresses


async def test_a_peer_announces_loopback_if_its_bootstrap_is_on_this_machine(start: StartNetwork) -> None:
    a = await start("a")
    b = await start("b", bootstraps=local(a))
    assert b.bootstraps[0].startswith("/ip4/127.0.0.1/tcp/")
    assert not b.is_isolated


async def test_the_announced_address_is_used(start: StartNetwork) -> None:
    messages = collect_messages()
    a = await start("a", announce="peer.invalid:7700")
    assert any("'peer.invalid' cannot be resolved" in each for each in messages)
    assert [location_of(address) for address in a.addresses] == ["peer.invalid:7700"]
    [multiaddr] = a.bootstraps
    assert multiaddr.startswith("/dns/peer.invalid/tcp/7700/p2p/12D3KooW")


async def test_announced_host_uses_the_local_port(start: StartNetwork) -> None:
    port = choose_port()
    messages = collect_messages()
    a = await start("a", announce="2001:db8::5", port=port)
    assert not any("--announce" in each for each in messages)
    assert [location_of(address) for address in a.addresses] == [f"[2001:db8::5]:{port}"]
    assert [text.split("/p2p/")[0] for text in a.bootstraps] == [f"/ip6/2001:db8::5/tcp/{port}"]


# ---------------------------------------------------------------- ports


async def test_a_restarted_peer_has_the_same_addresses(start: StartNetwork) -> None:
    a = await start("a")
    before = (a.addresses, a.bootstraps)
    await a.close()
    a = await start("a")
    assert (a.addresses, a.bootstraps) == before


async def test_restarted_peer_replaces_a_port_that_is_now_in_use(start: StartNetwork) -> None:
    a = await start("a")
    [address] = a.addresses
    await a.close()
    with socket.socket() as taken:
        taken.bind(("", int(address.rpartition(":")[2])))
        taken.listen()
        a = await start("a")
    assert a.addresses != (address,)


async def test_port_in_use_is_reported(tmp_path: Path) -> None:
    port = choose_port()
    with socket.socket() as taken:
        taken.bind(("", port))
        taken.listen()
        network = make(tmp_path, port=port)
        with pytest.raises(ConfigError, match=rf"port {port}\b.*--port"):
            await network.start(end_at_once)
    await network.close()


async def test_streams_are_rate_limited(start: StartNetwork) -> None:
    limits = RateLimits()
    a = await start("a", limits=limits)
    stream = await a.dial(a.addresses[0], S)
    await stream.send(HELLO, S)
    await stream.close()
    assert limits.sent_bytes == stream.sent_bytes == HELLO.ByteSize() + 10  # The timestamp takes ten bytes.


# ---------------------------------------------------------------- two daemons with one identity


async def test_copied_home_is_refused_while_the_original_is_in_use(start: StartNetwork, tmp_path: Path) -> None:
    bootstraps = (await start("bootstrap")).bootstraps[:1]
    first = await start("first", bootstraps=bootstraps)
    assert await first.publish(record_of(first))
    shutil.copytree(tmp_path / "first", tmp_path / "second")
    assert await first.publish(record_of(first))  # as it does every few seconds
    second = await start("second", bootstraps=bootstraps)
    with pytest.raises(
        ConfigError, match=rf"at {location_of(first.addresses[0])} uses this peer's identity\. .* rename "
    ):
        await second.members("run")
    assert [member.addresses for member in await first.members("run")] == [first.addresses]


@pytest.mark.realtime
async def test_one_of_two_copies_started_concurrently_is_refused(start: StartNetwork, tmp_path: Path) -> None:
    bootstraps = (await start("bootstrap")).bootstraps[:1]
    Identity.load(tmp_path / "one")
    shutil.copytree(tmp_path / "one", tmp_path / "other")
    one, other = await start("one", bootstraps=bootstraps), await start("other", bootstraps=bootstraps)
    assert await one.publish(record_of(one, life_s=60))
    assert await other.publish(record_of(other, life_s=61))
    with pytest.raises(ConfigError, match="uses this peer's identity"):
        await one.members("run")
    assert [member.addresses for member in await other.members("run")] == [other.addresses]


@pytest.mark.realtime
async def test_restarted_peer_is_not_mistaken_for_a_duplicate(start: StartNetwork) -> None:
    bootstraps = (await start("bootstrap")).bootstraps[:1]
    for _ in range(2):
        peer = await start("peer", bootstraps=bootstraps)
        await peer.members("run")
        assert await peer.publish(record_of(peer))
        assert [member.addresses for member in await peer.members("run")] == [peer.addresses]
        await peer.close()  # without a withdrawal, as after a crash


@pytest.mark.realtime
async def test_a_client_session_saves_the_known_nodes_for_the_next_peer(start: StartNetwork, tmp_path: Path) -> None:
    named = await start("named")
    other = await start("other", bootstraps=named.bootstraps[:1])
    assert await other.publish(replace(record_of(other), node=other.bootstraps[0]))
    known = tmp_path / "known"
    async with connect(ClientOptions(named.bootstraps[:1], known_peers_file=known)) as network:
        assert await network.members("run")
    keys = {str(address).rpartition("/")[2] for address in read_known(known)}
    assert other.bootstraps[0].rpartition("/")[2] in keys


@pytest.mark.realtime
async def test_a_relay_is_found_by_a_peer_that_has_just_joined(start: StartNetwork) -> None:
    relay = await start("relay", announce="203.0.113.7")
    peer = await start("peer", bootstraps=[relay.bootstraps[0].replace("203.0.113.7", "127.0.0.1")])
    async with asyncio.timeout(30):
        while not await peer._relays():
            await asyncio.sleep(0.1)


async def test_the_port_is_bound_to_the_listening_address_only(start: StartNetwork) -> None:
    port = choose_port()
    network = await start("a", listen="127.0.0.2", port=port)
    assert location_of(network.addresses[0]) == f"127.0.0.2:{port}"
    socket.create_connection(("127.0.0.2", port)).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))
    with pytest.raises(ConfigError):
        await start("b", listen="203.0.113.5")
