"""A join link whose address has gone stale is noticed, and one that merely rests is not."""

import asyncio
from pathlib import Path

import pytest

from peer.net.addresses import Multiaddr
from peer.net.base import StaleLink
from peer.net.link_monitor import SILENT_CHECKS, LinkMonitor
from tests.net.discovery import ME


def at(host: str, port: int = 7700) -> Multiaddr:
    return Multiaddr("dns" if host[0].isalpha() else "ip4", host, port, ME.dht_id)


async def listen() -> tuple[asyncio.Server, Multiaddr]:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1")
    return server, at("127.0.0.1", server.sockets[0].getsockname()[1])


async def wait_out(monitor: LinkMonitor, node: Multiaddr, offline: int, is_isolated: bool = False) -> StaleLink | None:
    for _ in range(SILENT_CHECKS - 1):
        assert await monitor.check_bootstraps([node], offline, is_isolated) is None
    return await monitor.check_bootstraps([node], offline, is_isolated)


@pytest.mark.parametrize(
    ("offline", "is_isolated", "concerns_members"),
    [(0, False, True), (1, True, True), (1, False, False)],
    ids=["moved", "cut off", "switched off"],
)
async def test_a_silent_address_is_reported_to_those_it_concerns_until_it_answers(
    tmp_path: Path, offline: int, is_isolated: bool, concerns_members: bool
) -> None:
    monitor = LinkMonitor(tmp_path)
    server, node = await listen()
    async with server:
        assert await wait_out(monitor, node, 0) is None
    stale = await wait_out(monitor, node, offline, is_isolated)
    assert stale is not None and str(node.port) in stale.detail
    assert stale.concerns_members == concerns_members
    server, other = await listen()
    async with server:
        assert await monitor.check_bootstraps([node, other], offline, is_isolated) is None


async def test_a_member_that_could_never_dial_the_address_does_not_call_it_moved(tmp_path: Path) -> None:
    server, node = await listen()
    server.close()
    stale = await wait_out(LinkMonitor(tmp_path), node, 0)
    assert stale is not None and not stale.concerns_members


@pytest.mark.parametrize(
    ("sessions", "moved"),
    [
        ([["203.0.113.5"], ["203.0.113.5"]], False),
        ([["203.0.113.5"], ["203.0.113.6"]], True),
        ([["203.0.113.5", "203.0.113.6", "203.0.113.6"]], True),
        ([["203.0.113.5"], ["203.0.113.6"], ["203.0.113.6"]], False),  # It has been reported.
        ([["192.168.1.5"], ["192.168.1.6"]], True),
        ([["192.168.1.5", "203.0.113.5"], ["192.168.1.5"]], False),  # Nobody has reported the public address yet.
        ([["192.168.1.5", "203.0.113.5"], ["192.168.1.5", "203.0.113.6"]], True),
        ([["192.168.1.5", "127.0.0.1", "192.168.1.5"]], False),  # The machine was offline.
    ],
)
async def test_a_node_notices_that_its_address_has_changed(
    tmp_path: Path, sessions: list[list[str]], moved: bool
) -> None:
    for hosts in sessions:
        monitor = LinkMonitor(tmp_path)
        results = [await monitor.check_detected_address([str(at(host))]) for host in hosts]
    assert (results[-1] is not None) == moved
