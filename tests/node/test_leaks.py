"""Hundreds of in-process gRPC exchanges, half of which fail, leak no memory, threads or files."""

import asyncio
import gc
import os
from collections import Counter
from collections.abc import Sequence
from itertools import chain
from pathlib import Path

import pytest
import torch

from peer.errors import Unreachable
from peer.net.base import Stream
from peer.net.grpc_transport import OutboundStream
from peer.net.identity import Identity
from peer.net.records.member import Member
from peer.net.wire.peer_pb2 import Message
from peer.system.cpu import release_freed_memory
from tests.node.grpc_network import GrpcNetwork
from tests.support.forwarding_stream import ForwardingStream
from tests.support.memory_swarm import DEADLINE_S, MemorySwarm, real_time_run

EXCHANGES = 640
"""Enough for a leak to exceed the allocator's own growth, which takes about 400 exchanges and up to 30 MB."""

LEAKS = {"descriptors": 1, "threads": 1, "tasks": 1, "tensors": 4, "objects": 10, "memory_bytes": 512_000, "files": 1}
"""The smallest leak that an exchange could cause."""


def resources(folder: Path) -> dict[str, int]:
    """Count this process's resources after garbage collection, and the files in a folder."""
    gc.collect()
    release_freed_memory()
    # The list of objects must not outlive one C call: another thread cannot resize a tuple that the list refers to.
    types = Counter(map(type, chain.from_iterable(map(gc.get_objects, [None]))))
    status = Path("/proc/self/status").read_text().split()
    return {
        "descriptors": len(os.listdir("/proc/self/fd")),
        "threads": int(status[status.index("Threads:") + 1]),
        "tasks": len(asyncio.all_tasks()),
        "tensors": sum(count for kind, count in types.items() if issubclass(kind, torch.Tensor)),
        "objects": types.total(),
        "memory_bytes": 1024 * int(status[status.index("RssAnon:") + 1]),  # excluding mapped files
        "files": sum(len(names) for _, _, names in os.walk(folder)),
    }


def lowest(samples: Sequence[dict[str, int]]) -> dict[str, int]:
    """Return the minimum of each resource, to ignore transient usage."""
    return {name: min(sample[name] for sample in samples) for name in LEAKS}


class BreakingStream(ForwardingStream):
    """A stream that breaks on both sides after receiving the given number of messages."""

    def __init__(self, stream: Stream, messages: int) -> None:
        super().__init__(stream)
        self._left = messages

    async def receive(self, timeout_s: float) -> Message | None:
        if not self._left:
            assert isinstance(self._stream, OutboundStream)
            await self._stream.abort()
            raise Unreachable("the stream broke")
        self._left -= 1
        return await super().receive(timeout_s)


class BreakingNetwork(GrpcNetwork):
    """Every second dialed stream breaks, after 0 to 5 messages."""

    dialed = 0

    async def dial(self, address: str, timeout_s: float) -> Stream:
        stream = await super().dial(address, timeout_s)
        self.dialed += 1
        return BreakingStream(stream, self.dialed // 2 % 6) if self.dialed % 2 else stream


@pytest.mark.realtime
async def test_completed_and_failed_exchanges_leak_no_resources(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, real_time_run(rounds=100_000))
    ann, ben = (Identity(name.ljust(32)) for name in (b"ann", b"ben"))
    for identity in (ann, ben):
        swarm.join(identity.peer_id, network=BreakingNetwork(swarm.hub, identity))
    await swarm.until(lambda: all(swarm.events(name, "exchange") for name in swarm.peers))
    averager, addresses = swarm.node(ann.peer_id).averager, swarm.peers[ben.peer_id].network.addresses
    partner = Member(swarm.run.run_id, ben.peer_id, addresses, 0, 0, 0.0)
    samples = []
    for number in range(EXCHANGES):
        await averager.initiator.offer(partner)
        async with asyncio.timeout(DEADLINE_S):  # Some offers are declined.
            while min(averager.counts.exchanges, averager.counts.failed) < number / 3:
                await averager.initiator.offer(partner)
        if number % 32 == 0:
            # The simulated DHT keeps every record, and the test's swarm every event. Neither is the peers' memory.
            swarm.hub.signed = dict(list(swarm.hub.signed.items())[-8:])
            for name, peer in swarm.peers.items():
                del peer.records[:-8], swarm.records[name][:-8]
            samples.append(resources(tmp_path))
    await swarm.stop()

    quarter = len(samples) // 4
    middle, late = lowest(samples[quarter : 2 * quarter]), lowest(samples[-quarter:])
    for name, leaked in LEAKS.items():  # half of the exchanges happened between the two samples
        assert late[name] - middle[name] < leaked * EXCHANGES / 4, name
