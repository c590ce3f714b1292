"""Attacks on real nodes, run inside a network namespace of their own: `python -m tests.net.outsider ATTACK SOURCE`.

The namespace has a public and a private address, which stand for other machines. A connection to either also comes from
there, so SOURCE is both the address that the attacker dials and its own. The program prints the result.
"""

import asyncio
import socket
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from peer.errors import Unreachable
from peer.net import address_guard
from peer.net.addresses import LOOPBACK, Zone, format_multiaddr, is_loopback, with_key
from peer.net.base import dial_any
from peer.net.dht import sign_record
from peer.net.dialer import HEAD_START_S, AuthenticatedChannel, Dialer
from peer.net.grpc_transport import GrpcTransport
from peer.net.identity import Identity
from peer.net.network import Endpoint, InternetNetwork
from tests.net.discovery import record, record_of, wait_until
from tests.net.lone_node import LoneNode
from tests.net.streams import HELLO, S, ask, echo

PUBLIC, PRIVATE, METADATA = "203.0.113.5", "192.168.1.2", "169.254.169.254"
NAMES = {"loopback.test": LOOPBACK, "private.test": PRIVATE, "metadata.test": METADATA, "public.test": PUBLIC}


class Machine:
    """The nodes of a test, and a service that notes at which of the machine's addresses it has been dialed."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._service = stack.enter_context(socket.create_server(("", 0)))
        self._service.setblocking(False)
        self.port = self._service.getsockname()[1]

    def dialed(self) -> list[str]:
        found = set()
        with suppress(BlockingIOError):
            while True:
                with self._service.accept()[0] as connection:
                    found.add(connection.getsockname()[0])
        return sorted(found)

    async def peer(self, *bootstraps: str, **options: Any) -> InternetNetwork:
        endpoint = Endpoint([format_multiaddr(each) for each in bootstraps], port_mapping=False, **options)
        node = InternetNetwork(Identity.generate(), self._home(), endpoint)
        self._stack.push_async_callback(node.close)
        await node.start(echo)
        return node

    async def stranger(self, bootstrap: str, *claims: str) -> LoneNode:
        """Start a DHT node that has no ticket, and says that it is at the given "host:port" addresses."""
        node = LoneNode(self._home(), [format_multiaddr(bootstrap)])
        node.transport.list_own_addresses = lambda: [with_key(node.transport.public_key, each) for each in claims]
        self._stack.push_async_callback(node.close)
        await node.start()
        return node

    def _home(self) -> Path:
        return Path(self._stack.enter_context(tempfile.TemporaryDirectory()))


def at(node: InternetNetwork, host: str) -> str:
    return node._transport.address(host)


async def claim_names(machine: Machine, source: str) -> list[str]:
    """A caller says that it is at host names, and the node calls it back."""
    for name in NAMES:
        node = await machine.peer(secret="11" * 16)
        eve = await machine.stranger(at(node, source), f"{name}:{machine.port}")
        with suppress(Unreachable, TimeoutError):  # The service never answers.
            await asyncio.wait_for(node._dht_transport.call(eve.transport.public_key, "ping", b""), HEAD_START_S + 1.0)
    return machine.dialed()


async def publish_record(machine: Machine, source: str) -> list[str]:
    """A record points inward. The peer that reads it has only ever met a node on its own machine."""
    node = await machine.peer()
    ann = await machine.peer(at(node, LOOPBACK))
    eve = await machine.stranger(at(node, source))
    identity = Identity.generate()
    places = [f"{host}:{machine.port}" for host in (*NAMES, *NAMES.values())]
    addresses = tuple(with_key(identity.public_key, each) for each in places)
    lie = replace(record(identity), addresses=addresses, node=format_multiaddr(addresses[4]))
    assert await eve.publish(sign_record(lie, identity))
    (found,) = await ann.members("run")
    await asyncio.gather(*(ann.dial(each, 1.0) for each in found.addresses), return_exceptions=True)
    assert lie.node not in ann._dht._nodes_from_records or source == LOOPBACK
    return machine.dialed()


async def forward(machine: Machine, source: str) -> list[str]:
    """A caller asks the gateway for peers that listen on one address each."""
    node = await machine.peer()
    eve = Dialer(GrpcTransport(Identity.generate()))
    reached = []
    for host in (LOOPBACK, PRIVATE, PUBLIC):
        target = await machine.peer(at(node, host), listen=host, announce=host)
        with suppress(Unreachable):
            await (await eve._request_forward(at(node, source), target._identity.public_key, False)).close()
            reached.append(host)
    return reached


async def forward_to_names(machine: Machine, source: str) -> list[str]:
    """A node says that it is at host names, and an honest peer on the gateway's machine asks to be forwarded to it."""
    node = await machine.peer()
    places = [f"{name}:{machine.port}" for name in ("loopback.test", "private.test", "public.test")]
    eve = await machine.stranger(at(node, source), *places)
    transport = node._dht_transport
    for address in transport.addresses_of(eve.transport.public_key):
        opening = transport.dialer.open_pipe(AuthenticatedChannel(None, address, Zone.PUBLIC), [], Zone.MACHINE, True)
        with suppress(Unreachable, TimeoutError):  # The service never answers.
            await asyncio.wait_for(opening, 1.0)
    return machine.dialed()


async def meet(machine: Machine, source: str) -> list[str]:
    """Two honest peers announce a name for the address at which they have joined, and outsiders use the same node."""
    node = await machine.peer()
    await machine.stranger(at(node, PUBLIC))
    name = next(name for name, host in NAMES.items() if host == source)
    ann, ben = [await machine.peer(at(node, name), listen=source, announce=name) for _ in range(2)]
    await wait_until(lambda: bool(ann._dht_transport.addresses_of(ben._identity.public_key)))
    await ben.publish(replace(record_of(ben), addresses=(at(ben, name),)))
    (found,) = await ann.members("run")
    stream = await dial_any(ann, found.addresses)
    return [source] if await ask(stream) == HELLO and not stream.is_relayed else []


async def main(attack: str, source: str) -> None:
    async with asyncio.timeout(S), AsyncExitStack() as stack:
        print(*await globals()[attack](Machine(stack), source))


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for own in (PUBLIC, PRIVATE, METADATA):
        subprocess.run(f"ip addr add {own}/32 dev lo".split(), check=True)
    vars(address_guard)["is_own_address"] = is_loopback
    resolve = socket.getaddrinfo
    vars(socket)["getaddrinfo"] = lambda host, *args, **kwargs: resolve(NAMES.get(host, host), *args, **kwargs)
    asyncio.run(main(*sys.argv[1:]))
