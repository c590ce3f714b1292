"""A hivemind DHT node whose calls travel over `peer.net.dht_transport`.

hivemind would otherwise start a libp2p daemon, which needs a port of its own and can use neither a gateway nor a proxy.
This module uses hivemind's DHTNode class instead of its DHT class, which runs the node in a child process that keeps
running even if the parent process is killed.

Only this module uses hivemind.
"""

import asyncio
import dataclasses
import functools
import logging
import math
import random
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from google.protobuf.message import DecodeError

from peer.errors import Unreachable
from peer.net.addresses import KEY_PREFIX, Multiaddr, format_key, format_multiaddr, parse_key
from peer.net.dht_time import DhtClock
from peer.net.hivemind_import import import_hivemind
from peer.net.wire.peer_pb2 import CheckInRequest, CheckInResponse
lazy from peer.net.dht_transport import DhtTransport

logger = logging.getLogger(__name__)

CHECK_IN = "peerloom.CheckIn"

RPC_TIMEOUT_S = 3.0
"""Time for which a lookup waits for one node. It covers a handshake through a gateway."""

STORE_TIMEOUT_S = 20.0

SEARCH_WORKERS = 64
"""Number of concurrent requests in a lookup that merges the values of all replicas.

Sending requests concurrently prevents unresponsive nodes from delaying the lookup.
"""

BEAM = 8
"""Number of nodes that a lookup queries.

The nodes closest to the key are chosen, and hivemind stores each value on five of them.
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

_FAILURES = (Unreachable, TimeoutError, DecodeError)
_LOADING = threading.Lock()


def load_hivemind() -> Any:
    """Return hivemind's patched DHT node module. This function is thread-safe."""
    with _LOADING:
        return _patch_hivemind()


@functools.cache
def _patch_hivemind() -> Any:
    node = import_hivemind("dht.node")
    node.DHTProtocol = _limited_protocol(node.DHTProtocol)
    return node


class _P2P:
    """The part of hivemind's P2P class that a DHT node uses."""

    def __init__(self, transport: DhtTransport, clock: DhtClock) -> None:
        self.peer_id = _peer_of(transport.public_key)
        self._transport = transport
        self._clock = clock
        self._handlers: dict[str, tuple[Any, Any]] = {}

    async def add_protobuf_handler(self, name: str, handler: Any, request_type: Any, **_: bool) -> None:
        self._handlers[name] = handler, request_type

    async def call_protobuf_handler(self, peer: Any, name: str, request: Any, response_type: Any) -> Any:
        public_key = peer.to_bytes()[len(KEY_PREFIX) :]
        if peer.to_bytes() != KEY_PREFIX + public_key:
            raise Unreachable("the node's key is malformed")
        return response_type.FromString(await self._transport.call(public_key, name, request.SerializeToString()))

    async def answer(self, name: str, payload: bytes, caller: bytes) -> tuple[bytes, set[bytes]]:
        handler, request_type = self._handlers[name]
        request = request_type.FromString(payload)
        if name != CHECK_IN and not self._transport.addresses_of(caller):
            request.ClearField("peer")  # Nobody could dial this server, so it is treated as a client.
        with self._clock.use():
            response = await handler(request, SimpleNamespace(remote_id=_peer_of(caller)))
        named = {each for result in getattr(response, "results", ()) for each in result.nearest_peer_ids}
        return response.SerializeToString(), {each.removeprefix(KEY_PREFIX) for each in named}


def _peer_of(public_key: bytes) -> Any:
    return load_hivemind().PeerID(KEY_PREFIX + public_key)


def _node_id_of(public_key: bytes) -> Any:
    """Return a node's place in the DHT, which stays the same across restarts."""
    return load_hivemind().DHTID.generate(source=KEY_PREFIX + public_key)


class HivemindNode:
    """A DHT node, created by `start`. It runs until its transport is closed."""

    def __init__(self, transport: DhtTransport, dht: Any, clock: DhtClock) -> None:
        self.key = format_key(transport.public_key)
        self._transport = transport
        self._p2p = dht.p2p
        self._dht = dht
        self._clock = clock

    @classmethod
    async def start(
        cls,
        transport: DhtTransport,
        value_key: ValueKey,
        clock: DhtClock,
        answer: Callable[[CheckInRequest], CheckInResponse] = lambda _: CheckInResponse(),
    ) -> HivemindNode:
        """Start a node.

        Args:
            transport: Carries the node's calls.
            value_key: Validation function. A value is accepted only under the key that this function returns.
            clock: Clock that determines when values expire.
            answer: Returns the response to another node's `check_in`.
        """

        async def handle(request: CheckInRequest, context: object) -> CheckInResponse:
            return answer(request)

        p2p = _P2P(transport, clock)
        await p2p.add_protobuf_handler(CHECK_IN, handle, CheckInRequest)
        with clock.use():
            dht = await load_hivemind().DHTNode.create(
                p2p=p2p,
                node_id=_node_id_of(transport.public_key),
                wait_timeout=RPC_TIMEOUT_S,
                num_workers=SEARCH_WORKERS,
                cache_locally=False,  # always read the latest value
                cache_nearest=0,
                reuse_get_requests=False,
                record_validator=_Validator(value_key),
            )
        for storage in (dht.protocol.storage, dht.protocol.cache):
            limit_storage(storage)
        transport.answer = p2p.answer
        return cls(transport, dht, clock)

    @property
    def neighbors(self) -> frozenset[str]:
        """The keys of the nodes in the routing table."""
        return frozenset(peer.to_base58() for peer in self._dht.protocol.routing_table.peer_id_to_uid)

    def set_server(self, is_server: bool) -> None:
        """Switch hivemind's client mode. A client sends no node id, so that other nodes store no values on it."""
        protocol = self._dht.protocol
        protocol.client_mode = not is_server
        protocol.node_info = type(protocol.node_info)(node_id=self._dht.node_id.to_bytes() if is_server else b"")
        if not is_server:
            # Other nodes will no longer renew the values stored here. Lookups check the local storage first, so they
            # would stop at these outdated values.
            protocol.storage.clear()

    async def find_neighbors(self, timeout_s: float, public_key: bytes | None = None) -> None:
        """Look up the nodes closest to a node. This method never raises.

        By default, these are this node's own neighbors, and the lookup makes a server known to them.
        """
        with suppress(*_FAILURES), self._clock.use():
            async with asyncio.timeout(timeout_s):
                await self._dht.find_nearest_nodes([_node_id_of(public_key or self._transport.public_key)])

    async def connect(self, address: Multiaddr, timeout_s: float) -> bool:
        """Connect to the node at the given address and then to that node's neighbors.

        Returns:
            True if the node answered, or False if the connection failed for any reason.
        """
        try:
            async with asyncio.timeout(timeout_s):
                with self._clock.use():
                    return await self._connect(address)
        except Exception as error:  # noqa: BLE001  hivemind also raises AssertionError for malformed responses
            logger.debug("the DHT node at %s cannot be used: %r", address, error)
            return False

    async def _connect(self, address: Multiaddr) -> bool:
        self._transport.add_address(address.peer)
        peer = _peer_of(address.public_key)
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
        peer = _peer_of(parse_key(key))
        protocol = self._dht.protocol
        # The request is empty so that the remote node does not add the sender to its routing table.
        request = import_hivemind("proto.dht_pb2").PingRequest()
        try:
            await protocol.get_stub(peer).rpc_ping(request, timeout=RPC_TIMEOUT_S)
        except _FAILURES:
            await protocol.update_routing_table(None, peer, responded=False)
            return False
        return True

    async def check_in(self, key: str, request: CheckInRequest, timeout_s: float) -> CheckInResponse | None:
        """Return a node's response, or None if it does not answer."""
        peer = _peer_of(parse_key(key))
        response: CheckInResponse | None = None
        with suppress(*_FAILURES):
            async with asyncio.timeout(timeout_s):
                response = await self._p2p.call_protobuf_handler(peer, CHECK_IN, request, CheckInResponse)
        return response

    def clear_storage(self) -> None:
        """Remove the values stored before the clock went back, because their expiry times would mask newer values."""
        for timed in (self._dht.protocol.storage, self._dht.protocol.cache, self._dht.blacklist):
            timed.clear()

    @property
    def neighbor_addresses(self) -> list[str]:
        """The multiaddrs of up to `MAX_NEIGHBORS` nodes of the routing table."""
        known = (self._transport.addresses_of(parse_key(each)) for each in sorted(self.neighbors)[:MAX_NEIGHBORS])
        return [format_multiaddr(each[0]) for each in known if each]

    async def store(self, key: str, subkey: str, value: bytes, expires_s: float) -> bool:
        """Store a value on the nodes closest to its key.

        Returns:
            True if the value was stored. False if the value was rejected or is a duplicate, or if the request failed.
        """
        with suppress(*_FAILURES), self._clock.use():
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


def _limited_protocol(base: Any) -> Any:
    """Return a subclass of hivemind's DHTProtocol that limits the harm that any single remote node can do."""

    @functools.wraps(base.rpc_find)  # hivemind inspects the type annotations of this method
    async def rpc_find(self: Any, request: Any, context: Any) -> Any:
        if len(request.keys) > MAX_REQUESTED_KEYS:
            raise ValueError(f"{len(request.keys)} keys were requested; the limit is {MAX_REQUESTED_KEYS}")
        # A caller without a node id is a client. Remove it from the routing table, in case it used to be a server.
        if not request.peer.node_id:
            await self.update_routing_table(None, context.remote_id, responded=False)
        return await base.rpc_find(self, request, context)

    async def call_find(self: Any, peer: Any, keys: Any) -> Any:
        found = await base.call_find(self, peer, keys)
        return found and {key: (_checked_expiry(entry), nearest) for key, (entry, nearest) in found.items()}

    async def call_store(self: Any, *args: Any, **kwargs: Any) -> Any:
        # hivemind counts a refusal as a replica, and reports only the last answer, so a full node could make a store
        # fail. If the refusal looks like a missing answer, hivemind tries the next node instead.
        accepted = await base.call_store(self, *args, **kwargs)
        return accepted if accepted and any(accepted) else None

    async def update_routing_table(self: Any, node_id: Any, peer: Any, responded: bool = True) -> None:
        # For every new node, hivemind scans all stored values to find those that the node should replicate. `handover`
        # is a token bucket for the time that these scans take. Once it is empty, the scan is skipped by hiding the
        # storage.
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

    limits = {each.__name__: each for each in (rpc_find, call_find, call_store, update_routing_table)}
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
                count = sum(len(each.value) for _, each in storage.items())
                counted_s = time.monotonic()
            if count >= max_values or (held is not None and len(held.value) >= max_per_key):
                return False
        stored = bool(store(key, subkey, value, end_s))
        count += stored and known is None
        return stored

    storage.store_subkey = store_within_limits


class _Validator:
    """A hivemind record validator that checks each value stored on this node or returned by other nodes."""

    def __init__(self, value_key: ValueKey) -> None:
        hivemind = load_hivemind()
        self._value_key = value_key
        self._hash = hivemind.DHTID.generate
        self._pack = hivemind.MSGPackSerializer.dumps

    def validate(self, record: Any) -> bool:
        """Return whether a msgpack-encoded hivemind record is valid and is stored under the correct key and sub-key."""
        # The value is unpacked manually, because hivemind's deserializer would instantiate objects chosen by the
        # sender. In msgpack, bytes have a header of two bytes (type 0xc4) or of three bytes (type 0xc5).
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
