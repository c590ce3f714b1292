"""Collectives on many tensors at once, which travel in flat buckets of bounded size, as DDP's gradients do.

The number of collectives depends only on the number of bytes. A bucket is a run of bytes, so it may hold tensors of any
dtypes, and a large tensor spans several buckets.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from peer.distributed.job import LEADER, Job
from peer.replica.model_checks import is_dtensor, local_tensor
from peer.replica.state import Tensors, can_overwrite, size_of

BUCKET_BYTES = 25 * 2**20
"""Maximum size of a bucket, which is also DDP's default."""

ALIGNMENT_BYTES = 16


class Buckets:
    """Moves tensors between the ranks. All ranks must call the same methods, with the same shapes in the same order.

    A rank that has no use for a tensor may pass one on the meta device.

    Args:
        job: The job.
        device: Where the buckets are allocated. The process group must support it, but the tensors may be elsewhere.
    """

    def __init__(self, job: Job, device: torch.device) -> None:
        self.device = device
        self._job = job

    def broadcast(self, tensors: Mapping[str, Tensor], source: int = LEADER) -> None:
        """Overwrite the tensors with those of the rank `source`."""
        stream = _Stream(tensors.values())
        for bucket in self._allocate(size_of(tensors)):
            if self._job.rank == source:
                stream.pack(bucket)
            dist.broadcast(bucket, source)
            if self._job.rank != source:
                self._job.wait_for_collectives(self.device)
                stream.unpack(bucket)

    def reduce(self, tensors: Mapping[str, Tensor]) -> None:
        """Add the float32 tensors of the followers to those of the leader."""
        summands = _Stream(tensors.values())
        sums = _Stream(tensors.values())
        for bucket in self._allocate(size_of(tensors)):
            summands.pack(bucket)
            dist.reduce(bucket.view(torch.float32), LEADER)
            if self._job.is_leader:
                sums.unpack(bucket)
        self._job.wait_for_collectives(self.device)

    @torch.no_grad()
    def gather(self, tensors: Mapping[str, Tensor], wholes: Mapping[str, Tensor]) -> None:
        """Copy tensors to the leader's `wholes`. A sharded one is assembled, and any other is the leader's own."""
        unsharded, sharded = _split_by_sharding(tensors)
        if self._job.is_leader:
            for name, tensor in unsharded.items():
                wholes[name].copy_(tensor)
        for sharding, shards in sharded.items():
            if not sharding.includes_leader:
                continue
            own = _Stream(map(local_tensor, shards.values()))
            streams = sharding.split(shards, wholes) if self._job.is_leader else []
            for bucket in self._allocate(sharding.max_bytes(shards), sharding.size):
                own.pack(bucket)
                received = [torch.empty_like(bucket) for _ in streams]
                dist.gather(bucket, received or None, LEADER, sharding.group)
                self._job.wait_for_collectives(self.device)
                for stream, each in zip(streams, received, strict=True):
                    stream.unpack(each)

    @torch.no_grad()
    def scatter(self, tensors: Mapping[str, Tensor], wholes: Mapping[str, Tensor]) -> None:
        """Overwrite tensors, which may be sharded, with the leader's `wholes`."""
        unsharded, sharded = _split_by_sharding(tensors)
        if self._job.is_leader:
            for name, tensor in unsharded.items():
                tensor.data.copy_(wholes[name])
        self.broadcast({name: wholes[name] for name in unsharded} if self._job.is_leader else unsharded)
        for sharding, shards in sharded.items():
            own = _Stream(map(local_tensor, shards.values()))
            streams = sharding.split(shards, wholes) if self._job.is_leader else []
            for bucket in self._allocate(sharding.max_bytes(shards), sharding.size):
                if sharding.includes_leader:
                    sent = [stream.pack(torch.empty_like(bucket)) for stream in streams]
                    dist.scatter(bucket, sent or None, LEADER, sharding.group)
                for group in sharding.replica_groups:
                    dist.broadcast(bucket, group=group, group_src=0)
                own.unpack(bucket)

    def _allocate(self, size_bytes: int, parts: int = 1) -> Iterator[Tensor]:
        """Yield the buckets for some bytes, which share one buffer. The leader holds `parts` of them at once."""
        max_bytes = BUCKET_BYTES // parts // ALIGNMENT_BYTES * ALIGNMENT_BYTES
        buffer = torch.empty(min(size_bytes, max_bytes), dtype=torch.uint8, device=self.device)
        for start in range(0, size_bytes, max_bytes):
            yield buffer[: size_bytes - start]


class _Stream:
    """The bytes of some tensors, one after another, which are either packed or unpacked."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._tensors = deque(each for each in tensors if each.numel())
        self._dense = torch.empty(0)  # the first tensor, or a contiguous copy of it
        self._position = 0  # in its bytes

    def pack(self, bucket: Tensor) -> Tensor:
        """Copy the next bytes to a bucket, and return it. The bucket is not filled if the stream ends."""
        for own, packed in self._advance(bucket):
            packed.copy_(own)
        return bucket

    def unpack(self, bucket: Tensor) -> None:
        """Overwrite the next bytes with those of a bucket."""
        for own, packed in self._advance(bucket):
            own.copy_(packed)
            tensor = self._tensors[0]
            if self._position < tensor.nbytes or tensor.is_contiguous():
                continue
            if can_overwrite(tensor, self._dense):
                tensor.data.copy_(self._dense)
            else:
                tensor.data = self._dense

    def _advance(self, bucket: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the next bytes of each tensor, together with their place in a bucket."""
        offset = 0
        end = bucket.numel()
        while self._tensors and offset < end:
            tensor = self._tensors[0]
            if not self._position:
                self._dense = tensor.data.contiguous()
            own = self._dense.as_strided((tensor.numel(),), (1,)).view(torch.uint8)
            count = min(tensor.nbytes - self._position, end - offset)
            if count < tensor.nbytes:
                own = own[self._position : self._position + count]
            self._position += count
            yield own, bucket[offset : offset + count]
            offset += count
            if self._position == tensor.nbytes:
                self._tensors.popleft()
                self._position = 0


class _Sharding(NamedTuple):
    """A device mesh, and the dimension of it over which some DTensors are sharded. HSDP replicates them on another."""

    mesh: Any
    axis: int

    @property
    def size(self) -> int:
        """Number of shards of each tensor."""
        return int(self.mesh.size(self.axis))

    @property
    def group(self) -> Any:
        """The ranks that hold one whole copy together with this one."""
        return self.mesh.get_group(self.axis)

    @property
    def replica_groups(self) -> list[Any]:
        """The groups of ranks that hold the same shards as this one."""
        return [self.mesh.get_group(axis) for axis in range(self.mesh.ndim) if axis != self.axis]

    @property
    def includes_leader(self) -> bool:
        """Whether the leader is in `group`."""
        return LEADER in dist.get_process_group_ranks(self.group)

    def max_bytes(self, shards: Mapping[str, Any]) -> int:
        """Return the size of the first rank's shards, which are the largest."""
        total = 0
        for shard in shards.values():
            if length := shard.shape[shard.placements[self.axis].dim]:
                total += math.ceil(length / self.size) * shard.numel() // length * shard.element_size()
        return total

    def split(self, shards: Mapping[str, Any], wholes: Mapping[str, Tensor]) -> list[_Stream]:
        """Return the parts of the whole tensors that each rank of `group` holds. The last ranks may hold none."""
        chunks = [wholes[name].data.chunk(self.size, shard.placements[self.axis].dim) for name, shard in shards.items()]
        return [_Stream(each[rank] for each in chunks if rank < len(each)) for rank in range(self.size)]


def _split_by_sharding(tensors: Mapping[str, Any]) -> tuple[Tensors, dict[_Sharding, Tensors]]:
    """Return the tensors that each rank holds whole, and the others, grouped by their sharding."""
    unsharded: Tensors = {}
    sharded: dict[_Sharding, Tensors] = defaultdict(dict)
    for name, tensor in tensors.items():
        placements = tensor.placements if is_dtensor(tensor) else ()
        if axes := [axis for axis, placement in enumerate(placements) if placement.is_shard()]:
            sharded[_Sharding(tensor.device_mesh, axes[0])][name] = tensor
        else:
            unsharded[name] = local_tensor(tensor)
    return unsharded, sharded
