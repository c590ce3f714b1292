"""DHT nodes and member records for tests, and utilities that wait for discovery."""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from peer.net.addresses import with_key
from peer.net.base import Member, Network
from peer.net.dht import Dht, sign_record
from peer.net.identity import Identity
from peer.net.records.liveness import LIFE_S
from tests.net.lone_node import LoneNode

ME = Identity(bytes(range(32)))
OTHER = Identity(bytes(32))

StartNode = Callable[..., Awaitable[LoneNode]]


def record(identity: Identity, life_s: float = 300.0, host: str = "203.0.113.5:7700") -> Member:
    """Return a record of the run "run"."""
    return Member("run", identity.peer_id, (with_key(identity.public_key, host),), 0, 0, time.time() + life_s)


def record_of(network: Network, run_id: str = "run", life_s: float = 300.0, round: int = 0) -> Member:
    """Return a record that a started network can publish."""
    return Member(run_id, network.peer_id, network.addresses, round, 0, time.time() + life_s)


def local(node: LoneNode | Network) -> list[str]:
    """Return the node's multiaddrs on loopback."""
    multiaddrs = [node.transport.multiaddr] if isinstance(node, LoneNode) else node.bootstraps
    return [text for text in multiaddrs if "/127.0.0.1/" in text]


async def wait_until(condition: Callable[[], bool | Awaitable[bool]]) -> None:
    """Wait until a sync or async function returns true."""
    while True:
        holds = condition()
        if await holds if inspect.isawaitable(holds) else holds:
            return
        await asyncio.sleep(0.02)


async def wait_for_records(nodes: Sequence[Dht | Network], *records: Member, run_id: str = "run") -> None:
    """Wait until each node finds exactly these records in a run."""
    for node in nodes:

        async def found(node: Dht | Network = node) -> bool:
            return {member for member in await node.members(run_id) if member.addresses} == set(records)

        await wait_until(found)


async def find_each_other(nodes: Sequence[Dht]) -> bool:
    """Publish a new record from each node, as peers do every few seconds; return whether each finds all of them."""
    identities = [Identity(bytes([number]) * 32) for number in range(len(nodes))]
    for node, identity in zip(nodes, identities, strict=True):
        member = replace(record(identity), expires_s=node.now() + LIFE_S)
        await node.publish(sign_record(member, identity))
    found = [{member.peer_id for member in await node.members("run")} for node in nodes]
    return all(each == {identity.peer_id for identity in identities} for each in found)
