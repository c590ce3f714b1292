"""`peer.net.upnp` against the real miniupnpd. The oracle is a TCP connection from a public host."""

import asyncio
import socket
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from peer.net.upnp import PortMapping
from tests.support.messages import collect_messages
from tests.wan.miniupnpd import ALLOWED_PORTS, Backend, Miniupnpd
from tests.wan.nat_topology import HOST_ADDRESS, NatTopology, missing_requirement

pytestmark = pytest.mark.realtime

PORT = 7700


class Household:
    """A host behind a router, and a stranger on the internet."""

    def __init__(self, internet: NatTopology) -> None:
        self.host = internet.host(behind="symmetric")
        self._stranger = internet.host()

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        with self.host.entered():
            return asyncio.run(work)

    def listen(self, port: int) -> socket.socket:
        with self.host.entered():
            return socket.create_server(("", port))

    def is_open(self) -> bool:
        with self.listen(PORT), self._stranger.entered(), suppress(OSError):
            socket.create_connection((self.host.address, PORT), timeout=0.5).close()
            return True
        return False


@pytest.fixture
def household() -> Iterator[Household]:
    if missing := missing_requirement():
        pytest.skip(missing)
    with NatTopology() as internet:
        yield Household(internet)


@pytest.mark.parametrize(
    ("backend", "is_permanent_only"), [("nftables", False), ("iptables", False), ("iptables", True)]
)
def test_a_stranger_connects_until_the_mapping_is_removed(
    household: Household, tmp_path: Path, backend: Backend, is_permanent_only: bool
) -> None:
    router = Miniupnpd(household.host, tmp_path, backend, is_permanent_only)
    mapping = PortMapping(PORT)
    for _ in range(2):
        assert household.run(mapping.renew(HOST_ADDRESS)), mapping.error
        assert household.is_open()
    household.run(mapping.remove())
    assert not household.is_open() and not router.ports()


def test_the_router_is_found_although_a_search_is_lost(household: Household, tmp_path: Path) -> None:
    Miniupnpd(household.host, tmp_path, "iptables")
    assert household.host.router is not None
    every_second_search = "chain input { type filter hook input priority -9; udp dport 1900 numgen inc mod 2 0 drop; }"
    household.host.router.run("nft -f -", stdin=f"table ip lossy {{\n{every_second_search}\n}}\n")
    mapping = PortMapping(PORT)
    assert household.run(mapping.renew(HOST_ADDRESS)), mapping.error


def test_the_permanent_mappings_of_killed_peers_are_removed(household: Household, tmp_path: Path) -> None:
    router = Miniupnpd(household.host, tmp_path, "iptables", is_permanent_only=True)
    running, killed = PORT + 1, PORT + 2
    with household.listen(running), household.listen(PORT):
        with household.listen(killed):
            assert all(household.run(PortMapping(port).renew(HOST_ADDRESS)) for port in (killed, running, PORT))
        restarted = PortMapping(PORT)
        assert household.run(restarted.renew(HOST_ADDRESS, create=False))
        assert router.ports() == {running, PORT}
        household.run(restarted.remove())
        assert not household.run(PortMapping(PORT).renew(HOST_ADDRESS, create=False))
        assert router.ports() == {running}


def test_each_failure_is_named(household: Household, tmp_path: Path) -> None:
    messages = collect_messages()
    mapping, forbidden = PortMapping(PORT), PortMapping(ALLOWED_PORTS[0] - 1)
    assert not household.run(mapping.renew(HOST_ADDRESS)) and "no router" in mapping.error
    router = Miniupnpd(household.host, tmp_path, "iptables")
    assert household.run(mapping.renew(HOST_ADDRESS)) and not mapping.error
    assert not household.run(forbidden.renew(HOST_ADDRESS)) and not forbidden.is_requested
    assert "error 606" in forbidden.error or "error 718" in forbidden.error
    router.process.kill()
    router.process.wait()
    household.run(mapping.remove())
    assert [each for each in messages if f"port {PORT}" in each]
