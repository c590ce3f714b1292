"""A DHT node with a server of its own, and without the rest of a peer's network."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from peer.net.addresses import LOOPBACK, format_multiaddr
from peer.net.client import refuse_stream
from peer.net.dht import Dht
from peer.net.dht_transport import DhtTransport
from peer.net.dialer import Dialer
from peer.net.grpc_transport import GrpcTransport
from peer.net.identity import Identity


class LoneTransport(DhtTransport):
    """Carries a node's calls, and announces the given host."""

    def __init__(self, identity: Identity, host: str = LOOPBACK) -> None:
        self.server = GrpcTransport(identity)
        super().__init__(self.server, Dialer(self.server))
        self.list_own_addresses = lambda: [self.server.address(host)]

    @property
    def multiaddr(self) -> str:
        return format_multiaddr(self.list_own_addresses()[0])

    async def listen(self, port: int = 0) -> LoneTransport:
        await self.server.start(refuse_stream, port, dht=self)
        return self

    async def close(self) -> None:
        await super().close()
        await self.server.close()


class LoneNode(Dht):
    """The node of a home folder."""

    def __init__(self, home: Path, bootstraps: Sequence[str] = (), host: str = LOOPBACK, **options: Any) -> None:
        self.transport = LoneTransport(Identity.load(home), host)
        super().__init__(home, self.transport, bootstraps, **options)

    @property
    def port(self) -> int:
        return self.transport.server.port

    async def start(self, port: int = 0) -> None:
        await self.transport.listen(port)
        await super().start()
