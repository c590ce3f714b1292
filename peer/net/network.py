"""Internet implementation of `Network`, which uses a DHT for peer discovery and gRPC for streams."""

import asyncio
import logging
import zlib
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import KW_ONLY, dataclass, field, replace
from pathlib import Path
from typing import ClassVar

from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.net.addresses import (
    LOOPBACK,
    Multiaddr,
    format_multiaddr,
    ip_version,
    is_loopback,
    is_routable,
    location_of,
    parse_address,
    parse_announce,
    parse_multiaddr,
    parse_peer,
    split_relay,
)
from peer.net.base import (
    Access,
    BootstrapFailure,
    Claims,
    IncomingStream,
    Member,
    Reachability,
    Serve,
    StaleLink,
    Stream,
    cancel_tasks,
    wait_for_event,
)
from peer.net.dht import Dht, sign_record, verified_record
from peer.net.dht_keys import SwarmSize
from peer.net.dht_transport import DhtTransport
from peer.net.dialer import Dialer
from peer.net.grpc_transport import GrpcTransport
from peer.net.identity import FILE_NAME, Identity, peer_id_of
from peer.net.interfaces import interface_hosts, is_own_address, local_hosts, source_host, vpn_hosts
from peer.net.lan_discovery import Announcement, LanDiscovery, own_host
from peer.net.ledbat import Bandwidth
from peer.net.limits import LoadMonitor, RateLimits
from peer.net.link_monitor import CHECK_S, LinkMonitor
from peer.net.local_network import is_on_lan
from peer.net.nat_traversal import NatTraversal
from peer.net.paced_stream import Uplink
from peer.net.ports import load_port, save_port
from peer.net.reachability import ReachabilityMonitor
from peer.net.relay import RelayServer
from peer.net.tickets import has_ticket, make_ticket
from peer.system.files import write_atomically
from peer.system.tasks import start_service

LAST_FILE = "last-record"
"""Name of the file that stores the expiry time of the last record published from this home folder."""

RELAYS = "relays"
"""Placeholder run id for relay records, since a relay is not tied to a particular run."""

RELAY_LIFE_S = 120.0
MEASURE_TIMEOUT_S = 10.0
WITHDRAW_TIMEOUT_S = 3.0
LOOK_UP_TIMEOUT_S = 2.0
LAN_SEARCH_S = 5.0
"""Time, in seconds, to spend searching the local network for other peers before starting without them.

Because packets are often lost on Wi-Fi, the timeout allows enough time to send three queries.
"""

LAN_DIAL_TIMEOUT_S = 2.0
MAX_VPNS = 2

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Endpoint:
    """Settings for a peer's listening port and for peer discovery.

    Attributes:
        bootstraps: Multiaddrs of DHT nodes.
        port: The TCP port for streams, the DHT and the relay. If 0, the peer reuses the port from its previous session
            when possible and otherwise selects a free one.
        announce: HOST or HOST:PORT to advertise when a router forwards a port to this machine.
        is_public: Whether this is a public server, through which other peers join.
        lan: Whether to discover peers on the local network. This has no effect if all bootstrap nodes are on this
            machine.
        listen: IP address to which the port is bound. If None, the peer listens on all interfaces.
        port_mapping: Whether to request a port mapping (UPnP) if this peer cannot be dialed directly.
        secret: The secret of the run's join link. This node relays and archives records only for peers that have it. It
            is empty for a run without an organizer, and for a node that serves any run.
    """

    is_client: ClassVar[bool] = False

    bootstraps: Sequence[str] = ()
    _: KW_ONLY
    port: int = 0
    announce: str | None = None
    is_public: bool = False
    lan: bool = False
    listen: str | None = None
    port_mapping: bool = True
    secret: str = field(default="", repr=False)

    @property
    def may_register(self) -> bool:
        """Whether this node registers with relays if it cannot be dialed."""
        return True


class InternetNetwork:
    """Implementation of `peer.net.base.Network` over TCP.

    An instance can run on an event loop in any thread, and several instances can share a process. Child processes must
    not use an inherited instance.

    Args:
        identity: This peer's key.
        home: Folder for the DHT's files.
        endpoint: Port and discovery settings.
        limits: Rate limits applied to the streams.
    """

    def __init__(
        self, identity: Identity, home: Path, endpoint: Endpoint | None = None, limits: RateLimits | None = None
    ) -> None:
        endpoint = endpoint or Endpoint()
        bootstraps = endpoint.bootstraps
        announce = endpoint.announce
        self._identity = identity
        self.peer_id = identity.peer_id
        self._bootstraps = [parse_multiaddr(text) for text in bootstraps]
        self._listen = _check_listen(endpoint.listen)
        self._is_client = endpoint.is_client
        self._port = endpoint.port
        host, announced_port = parse_announce(announce) if announce else (LOOPBACK, None)
        self._host = host
        self._vpn_hosts: list[str] = []
        self._other_hosts: list[str] = []
        self._announce = (host, announced_port) if announce else None
        self._limits = limits or RateLimits()
        self._transport = GrpcTransport(identity, limits=self._limits)
        if endpoint.lan:
            self._transport.is_on_lan = is_on_lan
        self._uplink = Uplink(self._limits.max_upload)
        self._local_uplink = Uplink()
        self._secret = endpoint.secret
        self._ticket = make_ticket(self._secret, self.peer_id)
        self._is_public = endpoint.is_public
        dialer = Dialer(self._transport, self._ticket)
        # A client may share the identity of a running peer, and must not be taken for that peer's DHT node.
        caller = GrpcTransport(Identity.generate()) if self._is_client else self._transport
        self._dht_transport = DhtTransport(caller, dialer)
        self._dht_transport.list_own_addresses = self._list_server_addresses
        self._dht = Dht(
            home,
            self._dht_transport,
            bootstraps,
            is_member=self._is_member,
            is_server=endpoint.is_public or not bootstraps,
        )
        self._relay = RelayServer(self._transport, self._limits.relay_bits_per_s(self._is_public), self._secret)
        self._relay.open_pipe = self._dht.open_pipe
        self._known_relays: list[Member] = []
        self._traversal = NatTraversal(self._transport, self._relay, dialer)
        self._monitor = ReachabilityMonitor(
            self._transport, self._traversal, self._relays, self._announce, endpoint.port_mapping, self._listen
        )
        self._monitor.may_register = endpoint.may_register
        is_local_swarm = bool(bootstraps) and all(is_own_address(each.host) for each in self._bootstraps)
        uses_lan = endpoint.lan and not is_local_swarm and self._listen in (None, own_host())
        self._lan = LanDiscovery(self._lan_announcement, self._dht.join) if uses_lan else None
        self._tasks: list[asyncio.Task[None]] = []
        self._serve: Serve = lambda stream: stream.close()
        self._home = home
        self._stale_link: StaleLink | None = None
        self._last_file = home / LAST_FILE
        self._last_file_lock = asyncio.Lock()
        self._last_expiry_s = 0.0
        with suppress(OSError, ValueError):
            self._last_expiry_s = float(self._last_file.read_text("ascii"))

    async def start(self, serve: Serve) -> None:
        """Start the gRPC server and the DHT node, or only replace `serve` if they are running.

        Raises:
            ConfigError: If the port is already in use.
        """
        self._serve = serve
        if self._tasks:
            return
        async with AsyncExitStack() as undo:
            undo.push_async_callback(self.close)
            port = self._port or await asyncio.to_thread(load_port, self._home)
            await self._transport.start(self._accept, port, self._relay, self._listen, self._dht_transport)
            if self._announce is not None and not await _is_resolvable(self._host):
                logger.warning(
                    "the announced name '%s' cannot be resolved from this machine, so other peers may be unable to "
                    "connect; check the spelling of --announce and the name's DNS record",
                    self._host,
                )
            await asyncio.to_thread(save_port, self._home, self._transport.port)
            await self._find_hosts()
            await self._dht.start()
            await self._find_hosts()  # It is now known which of the bootstrap addresses answer.
            self._tasks = [start_service(self._monitor.run(self._choose_dht_mode)), start_service(self._advertise())]
            if not self._is_client:
                self._tasks.append(start_service(self._watch_link()))
            if self._lan is not None:
                self._tasks.append(start_service(self._lan.run()))
                if self._dht.is_isolated or not self._bootstraps:
                    await wait_for_event(self._lan.searched, LAN_SEARCH_S)
            if not self._is_client:  # avoid starting with an address that other peers cannot dial
                await wait_for_event(self._monitor.measured, MEASURE_TIMEOUT_S)
            undo.pop_all()

    def set_access(self, access: Access) -> None:
        """Stay connected to the auxiliary peers, and treat excluded peers as strangers."""
        self._relay.check_access = access.check
        appointed: list[Multiaddr] = []
        dismissed: list[Multiaddr] = []
        for peer_id, address in access.auxiliaries.items():
            with suppress(ConfigError):
                (dismissed if access.check(peer_id) else appointed).append(parse_multiaddr(address))
        self._dht.set_auxiliaries(appointed, dismissed)

    def _is_member(self, record: Member) -> bool:
        return has_ticket(self._secret, record.peer_id, record.ticket) and not self._relay.check_access(record.peer_id)

    async def ping_public_node(self) -> bool:
        """Return whether a bootstrap node answers, or whether this machine is online if it is the entry node."""
        if self._is_entry:
            return is_loopback(self._host) or is_own_address(self._host) or bool(local_hosts())
        return await self._dht.ping_bootstraps()

    def set_paused(self, is_paused: bool) -> None:
        """Stop or resume forwarding traffic for other peers. An entry node keeps introducing them to each other."""
        self._relay.is_paused = is_paused
        if self._tasks:
            self._tasks = [*(each for each in self._tasks if not each.done()), start_service(self._choose_dht_mode())]

    @property
    def bandwidth(self) -> Bandwidth:
        """The upload bandwidth that the streams have found."""
        return self._uplink.controller.bandwidth

    @property
    def local_bandwidth(self) -> Bandwidth:
        """The upload bandwidth that the streams on the local network have found."""
        return self._local_uplink.controller.bandwidth

    def disable_pacing(self) -> None:
        """Send frames as fast as TCP allows."""
        self._uplink.is_paced = self._local_uplink.is_paced = False

    @property
    def transferred_bytes(self) -> int:
        """Number of bytes sent and received so far: on streams, for datasets, for other peers and by the DHT."""
        limits = self._limits
        return (
            limits.sent_bytes + limits.received_bytes + 2 * self.relayed_bytes + self._dht_transport.transferred_bytes
        )

    @property
    def addresses(self) -> tuple[str, ...]:
        """The peer's verified addresses, or its local, VPN or announced addresses if none has been verified yet."""
        if self._is_announced_entry:
            return tuple(dict.fromkeys([*self._assumed_addresses, *self._monitor.addresses]))
        return self._monitor.addresses or self._assumed_addresses

    @property
    def _assumed_addresses(self) -> tuple[str, ...]:
        port = self._announce[1] if self._announce else None
        return tuple(self._transport.address(host, port) for host in dict.fromkeys([self._host, *self._vpn_hosts]))

    def _list_server_addresses(self) -> list[str]:
        return [each for each in self.addresses if split_relay(each)[1] is None] if self._dht.is_server else []

    @property
    def bootstraps(self) -> tuple[str, ...]:
        """Multiaddrs of the DHT node, starting with the verified, announced or local address."""
        if not self._transport.port:
            return ()
        verified = () if self._announce or is_loopback(self._host) else self._traversal.own_addresses
        addresses = [*verified, *self._assumed_addresses, *map(self._transport.address, self._other_hosts)]
        return tuple(map(format_multiaddr, dict.fromkeys(addresses)))

    @property
    def public_nodes(self) -> Sequence[str]:
        """The addresses of the bootstrap nodes and auxiliary peers to which this peer is connected."""
        return self._dht.gateways

    @property
    def is_isolated(self) -> bool:
        """Whether this peer cannot reach any DHT node even though bootstrap nodes are configured."""
        return self._dht.is_isolated

    @property
    def bootstrap_failures(self) -> tuple[BootstrapFailure, ...]:
        """The configured bootstrap nodes to which this peer is not connected."""
        return self._dht.bootstrap_failures

    @property
    def stale_link(self) -> StaleLink | None:
        """Why the addresses in the join link seem to have gone stale, or None if they do not."""
        return self._stale_link

    @property
    def reachability(self) -> Reachability:
        """The result of the latest reachability check."""
        return self._monitor.reachability

    @property
    def overloaded_relays(self) -> Sequence[Member]:
        """The records of the relays that cannot carry their traffic, among this node and its bootstrap nodes."""
        ids = {self.peer_id, *self._dht.bootstrap_ids}
        return [each for each in self._known_relays if each.peer_id in ids and each.claims.is_overloaded]

    @property
    def relayed_bytes(self) -> int:
        """Number of bytes that this peer has relayed for other peers."""
        return self._relay.relayed_bytes

    def now(self) -> float:
        """Return the DHT's current time as a Unix timestamp."""
        return self._dht.now()

    async def publish(self, member: Member) -> bool:
        """Sign this peer's record, store it in the DHT, and return whether it was accepted."""
        try:
            signed = sign_record(member, self._identity)
        except ProtocolError:
            return False
        self._last_expiry_s = max(self._last_expiry_s, member.expires_s)
        with suppress(OSError):  # ignore write errors, such as a full disk
            async with self._last_file_lock:
                await asyncio.to_thread(write_atomically, self._last_file, repr(self._last_expiry_s).encode())
        return await self._store(signed)

    async def _store(self, signed: bytes) -> bool:
        is_stored, _ = await asyncio.gather(self._dht.publish(signed), self._dht.archive(signed))
        return is_stored

    async def withdraw(self, member: Member) -> None:
        """Supersede earlier records by storing a tombstone (a record without addresses) that expires after them."""
        end_s = max(self._last_expiry_s, member.expires_s) + 0.001
        gone = replace(member, addresses=(), expires_s=end_s)
        with suppress(ProtocolError, TimeoutError):
            async with asyncio.timeout(WITHDRAW_TIMEOUT_S):
                await self._store(sign_record(gone, self._identity))

    async def members(self, run_id: str, everyone: bool = False, including: Collection[str] = ()) -> list[Member]:
        """Return a sample of the run's valid records.

        Raises:
            ConfigError: If another daemon uses this peer's key.
        """
        found = await self._dht.members(run_id, everyone, including)
        for member in found:
            self._check_key(member)
        return list(map(self._with_nearest_first, found))

    async def last_records(self, run_id: str) -> list[Member]:
        """Return the last record of each peer that this node or a bootstrap node remembers."""
        return await self._dht.last_records(run_id)

    def _with_nearest_first(self, member: Member) -> Member:
        """Return a member with the addresses first that this machine is most likely to reach.

        If this peer has joined through a VPN, these are the addresses in the same VPN. Otherwise, they are the host
        names and the IP addresses to which this machine has a route.
        """
        if len(member.addresses) < 2:
            return member

        def is_elsewhere(address: str) -> bool:
            host = parse_peer(split_relay(address)[0])[1]
            if self._host in self._vpn_hosts:
                return ip_version(host) is None or source_host(host) != self._host
            return ip_version(host) is not None and not source_host(host)

        return replace(member, addresses=tuple(sorted(member.addresses, key=is_elsewhere)))

    def _check_key(self, found: Member) -> None:
        """Check whether a record shows that another daemon is using this peer's key.

        Raises:
            ConfigError: If a live record has this peer's id and expires later than every record published from this
                home folder.
        """
        is_own = found.peer_id == self.peer_id and not self._is_client
        if found.addresses and is_own and found.expires_s > self._last_expiry_s:
            where = ", ".join(map(location_of, found.addresses))
            raise ConfigError(
                f"Another daemon at {where} uses this peer's identity. To replace it, as when restoring a backup, keep "
                "your keys, stop that daemon, and retry a minute after it has exited. To run both from copies of one "
                f"home, rename {self._last_file.with_name(FILE_NAME)}, which gives this one a new identity. An "
                "invitation admits only one daemon, so ask for a second one if you joined with one."
            )

    def open_record(self, signed: bytes) -> Member | None:
        """Return the content of a signed record, or None if the record is invalid."""
        member = verified_record(signed)
        return member and self._with_nearest_first(member)

    def swarm_size(self, run_id: str) -> SwarmSize:
        """Return the estimated number of live peers in a run."""
        return self._dht.swarm_size(run_id)

    async def dial(self, address: str, timeout_s: float) -> Stream:
        """Open a stream to a peer, preferring its address on the local network."""
        stream = await self._open_stream(address, timeout_s)
        public_key, *_ = parse_peer(split_relay(address)[0])
        return self._uplink_of(stream).pace(stream, peer_id_of(public_key), is_dialed=True)

    def _uplink_of(self, stream: Stream) -> Uplink:
        return self._local_uplink if stream.is_local else self._uplink

    async def _accept(self, stream: IncomingStream) -> None:
        await self._serve(self._uplink_of(stream).pace(stream, stream.peer_id, is_dialed=False))

    async def _open_stream(self, address: str, timeout_s: float) -> Stream:
        local = self._lan.local_address(address) if self._lan is not None else None
        if local is not None and local != address:
            local_timeout_s = min(LAN_DIAL_TIMEOUT_S, timeout_s / 2)
            with suppress(Unreachable):
                return await self._transport.dial(local, local_timeout_s)
            timeout_s -= local_timeout_s
        return await self._traversal.dial(address, timeout_s)

    async def close(self) -> None:
        """Close all streams and the DHT node."""
        tasks, self._tasks = self._tasks, []
        await cancel_tasks(tasks)
        await self._monitor.close()
        await self._dht.close()
        await self._traversal.close()
        await self._transport.close()

    def _lan_announcement(self, host: str) -> Announcement:
        node = Multiaddr("ip4", host, self._transport.port, self._identity.dht_id)
        return Announcement(self._transport.address(host), node)

    async def _find_hosts(self) -> None:
        """Look up this machine's addresses, which may have changed or may have been unknown at startup."""
        if self._announce is None:
            found = self._listen or await _own_host(self._dht.bootstraps)
            # If only the loopback address is found, the machine may be offline for a moment, so keep the last address.
            self._host = self._host if is_loopback(found) and not self._listen else found
            self._vpn_hosts = [] if self._listen or is_loopback(self._host) else vpn_hosts()[:MAX_VPNS]
            self._other_hosts = [] if self._listen else [*local_hosts().values(), *interface_hosts()]

    # ------------------------------------------------------------------ services for other peers

    @property
    def _is_entry(self) -> bool:
        """Whether other peers depend on this node, because it is a public server or has no bootstrap node itself."""
        return self._is_public or not self._dht.bootstraps

    @property
    def _is_announced_entry(self) -> bool:
        """Whether this node has an announced address and no bootstrap node, so that all others join at that address.

        The address is then published even if the reachability check fails. That check dials the host from which this
        node's connections come, and in a container or a rented pod, that host may differ from the announced one.
        """
        return self._announce is not None and not self._dht.bootstraps

    async def _watch_link(self) -> None:
        """Check the addresses through which newcomers enter: this node's own, or else those of its bootstrap nodes."""
        monitor = LinkMonitor(self._home)
        await self._monitor.measured.wait()
        while True:
            if not self._is_entry:
                nodes = self._dht.bootstraps
                self._stale_link = await monitor.check_bootstraps(nodes, len(self.bootstrap_failures), self.is_isolated)
            elif self._announce is None:
                self._stale_link = await monitor.check_detected_address(self.bootstraps)
            else:
                own = parse_multiaddr(self.bootstraps[0])
                self._stale_link = await monitor.check_announced_address(own, self._monitor.seen_host)
            await asyncio.sleep(CHECK_S)

    async def _choose_dht_mode(self) -> None:
        """Act as a DHT server, which stores records, only if other nodes can dial this one to read them.

        An entry node is always a server. If there is no peer that could check the reachability, as on a private
        network, this node is assumed to be reachable.
        """
        is_reachable = bool(self._traversal.own_addresses) or not self._monitor.has_observers
        await self._dht.set_server(self._is_entry or (is_reachable and not (self._is_client or self._relay.is_paused)))

    async def _read_relays(self) -> None:
        records = await self._dht.members(RELAYS, including=self._dht.bootstrap_ids)
        self._known_relays = [each for each in records if each.addresses]

    async def _relays(self) -> list[str]:
        """Return the addresses of the members and bootstrap nodes that act as relays, or else those of any relays."""
        await self._read_relays()
        relays = [each for each in self._known_relays if each.peer_id != self.peer_id]
        members = [each for each in relays if self._is_member(each)]
        bootstraps = [each for each in relays if each.peer_id in self._dht.bootstrap_ids]
        ranked = rank_relays([*members, *bootstraps] or relays, self._dht.bootstrap_ids, self.peer_id)
        return relay_addresses(list(map(self._with_linked_addresses, ranked)))

    def _with_linked_addresses(self, relay: Member) -> Member:
        """Add a relay's public addresses in the join link, because it may have verified only one IP version."""
        nodes = [each for each in self._dht.bootstraps if peer_id_of(each.public_key) == relay.peer_id]
        linked = [each.peer for each in nodes if ip_version(each.host) and is_routable(each.host)]
        return replace(relay, addresses=(*relay.addresses, *linked))

    async def _advertise(self) -> None:
        """Advertise this peer as a relay for as long as it is directly reachable by other peers."""
        await self._monitor.measured.wait()
        load = LoadMonitor(self._relay.bits_per_s)
        while True:
            load.update(self.relayed_bytes, asyncio.get_running_loop().time())
            await self._find_hosts()
            route = self.reachability.route
            is_unchecked = route == "unknown" or self._is_announced_entry
            assumed = is_unchecked and is_routable(self._host) and self._dht.is_server
            is_offered = self._relay.is_open and (self._is_entry or not self._relay.is_paused)
            if is_offered and (route in ("direct", "mapped") or assumed):
                # Update the estimated number of relays, which determines the DHT key of this record.
                await self._read_relays()
                claims = Claims(up_bits_per_s=self._relay.bits_per_s, is_overloaded=load.is_overloaded)
                # A volunteer's pause is routine. A public server pauses when it has used up its quota, so it reports an
                # overload, which alerts the organizer.
                if self._relay.is_paused:
                    claims = Claims(up_bits_per_s=0.0, is_overloaded=self._is_public)
                end_s = self.now() + RELAY_LIFE_S
                node = self.bootstraps[0]
                size = self._dht.swarm_size(RELAYS).size
                record = Member(RELAYS, self.peer_id, self.addresses, 0, 0, end_s, claims, node=node, swarm_size=size)
                await self._dht.publish(sign_record(replace(record, ticket=self._ticket), self._identity))
            await asyncio.sleep(RELAY_LIFE_S / 3 if route != "unknown" else 5.0)


def rank_relays(relays: Sequence[Member], bootstrap_ids: Collection[str], own_id: str) -> list[Member]:
    """Return the bootstrap nodes, fastest first, and then the other relays in an order that differs between peers.

    As a result, volunteers are used as relays only after the bootstrap nodes. The rates that volunteers claim are
    ignored, so that none of them can attract all traffic by overstating its rate.
    """

    def rank(relay: Member) -> tuple[float, int]:
        bits_per_s = relay.claims.up_bits_per_s if relay.peer_id in bootstrap_ids else None
        return -(bits_per_s or 0.0), zlib.crc32(f"{own_id} {relay.peer_id}".encode())

    return sorted(relays, key=rank)


def relay_addresses(relays: Sequence[Member]) -> list[str]:
    """Return one direct address per relay and IP version, so that each relay has one vote in a reachability check."""
    found: dict[tuple[str, int], str] = {}
    for relay in relays:
        for address in relay.addresses:
            if split_relay(address)[1] is None:
                host, _ = parse_address(location_of(address))
                found.setdefault((relay.peer_id, ip_version(host) or 4), address)
    return list(found.values())


def _check_listen(host: str | None) -> str | None:
    """Return the IP address to bind, or None to bind all interfaces.

    Raises:
        ConfigError: If the host is not an IP address of this machine.
    """
    if not host or host in ("0.0.0.0", "::"):
        return None
    if not is_own_address(host):
        raise ConfigError(
            f"cannot listen on '{host}'; set --listen, or listen in the home's config.toml, to an IP address of this "
            f"machine, such as {LOOPBACK}"
        )
    return host


async def _is_resolvable(host: str) -> bool:
    """Return whether a host is an IP address, or a name that resolves within `LOOK_UP_TIMEOUT_S`."""
    with suppress(OSError, UnicodeError):
        async with asyncio.timeout(LOOK_UP_TIMEOUT_S):
            return bool(await asyncio.get_running_loop().getaddrinfo(host, None))
    return False


async def _own_host(bootstraps: Sequence[Multiaddr]) -> str:
    """Return the local IP address that this machine uses to reach the bootstrap nodes.

    The first bootstrap node whose name can be resolved is used. If no name can be resolved, this function falls back to
    the address on the default route, and then to the loopback address. No packets are sent to the bootstrap nodes.
    """
    for bootstrap in bootstraps:
        with suppress(OSError):
            async with asyncio.timeout(LOOK_UP_TIMEOUT_S):
                found = await asyncio.get_running_loop().getaddrinfo(bootstrap.host, bootstrap.port)
            if host := source_host(str(found[0][4][0])):
                return host
    return next(iter(local_hosts().values()), LOOPBACK)
