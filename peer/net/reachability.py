"""Reachability checks, in which this peer asks a few other peers to connect to it to learn how it can be reached.

For each IP version, the first working route is used:

- "direct": Other peers connect to this peer's external address on either the listening port or the announced port.
- "mapped": Other peers connect to a port that the router forwards to this peer through a UPnP port mapping.
- "relayed": This peer registers with a few relays, which forward invitations to it (`peer.net.nat_traversal`).
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from peer.errors import Unreachable, printable
from peer.net.addresses import ip_version, is_loopback, is_routable, location_of, parse_address, parse_peer
from peer.net.base import Reachability, cancel_tasks, find_responsive, wait_for_event
from peer.net.grpc_transport import GrpcTransport
from peer.net.interfaces import local_hosts
from peer.net.nat_traversal import NatTraversal
from peer.system import runtime
from peer.system.tasks import start_service
lazy from peer.net.upnp import PortMapping

CHECK_S, RETRY_S = 600.0, 10.0
"""Seconds between reachability checks: `CHECK_S` if a route is known, `RETRY_S` otherwise."""

TICK_S = 2.0
REGISTER_TIMEOUT_S = 10.0
CANDIDATES = 8
OBSERVERS = 3
"""Number of peers that are asked to dial this peer. The check ends after two successful attempts."""

RELAYS = 2
"""Number of simultaneous relay registrations."""

_ORDER = ("direct", "mapped", "relayed", "unknown", "none")


class Observation(NamedTuple):
    """The result of asking other peers to dial this one.

    Attributes:
        host: This peer's external host, or an empty string if nobody has answered.
        refused: Why this peer cannot be dialed there, or an empty string if it can.
    """

    host: str
    refused: str = ""


def describe_loopback(listen: str | None) -> str:
    """Return why other machines cannot connect if that is due to --listen, or else an empty string."""
    if listen is None or not is_loopback(listen):
        return ""
    return f"--listen {listen} admits only this machine; to admit others, restart with --forget listen instead"


class ReachabilityMonitor:
    """Measures reachability periodically, and whenever a local address changes or a relay is lost.

    Args:
        transport: This peer's server.
        traversal: The NAT traversal client, which is used to connect to relays.
        find_relays: Function that returns the "KEY@host:port" addresses of peers that offer reachability checks and
            relaying, in order of preference.
        announce: Host and optional port that the user has chosen to advertise.
        port_mapping: Whether to request a port mapping from the router.
        listen: The IP address to which the server is bound, or None for all interfaces.

    Attributes:
        reachability: The result of the latest reachability check.
        addresses: Verified addresses of this peer, in order of preference.
        seen_host: The host from which another peer has last seen this one connect, whatever it announces.
        may_register: Whether to register with relays.
        has_observers: Whether the latest check has found any peer to ask. There are none on a private network.
    """

    def __init__(
        self,
        transport: GrpcTransport,
        traversal: NatTraversal,
        find_relays: Callable[[], Awaitable[Sequence[str]]],
        announce: tuple[str, int | None] | None,
        port_mapping: bool = True,
        listen: str | None = None,
    ) -> None:
        self.reachability = Reachability("unknown", "no peer is available for the check yet")
        self.addresses: tuple[str, ...] = ()
        self.seen_host = ""
        self.has_observers = True
        self.may_register = True
        self._transport = transport
        self._traversal = traversal
        self._find_relays = find_relays
        self._announce = announce
        self._listen_problem = describe_loopback(listen)
        self._port_mapping = port_mapping and not self._listen_problem
        self._random = random.Random()
        self._mapping: PortMapping | None = None
        self._mapped = False
        self._registered: dict[str, asyncio.Task[None]] = {}
        self._relay_lost = asyncio.Event()
        self.measured = asyncio.Event()

    async def run(self, on_measured: Callable[[], Awaitable[None]]) -> None:
        """Measure reachability periodically until cancelled, and await `on_measured` after each measurement."""
        while True:
            self._relay_lost.clear()
            hosts = await asyncio.to_thread(local_hosts)
            found = await self._measure(hosts)
            asks_router = self._needs_router(found, hosts.get(4))
            self.reachability = replace(found, is_final=not asks_router or found.route in ("direct", "mapped"))
            await on_measured()
            self.measured.set()
            if asks_router:
                if await self._map_port(hosts[4], create=found.route != "direct"):
                    found = await self._measure(hosts)
                    await on_measured()
                self.reachability = self._explain_mapping(found)
            await self._wait(CHECK_S if self.reachability.route in ("direct", "mapped", "relayed") else RETRY_S, hosts)

    async def close(self) -> None:
        """Cancel relay registrations and remove port mappings."""
        await cancel_tasks(self._registered.values())
        if self._mapping is not None:
            await self._mapping.remove()

    async def _wait(self, seconds: float, hosts: dict[int, str]) -> None:
        """Wait until the next measurement is due or the network changes."""
        # Use a clock that keeps running during a suspend, because the lease of a port mapping also keeps running.
        due_s = runtime.uptime() + seconds
        while runtime.uptime() < due_s:
            if await wait_for_event(self._relay_lost, TICK_S) or await asyncio.to_thread(local_hosts) != hosts:
                return

    # ------------------------------------------------------------------

    async def _measure(self, hosts: dict[int, str]) -> Reachability:
        """Find a route for each IP version that is available on this machine, and return the best one."""
        relays = list(dict.fromkeys([*await self._find_relays(), *self._registered]))
        usable = [[each for each in relays if _version_of(each) == version] for version in hosts]
        self.has_observers = bool(relays)
        found: list[tuple[Reachability, list[str]]] = []
        # If this machine shares no IP version with any relay, try them all, because a gateway may still reach them.
        for group in filter(None, usable if any(usable) else [relays]):
            # A relay serves both IP versions with one registration, and a second one would replace the first.
            may_register = self.may_register and all(each.route != "relayed" for each, _ in found)
            found.append(await self._measure_with(await self._drop_vanished(group), may_register))
        found.sort(key=lambda each: _ORDER.index(each[0].route))
        self.addresses = tuple(dict.fromkeys(address for _, addresses in found for address in addresses))
        self._traversal.own_addresses = tuple(address for address in self.addresses if "/" not in address)
        return found[0][0] if found else Reachability("unknown", "no peer is available for the check yet")

    async def _drop_vanished(self, relays: Sequence[str]) -> Sequence[str]:
        """Return the relays that answer or have registered this peer. Records may name relays that have left."""
        alive = await find_responsive(relays, self._traversal.can_reach, CANDIDATES)
        # If no relay answers, the cause may be this peer's own saturated uplink. Keep all of them in that case, so that
        # the peer does not give up its verified addresses without another check.
        if self.addresses and not alive:
            return relays
        return [each for each in relays if each in alive or each in self._registered]

    async def _measure_with(self, relays: Sequence[str], may_register: bool) -> tuple[Reachability, list[str]]:
        """Determine how this peer can be reached over the IP version that the given relays use.

        Returns:
            A tuple of the reachability result and this peer's verified addresses.
        """
        announced = (self._announce[1] if self._announce else None) or self._transport.port
        observers = self._random.sample(relays, min(OBSERVERS, len(relays)))
        refused = ""
        for port in (self._transport.port, announced) if self._mapped else (announced,):
            host, refused = await self._ask(observers, port)
            if not host:
                # The result is inconclusive because the relays may have just gone offline.
                return Reachability("unknown", f"no relay is reachable: {refused}"), []
            if not refused:
                address = self._transport.address(host, port)
                if self._mapped and port == self._transport.port:
                    detail = f"this peer accepts inbound connections: the router forwards port {port} via UPnP"
                    return Reachability("mapped", detail), [address]
                return Reachability("direct", "this peer accepts inbound connections"), [address]
        registered = await self._register(relays) if may_register else []
        if not registered:
            detail = f"inbound connections fail ({self._listen_problem or refused}), and no relay is available"
            return Reachability("none", detail), []
        key = self._transport.address().partition("@")[0]
        detail = (
            "a router or firewall blocks inbound connections, so other peers use hole punching or a relay. Forward TCP "
            f"port {self._transport.port} for direct connections"
        )
        if self._listen_problem:
            detail = f"other peers use a relay, because {self._listen_problem}"
        addresses = [f"{key}@{location_of(relay)}/{relay.partition('@')[0]}" for relay in registered]
        return Reachability("relayed", detail), addresses

    async def _ask(self, observers: Sequence[str], port: int) -> Observation:
        """Ask other peers to connect to the given port, all at once so that one that has vanished delays no other.

        A host is accepted if two peers confirm it, or if at least half of the responding peers confirm it and none of
        them reports a different host. This rule prevents a single faulty peer from causing an incorrect address to be
        announced.
        """
        last_error = "no peer answered"
        answers = list[Observation]()
        requests = [asyncio.create_task(self._observe(observer, port)) for observer in observers]
        try:
            for request in asyncio.as_completed(requests):
                try:
                    answer = await request
                except Unreachable as error:
                    last_error = str(error)
                    continue
                if not answer.refused and any(each.host == answer.host and not each.refused for each in answers):
                    return answer
                answers.append(answer)
        finally:
            await cancel_tasks(requests)
        reached = [each for each in answers if not each.refused]
        if reached and 2 * len(reached) >= len(answers) and len({each.host for each in answers}) == 1:
            return reached[0]
        if reached and len(reached) == len(answers):
            return Observation(reached[0].host, "other peers report different addresses")
        return next((each for each in answers if each.refused), Observation("", last_error))

    async def _observe(self, observer: str, port: int) -> Observation:
        answer = await self._traversal.dial_back(observer, port)
        self.seen_host = parse_address(answer.seen)[0]
        host = self._announce[0] if self._announce else self.seen_host
        if not answer.reachable:
            return Observation(host, f"{location_of(observer)} reports that {printable(answer.detail) or 'it fails'}")
        return Observation(host)

    def _needs_router(self, found: Reachability, host: str | None) -> bool:
        """Return whether to talk to the router after a check, given this machine's own IPv4 address."""
        if not self._port_mapping or host is None or is_routable(host):
            return False
        if found.route == "relayed" or (self._mapping is not None and self._mapping.is_requested):
            return True
        is_behind_nat = ip_version(self.seen_host) == 4 and is_routable(self.seen_host)
        # A direct route may be due to the mapping of a peer that was killed.
        return is_behind_nat and (found.route == "none" or (found.route == "direct" and self._mapping is None))

    async def _map_port(self, host: str, create: bool) -> bool:
        """Request or renew a port mapping, and return whether it is new."""
        self._mapping = self._mapping or PortMapping(self._transport.port)
        was_mapped = self._mapped
        self._mapped = await self._mapping.renew(host, create)
        return self._mapped and not was_mapped

    def _explain_mapping(self, found: Reachability) -> Reachability:
        """Add why asking the router has not helped, if this peer still cannot be dialed."""
        if self._mapping is None or found.route not in ("relayed", "none"):
            return found
        cause = self._mapping.error or (
            "the router has agreed, but this machine's firewall, a second router or the provider's NAT is in the way"
        )
        return replace(found, detail=f"{found.detail}. Automatic port forwarding has failed: {cause}")

    async def _register(self, relays: Sequence[str]) -> list[str]:
        """Stay registered with the first `RELAYS` of the given relays that accept this peer, and return them."""
        for index, relay in enumerate(relays):
            if sum(each in self._registered for each in relays[:index]) >= RELAYS:
                if relay in self._registered:
                    await cancel_tasks([self._registered.pop(relay)])
            elif relay not in self._registered:
                ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                task = start_service(self._stay_registered(relay, ready))
                await asyncio.wait({task, ready}, timeout=REGISTER_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
                if ready.done() and not task.done():
                    self._registered[relay] = task
                else:
                    task.cancel()
        return [each for each in relays if each in self._registered]

    async def _stay_registered(self, relay: str, ready: asyncio.Future[None]) -> None:
        with suppress(Unreachable):
            await self._traversal.register(relay, ready)
        if self._registered.pop(relay, None) is not None:
            self._relay_lost.set()


def _version_of(relay: str) -> int:
    """Return the IP version over which a relay is dialed. For a host name, this is IPv4."""
    return ip_version(parse_peer(relay)[1]) or 4
