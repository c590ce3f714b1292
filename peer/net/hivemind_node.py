"""A hivemind DHT node with its own p2pd (go-libp2p) process.

This module uses hivemind's DHTNode class instead of its DHT class. The DHT class runs the node in a child process that
keeps running even if the parent process is killed. Callers also hang if that child process crashes. In contrast, p2pd
exits within a second of its parent process exiting.

Only this module uses hivemind.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import logging
import math
import os
import random
import re
import signal
import socket
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
from google.protobuf.message import DecodeError

from peer.errors import ConfigError, Unreachable
from peer.net.addresses import Multiaddr, format_transport, parse_multiaddr
from peer.net.base import cancel_tasks
from peer.net.dht_time import DhtClock
from peer.net.hivemind_import import import_hivemind
from peer.net.wire.peer_pb2 import CheckInRequest, CheckInResponse
from peer.system import files

logger = logging.getLogger(__name__)

CHECK_IN = "peerloom.CheckIn"
PORTS_FILE = "ports"

PREFERRED_PORTS = range(20000, 32000, 2)
"""First ports of the pairs that `prefer_ports` selects. They are below the range of Linux's ephemeral ports."""

PORT_TIMEOUT_S = 3.0
"""Time to wait for a port to become free, in seconds.

The wait is needed because p2pd keeps its port open briefly after the daemon is killed.
"""

MAX_TEMP_PATH_BYTES = 50
"""Maximum length of the temporary folder's path, in bytes.

This limit is needed because Unix socket paths cannot exceed 103 bytes.
"""

TICK_S = 0.1

STARTUP_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 3.0
IDLE_TIMEOUT_S = 15.0
RPC_TIMEOUT_S = 2.0
STORE_TIMEOUT_S = 20.0

SEARCH_WORKERS = 64
"""Number of concurrent requests in a lookup that merges the values of all replicas.

Sending requests concurrently prevents unresponsive nodes from delaying the lookup.
"""

BEAM = 8
"""Number of nodes that a lookup queries.

The nodes closest to the key are chosen, and hivemind stores each value on five of them.
"""

CONNECTION_S = 20
"""Minimum time for which p2pd keeps a new connection open, in seconds.

By default, p2pd keeps new connections open for two minutes, regardless of load.
"""

MAX_NEIGHBORS = 16

MAX_STORED_VALUES = 16_384
MAX_VALUES_PER_KEY = 480
"""Maximum number of stored values: `MAX_STORED_VALUES` in total, and `MAX_VALUES_PER_KEY` per key.

Each value is at most 2 kB in size, so the values of four keys fit in a 4 MiB response.
"""

MAX_REQUESTED_KEYS = 64
"""Maximum number of keys per request. Lookups made by `peer.net.dht` never exceed this limit."""

HANDOVER_SHARE, HANDOVER_S = 0.05, 0.5
"""Time budget for replicating stored values to newly discovered nodes.

`HANDOVER_SHARE` is the fraction of wall-clock time that replication may use, and `HANDOVER_S` is the burst allowance in
seconds.
"""

RECOUNT_S = 1.0
"""Minimum interval, in seconds, between recounts of the stored values.

A node whose storage is full has to recount its values, because some of them may have expired.
"""

ValueKey = Callable[[bytes, float], tuple[str, str] | None]
"""Function that takes a value and its expiry time (a Unix timestamp) and returns the value's DHT key and sub-key.

The function returns None if the value is invalid.
"""

MAX_WRONG_KEYS = 256
_WRONG_KEY = re.compile(r"peer id mismatch: expected \w+, but remote key matches (\w+)", re.ASCII)
"""The error that libp2p reports if the handshake proves another key than the one that was dialed."""

_LOADING = threading.Lock()


def load_hivemind() -> tuple[Any, Any]:
    """Return hivemind's patched DHT node module and its p2pd control module. This function is thread-safe."""
    with _LOADING:
        return _patch_hivemind()


@functools.cache
def _patch_hivemind() -> tuple[Any, Any]:
    node = import_hivemind("dht.node")
    node.DHTProtocol = _limited_protocol(node.DHTProtocol)
    return node, import_hivemind("p2p.p2p_daemon_bindings.control")


def load_ports(home: Path) -> tuple[int, int]:
    """Return the gRPC and DHT ports that were saved when the peer in `home` was last started.

    These ports are reused so that the addresses stored by other peers remain valid. If a port is in use, this function
    waits up to `PORT_TIMEOUT_S` seconds for it to become free. Any port that remains unavailable is returned as 0.
    """
    try:
        port, dht_port = map(int, (home / PORTS_FILE).read_text("ascii").split())
    except (OSError, ValueError):
        return 0, 0
    deadline = time.monotonic() + PORT_TIMEOUT_S
    while not (_is_free(port) and _is_free(dht_port)) and time.monotonic() < deadline:
        time.sleep(TICK_S)
    return port if _is_free(port) else 0, dht_port if _is_free(dht_port) else 0


def save_ports(home: Path, port: int, dht_port: int) -> None:
    """Save the ports so that they can be reused after a restart. Disk errors are ignored."""
    with suppress(OSError):
        files.write_atomically(home / PORTS_FILE, f"{port} {dht_port}\n".encode())


def prefer_ports(home: Path, seed: str) -> None:
    """Derive the ports of a new home from `seed`, so that other peers also find it after it was restored."""
    if not (home / PORTS_FILE).exists():
        port = PREFERRED_PORTS[zlib.crc32(seed.encode()) % len(PREFERRED_PORTS)]
        save_ports(home, port, port + 1)


@contextmanager
def reserved_port(port: int) -> Iterator[int]:
    """Reserve a TCP port (0 selects a free port) until p2pd listens on it.

    p2pd can bind the reserved port because both sockets set SO_REUSEPORT.
    """
    with socket.socket() as holder:
        if port:
            # Allow binding to a port that still has connections in the TIME_WAIT state.
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            holder.bind(("0.0.0.0", port))
        except OSError as error:
            raise ConfigError(f"cannot use port {port} for the DHT: {error.strerror}; choose another --port") from error
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        yield holder.getsockname()[1]


def _is_free(port: int) -> bool:
    try:
        with reserved_port(port):
            return True
    except (ConfigError, OverflowError):
        return False


async def start_p2pd(
    key: bytes, port: int, announce: tuple[str, int] | None, listen: str | None, folder: Path
) -> tuple[Any, int]:
    """Start p2pd with its key and sockets in `folder`, and return hivemind's P2P object and the port.

    Bootstrap nodes are not passed to p2pd, because p2pd would fail to start if none of them responded and does not
    allow them to be changed later.
    """
    hivemind, control = load_hivemind()
    (folder / "key").write_bytes(key)
    owner_pid = os.getpid()

    def finalize(p2p: Any) -> None:
        if os.getpid() == owner_pid:  # forked workers must not terminate p2pd
            p2p._terminate()

    # p2pd ignores `use_relay=False`. Only its configuration file keeps it from relaying for strangers.
    (folder / "config.json").write_text('{"Relay": {"Enabled": false}}')
    flags = {"dhtServer": 1, "connGrace": f"{CONNECTION_S}s", "f": folder / "config.json"}
    overrides = {"_UNIX_SOCKET_PREFIX": f"/unix{folder}/", "DHT_MODE_MAPPING": {"server": flags}, "__del__": finalize}
    private: Any = type("P2P", (hivemind.P2P,), overrides)
    with reserved_port(port) as free:
        hosts = [format_transport(host, free) for host in ([listen] if listen else ["0.0.0.0", "::"])]
        creating = asyncio.ensure_future(
            private.create(
                identity_path=str(folder / "key"),
                # This check would start a second p2pd process. It is unnecessary because only one daemon can run in a
                # home at a time.
                check_if_identity_free=False,
                host_maddrs=hosts,
                announce_maddrs=[format_transport(announce[0], announce[1] or free)] if announce else None,
                nat_port_map=False,
                # p2pd is old, so strangers get to reach as little of it as possible (see docs/security.md).
                use_relay=False,
                auto_nat=False,
                tls=False,  # leaves Noise, which parses no certificates
                startup_timeout=STARTUP_TIMEOUT_S,
                idle_timeout=IDLE_TIMEOUT_S,
            )
        )
        try:
            p2p = await asyncio.shield(creating)
        except control.P2PDaemonError as error:
            raise Unreachable(f"p2pd did not start: {error}") from error
        except asyncio.CancelledError:
            await asyncio.wait({creating}, timeout=STOP_TIMEOUT_S)
            if creating.done() and not creating.cancelled() and creating.exception() is None:
                await stop_p2pd(creating.result())
            creating.cancel()
            raise
    return p2p, free


async def stop_p2pd(p2p: Any) -> None:
    """Cancel the tasks that are waiting on p2pd, terminate the process, and then clean up its sockets."""
    control, child = p2p._client.control, p2p._child
    tasks = {task for task in (control._read_task, control._write_task, *control._handler_tasks.values()) if task}
    # Let the tasks start first, because a task that is cancelled before it starts would leave its connection open.
    await asyncio.sleep(0)
    await cancel_tasks(tasks, 1.0)
    ended = asyncio.ensure_future(child.wait())
    for number in (signal.SIGTERM, signal.SIGKILL):
        if child.returncode is None:
            # Use os.kill, because child.terminate() may reap a process that has just exited, which causes asyncio to
            # log a warning.
            with suppress(ProcessLookupError):
                os.kill(child.pid, number)
            await asyncio.wait({ended}, timeout=STOP_TIMEOUT_S)
    p2p._terminate()


class HivemindNode:
    """A running DHT node, created by `start`. The node cannot be used after `stop` is called or p2pd exits.

    Attributes:
        wrong_keys: Maps each address at which another node answered the last connection attempt to that node's key.
    """

    def __init__(self, p2p: Any, dht: Any, port: int, clock: DhtClock, cleanup: AsyncExitStack) -> None:
        hivemind, control = load_hivemind()
        self.port = port
        self.key: str = p2p.peer_id.to_base58()
        self.pid: int = p2p._child.pid
        self.multiaddrs: tuple[str, ...] = tuple(f"{address}/p2p/{self.key}" for address in p2p._visible_maddrs)
        self.wrong_keys: dict[Multiaddr, str] = {}
        self._io_bytes = 0
        self._p2p = p2p
        self._cleanup = cleanup
        self._dht = dht
        self._clock = clock
        self._hivemind = hivemind
        self._control = control
        self._died = asyncio.ensure_future(p2p._child.wait())
        self._failures = (OSError, EOFError, control.P2PDaemonError, control.P2PHandlerError, DecodeError)

    @classmethod
    async def start(
        cls,
        key: bytes,
        port: int,
        announce: tuple[str, int] | None,
        value_key: ValueKey,
        clock: DhtClock,
        listen: str | None = None,
        answer: Callable[[CheckInRequest], CheckInResponse] = lambda _: CheckInResponse(),
    ) -> HivemindNode:
        """Start a node.

        Args:
            key: The node's private key, as returned by `peer.net.identity.Identity.dht_key`.
            port: TCP port to listen on. If 0, a free port is selected.
            announce: Host and port to advertise instead of this machine's addresses.
            value_key: Validation function. A value is accepted only under the key that this function returns.
            clock: Clock that determines when values expire.
            listen: IP address to bind. If None, the node listens on all interfaces.
            answer: Returns the response to another node's `check_in`.

        Raises:
            ConfigError: If the port is in use.
            Unreachable: If p2pd does not start.
        """

        async def handle(request: CheckInRequest, context: object) -> CheckInResponse:
            return answer(request)

        hivemind, _ = load_hivemind()
        with clock.use():  # the handlers of incoming requests also inherit this clock
            async with AsyncExitStack() as undo:
                # The sockets are placed in a private folder because any process that can write to them can control the
                # node.
                fits = len(os.fsencode(tempfile.gettempdir())) <= MAX_TEMP_PATH_BYTES
                folder = undo.enter_context(files.scratch_folder(None if fits else "/tmp"))
                p2p, free = await start_p2pd(key, port, announce, listen, folder)
                undo.push_async_callback(stop_p2pd, p2p)
                await p2p.add_protobuf_handler(CHECK_IN, handle, CheckInRequest)
                dht = await hivemind.DHTNode.create(
                    p2p=p2p,
                    node_id=hivemind.DHTID.generate(source=p2p.peer_id.to_bytes()),  # keep the node id across restarts
                    wait_timeout=RPC_TIMEOUT_S,
                    num_workers=SEARCH_WORKERS,
                    cache_locally=False,  # always read the latest value
                    cache_nearest=0,
                    reuse_get_requests=False,
                    record_validator=_Validator(value_key),
                )
                for storage in (dht.protocol.storage, dht.protocol.cache):
                    limit_storage(storage)
                return cls(p2p, dht, free, clock, undo.pop_all())

    async def wait_for_exit(self, within_s: float) -> bool:
        """Wait up to `within_s` seconds for p2pd to exit, and return whether it did."""
        done, _ = await asyncio.wait({self._died}, timeout=within_s)
        return bool(done)

    @property
    def neighbors(self) -> frozenset[str]:
        """Key hashes of the nodes in the routing table."""
        return frozenset(peer.to_base58() for peer in self._dht.protocol.routing_table.peer_id_to_uid)

    @property
    def transferred_bytes(self) -> int:
        """An estimate of the node's traffic, or 0 where the operating system does not count a process's I/O.

        p2pd reads each message from one socket and writes it to another. Counting it twice roughly covers the headers.
        """
        with suppress(psutil.Error, AttributeError, NotImplementedError):
            if not self._died.done():
                counters = psutil.Process(self.pid).io_counters()
                self._io_bytes = counters.read_chars + counters.write_chars
        return self._io_bytes

    def set_server(self, is_server: bool) -> None:
        """Switch hivemind's client mode. A client sends no node id, so that other nodes store no values on it."""
        protocol = self._dht.protocol
        protocol.client_mode = not is_server
        protocol.node_info = type(protocol.node_info)(node_id=self._dht.node_id.to_bytes() if is_server else b"")
        if not is_server:
            protocol.storage.clear()  # Nobody renews these values, and they would end lookups early.

    async def find_neighbors(self, timeout_s: float) -> None:
        """Look up the nodes closest to this one, which makes a server known to them. This method never raises."""
        with suppress(*self._failures), self._clock.use():
            async with asyncio.timeout(timeout_s):
                await self._dht.find_nearest_nodes([self._dht.node_id])

    async def connect(self, address: Multiaddr, timeout_s: float) -> bool:
        """Connect to the node at the given address and then to that node's neighbors.

        Returns:
            True if the node answered, or False if the connection failed for any reason.
        """
        try:
            async with asyncio.timeout(timeout_s):
                with self._clock.use():
                    has_answered = await self._connect(address)
        except Exception as error:  # noqa: BLE001  hivemind also raises AssertionError for malformed responses
            logger.debug("the DHT node at %s cannot be used: %r", address, error)
            if (found := _WRONG_KEY.search(str(error))) and len(self.wrong_keys) < MAX_WRONG_KEYS:
                self.wrong_keys[address] = found[1]
            elif isinstance(error, ConnectionError):  # timeouts and libp2p's dial backoff prove nothing
                self.wrong_keys.pop(address, None)
            return False
        self.wrong_keys.pop(address, None)
        return has_answered

    async def _connect(self, address: Multiaddr) -> bool:
        # Test the port first, because libp2p waits several minutes before it retries a failed connection.
        _, writer = await asyncio.open_connection(address.host, address.port)
        writer.close()
        peer = self._hivemind.PeerID.from_base58(address.key)
        await self._p2p._client.connect(peer, [self._hivemind.Multiaddr(address.transport)])
        node_id = await self._dht.protocol.call_ping(peer)
        if node_id is None:
            return False
        await self._dht.protocol.update_routing_table(node_id, peer)
        self._dht.blacklist.register_success(peer)
        await self._dht.find_nearest_nodes([self._dht.node_id])
        return True

    async def check_neighbors(self) -> None:
        """Ping a random neighbor, and all others too if it does not answer, because nodes tend to vanish together.

        Until a vanished node has been removed, it delays the lookups of all nodes that ask this one.
        """
        if self.neighbors and not await self.ping(random.choice(list(self.neighbors))):
            await asyncio.gather(*map(self.ping, self.neighbors))

    async def ping(self, key: str) -> bool:
        """Return whether a node answers within `RPC_TIMEOUT_S`, and remove it from the routing table otherwise."""
        peer = self._hivemind.PeerID.from_base58(key)
        protocol = self._dht.protocol
        # The request is empty so that the remote node does not add the sender to its routing table.
        request = import_hivemind("proto.dht_pb2").PingRequest()
        try:
            await protocol.get_stub(peer).rpc_ping(request, timeout=RPC_TIMEOUT_S)
        except self._failures:
            await protocol.update_routing_table(None, peer, responded=False)
            return False
        return True

    async def check_in(self, key: str, request: CheckInRequest, timeout_s: float) -> CheckInResponse | None:
        """Return a node's response, or None if it does not answer."""
        peer = self._hivemind.PeerID.from_base58(key)
        response: CheckInResponse | None = None
        with suppress(*self._failures):
            async with asyncio.timeout(timeout_s):
                response = await self._p2p.call_protobuf_handler(peer, CHECK_IN, request, CheckInResponse)
        return response

    def clear_storage(self) -> None:
        """Remove the values stored before the clock went back, because their expiry times would mask newer values."""
        for timed in (self._dht.protocol.storage, self._dht.protocol.cache, self._dht.blacklist):
            timed.clear()

    async def neighbor_addresses(self, timeout_s: float) -> list[Multiaddr] | None:
        """Return the addresses of up to `MAX_NEIGHBORS` connected nodes, or None if p2pd does not respond."""
        pb, found = self._control.p2pd_pb, []
        try:
            async with asyncio.timeout(timeout_s):
                reader, writer = await self._p2p._client.control.daemon_connector.open_connection()
                with closing(writer):  # hivemind's `list_peers` would leak this connection on a timeout
                    await self._control.write_pbmsg(writer, pb.Request(type=pb.Request.LIST_PEERS))
                    await self._control.read_pbmsg_safe(reader, answer := pb.Response())
        except self._failures:
            return None
        for peer in answer.peers[:MAX_NEIGHBORS]:
            with suppress(ConfigError, ValueError, IndexError):  # skip non-TCP addresses
                transport, key = self._hivemind.Multiaddr(peer.addrs[0]), self._hivemind.PeerID(peer.id).to_base58()
                found.append(parse_multiaddr(f"{transport}/p2p/{key}"))
        return found

    async def store(self, key: str, subkey: str, value: bytes, expires_s: float) -> bool:
        """Store a value on the nodes closest to its key.

        Returns:
            True if the value was stored. False if the value was rejected or is a duplicate, or if the request failed.
        """
        with suppress(*self._failures), self._clock.use():
            async with asyncio.timeout(STORE_TIMEOUT_S):
                is_client = self._dht.protocol.client_mode
                return bool(
                    await self._dht.store(key, value, expires_s, subkey, beam_size=BEAM, exclude_self=is_client)
                )
        return False

    async def get(
        self, keys: Sequence[str], timeout_s: float, sufficient_expiry_s: float = math.inf
    ) -> dict[str, dict[str, bytes]]:
        """Look up keys in the DHT and return each key's values, indexed by sub-key. This method never raises.

        Args:
            keys: Keys to look up.
            timeout_s: Timeout in seconds. Keys whose lookup takes longer are omitted from the result.
            sufficient_expiry_s: A lookup stops at the first value that expires after this time. By default, the values
                of all nodes near the key are merged.
        """
        if not keys:
            return {}
        with self._clock.use():
            searches = await self._dht.get_many(
                keys,
                sufficient_expiration_time=sufficient_expiry_s,
                beam_size=BEAM,
                num_workers=SEARCH_WORKERS if sufficient_expiry_s == math.inf else len(keys),
                return_futures=True,
            )
        done, late = await asyncio.wait(searches.values(), timeout=timeout_s)
        for search in late:
            search.cancel()
        found = {key: search.result() for key, search in searches.items() if search in done}
        return {
            key: {subkey: item.value for subkey, item in entry.value.items()}
            if entry is not None and isinstance(entry.value, dict)
            else {}
            for key, entry in found.items()
        }

    async def stop(self) -> None:
        """Stop p2pd, using SIGKILL if necessary.

        This method takes at most a few seconds and never raises.
        """
        self._dht.is_alive = False
        await self._cleanup.aclose()


def _limited_protocol(base: Any) -> Any:
    """Return a subclass of hivemind's DHTProtocol that limits the load generated by any single remote node."""

    @functools.wraps(base.rpc_find)  # hivemind inspects the type annotations of this method
    async def rpc_find(self: Any, request: Any, context: Any) -> Any:
        if len(request.keys) > MAX_REQUESTED_KEYS:
            raise ValueError(f"{len(request.keys)} keys were requested; the limit is {MAX_REQUESTED_KEYS}")
        if not request.peer.node_id:  # The caller may have been a server until now.
            await self.update_routing_table(None, context.remote_id, responded=False)
        return await base.rpc_find(self, request, context)

    async def call_find(self: Any, peer: Any, keys: Any) -> Any:
        found = await base.call_find(self, peer, keys)
        return found and {key: (_checked_expiry(entry), nearest) for key, (entry, nearest) in found.items()}

    async def update_routing_table(self: Any, node_id: Any, peer: Any, responded: bool = True) -> None:
        # For every new node, hivemind scans all stored values to find those that the node should replicate.
        storage = self.storage
        began_s = time.monotonic()
        is_new = responded and node_id not in self.routing_table
        left_s, counted_s = vars(self).get("handover", (HANDOVER_S, began_s))
        left_s = min(HANDOVER_S, left_s + HANDOVER_SHARE * (began_s - counted_s))
        if is_new and left_s <= 0:
            # The base method never yields to the event loop, so other tasks cannot observe the empty storage.
            self.storage = type(storage)()
        try:
            await base.update_routing_table(self, node_id, peer, responded)
        finally:
            self.storage = storage
            if is_new:
                self.handover = left_s - (time.monotonic() - began_s), began_s

    limits = {each.__name__: each for each in (rpc_find, call_find, update_routing_table)}
    # Keep the name of the base class, because RPC names are derived from it.
    return type(base.__name__, (base,), {**limits, "__module__": base.__module__})


def _checked_expiry(entry: Any) -> Any:
    """Replace the expiry time that a node reported with the latest expiry time among the signed values in its response.

    Without this check, a node could report a false expiry time to end the lookup early and hide values stored on other
    nodes.
    """
    if entry is None or not (values := list(getattr(entry.value, "items", list)())):
        return None
    return dataclasses.replace(entry, expiration_time=max(value.expiration_time for _, value in values))


def limit_storage(storage: Any, max_values: int = MAX_STORED_VALUES, max_per_key: int = MAX_VALUES_PER_KEY) -> None:
    """Add a capacity limit to hivemind's storage, so that new values are rejected once the limit is reached.

    Existing values can always be renewed. The only effect of a flooding attack is therefore that the targeted node
    cannot store new entries.
    """
    store = storage.store_subkey
    count = 0
    counted_s = -math.inf

    def store_within_limits(key: Any, subkey: Any, value: bytes, end_s: float) -> bool:
        nonlocal count, counted_s
        held = storage.get(key)
        known = None if held is None else held.value.get(subkey)
        if known is not None and end_s <= known.expiration_time:
            # hivemind would also reject the outdated value, but would modify the expiry time of the stored value as a
            # side effect.
            return False
        if known is None:
            if count >= max_values and time.monotonic() > counted_s + RECOUNT_S:
                count, counted_s = sum(len(each.value) for _, each in storage.items()), time.monotonic()
            if count >= max_values or (held is not None and len(held.value) >= max_per_key):
                return False
        stored = bool(store(key, subkey, value, end_s))
        count += stored and known is None
        return stored

    storage.store_subkey = store_within_limits


class _Validator:
    """A hivemind record validator that checks each value stored on this node or returned by other nodes."""

    def __init__(self, value_key: ValueKey) -> None:
        hivemind, _ = load_hivemind()
        self._value_key = value_key
        self._hash = hivemind.DHTID.generate
        self._pack = hivemind.MSGPackSerializer.dumps

    def validate(self, record: Any) -> bool:
        """Return whether a msgpack-encoded hivemind record is valid and is stored under the correct key and sub-key."""
        # The value is unpacked manually, because hivemind's deserializer would instantiate objects chosen by the
        # sender.
        value = record.value[2:] if record.value[:1] == b"\xc4" else record.value[3:]
        if self._pack(value) != record.value:
            return False
        expected = self._value_key(value, record.expiration_time)
        if expected is None:
            return False
        key, subkey = expected
        return bool((record.key, record.subkey) == (self._hash(source=key).to_bytes(), self._pack(subkey)))

    def sign_value(self, record: Any) -> Any:
        """Return the value unchanged, because `peer.net.dht` has already signed it."""
        return record.value

    strip_value = sign_value
