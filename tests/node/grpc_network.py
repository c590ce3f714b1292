"""A network for in-process daemons, with records on a `MemoryHub` and streams over gRPC with TLS."""

from peer.net.base import Serve, Stream
from peer.net.grpc_transport import GrpcTransport
from peer.net.identity import Identity
from peer.net.memory_network import MemoryHub, MemoryNetwork


class GrpcNetwork(MemoryNetwork):
    """One peer's network, whose streams are authenticated with its identity key."""

    def __init__(self, hub: MemoryHub, identity: Identity) -> None:
        super().__init__(hub, identity.peer_id)
        self._rpc = GrpcTransport(identity)

    async def start(self, serve: Serve) -> None:
        await super().start(serve)
        await self._rpc.start(serve)

    @property
    def addresses(self) -> tuple[str, ...]:
        return (self._rpc.address(),)

    async def dial(self, address: str, timeout_s: float) -> Stream:
        return await self._rpc.dial(address, timeout_s)

    async def close(self) -> None:
        await self._rpc.close()
        await super().close()
