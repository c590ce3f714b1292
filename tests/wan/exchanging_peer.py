"""A program that averages a large tensor over gRPC with the other hosts, without training and without a DHT.

Its arguments are a folder for the event log, the number of its host, and the addresses of all hosts that run it.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from peer.net.addresses import parse_peer, with_key
from peer.net.base import Serve, Stream
from peer.net.grpc_transport import GrpcTransport
from peer.net.identity import Identity, peer_id_of
from peer.net.ledbat import Bandwidth
from peer.net.memory_network import MemoryHub
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary
from peer.net.uplink import Uplink
from tests.averaging.exchange_peer import RUN, ExchangePeer, training
from tests.averaging.faulty_stream import FaultyNetwork

PORT = 7700
UNCOMPRESSED = replace(RUN, round_seconds=120.0, exchange=replace(RUN.exchange, codec="none"))
SHAPES: dict[str, tuple[int, ...]] = {"w": (2048, 4800)}
"""Without compression, a sweep uploads 39 MB, which is as much as for gpt-125m but takes far less CPU time."""


def identity_of(host: int) -> Identity:
    return Identity(host.to_bytes(32))


class GrpcNetwork(FaultyNetwork):
    """Real streams, and a fixed list of members that all have the state `summary`."""

    summary: StateSummary

    def __init__(self, host: int, addresses: list[str]) -> None:
        super().__init__(MemoryHub(), identity_of(host).peer_id)
        self._transport = GrpcTransport(identity_of(host))
        self._uplink = Uplink()
        self._addresses = addresses

    @property
    def bandwidth(self) -> Bandwidth:
        return self._uplink.controller.bandwidth

    async def members(self, run_id: str, everyone: bool = False, including: Collection[str] = ()) -> list[Member]:
        found = []
        for host, address in enumerate(self._addresses):
            identity = identity_of(host)
            places = (with_key(identity.public_key, f"{address}:{PORT}"),)
            found.append(Member(run_id, identity.peer_id, places, 0, 0, self.now() + 60, Claims(state=self.summary)))
        return found

    async def start(self, serve: Serve) -> None:
        await super().start(serve)
        await self._transport.start(
            lambda each: serve(self._uplink.pace(each, each.peer_id, False)), PORT, listen="0.0.0.0"
        )

    async def dial(self, address: str, timeout_s: float) -> Stream:
        stream = await self._transport.dial(address, timeout_s)
        return self._uplink.pace(stream, peer_id_of(parse_peer(address)[0]), is_dialed=True)


async def main(folder: Path, host: int, addresses: list[str]) -> None:
    network = GrpcNetwork(host, addresses)
    peer = ExchangePeer(network, folder, UNCOMPRESSED, shapes=SHAPES)
    network.summary = peer.replica.summary
    async with training(peer):
        print("listening", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        await peer.averager.run()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]))
