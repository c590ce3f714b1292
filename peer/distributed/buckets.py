"""Collectives on many tensors at once, which travel in flat buckets of bounded size, as DDP's gradients do.

The number of collectives depends only on the number of bytes. A bucket is a run of bytes, so it may hold tensors of any
dtypes, and a large tensor spans several buckets.
"""

import math
from collections import defaultdict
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
        self._routes: dict[_Sharding, _Route] = {}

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
    def gather(self, tensors: Mapping[str, Tensor], wholes: Mapping[str, Tensor], is_repeated: bool = False) -> None:
        """Copy tensors to the leader's `wholes`. A sharded one is assembled, and any other is the leader's own.

        If `is_repeated` is True, views of the tensors are kept for the next such call. Creating them takes several
        times as long as copying small tensors.
        """
        unsharded, sharded = _split_by_sharding(tensors)
        if self._job.is_leader:
            for name, tensor in unsharded.items():
                wholes[name].copy_(tensor)
        for sharding, shards in sharded.items():
            if not sharding.includes_leader:
                continue
            route = self._find_route(sharding, shards, wholes, is_repeated)
            for bucket in self._allocate(route.max_bytes, sharding.size):
                route.own.pack(bucket)
                received = [torch.empty_like(bucket) for _ in route.ranks]
                dist.gather(bucket, received or None, LEADER, sharding.group)
                self._job.wait_for_collectives(self.device)
                for stream, each in zip(route.ranks, received, strict=True):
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
            route = self._find_route(sharding, shards, wholes)
            for bucket in self._allocate(route.max_bytes, sharding.size):
                if sharding.includes_leader:
                    sent = [stream.pack(torch.empty_like(bucket)) for stream in route.ranks]
                    dist.scatter(bucket, sent or None, LEADER, sharding.group)
                for group in sharding.replica_groups:
                    dist.broadcast(bucket, group=group, group_src=0)
                route.own.unpack(bucket)

    def _find_route(
        self, sharding: _Sharding, shards: Tensors, wholes: Mapping[str, Tensor], is_repeated: bool = False
    ) -> _Route:
        """Return streams that are at their beginning. Those of a repeated call are reused unless a tensor has moved."""
        own = [local_tensor(each) for each in shards.values()]
        tensors = [*own, *(wholes[name] for name in shards if self._job.is_leader)]
        if is_repeated and (route := self._routes.get(sharding)) and route.has_memory_of(tensors):
            for stream in (route.own, *route.ranks):
                stream.rewind()
            return route
        ranks = sharding.split(shards, wholes) if self._job.is_leader else []
        route = _Route(_Stream(own), ranks, sharding.max_bytes(shards), [each.data for each in tensors])
        if is_repeated:
            self._routes[sharding] = route
        return route

    def _allocate(self, size_bytes: int, parts: int = 1) -> Iterator[Tensor]:
        """Yield the buckets for some bytes, which share one buffer. The leader holds `parts` of them at once."""
        max_bytes = BUCKET_BYTES // parts // ALIGNMENT_BYTES * ALIGNMENT_BYTES
        buffer = torch.empty(min(size_bytes, max_bytes), dtype=torch.uint8, device=self.device)
        for start in range(0, size_bytes, max_bytes):
            yield buffer[: size_bytes - start]


class _Stream:
    """The bytes of some tensors, one after another, which are either packed or unpacked.

    All tensors of a bucket are copied in one call, because a call takes longer than the copy of a small tensor.
    """

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._tensors = [each for each in tensors if each.numel()]
        self._views = [_view_bytes(each.data) if each.is_contiguous() else None for each in self._tensors]
        self.rewind()

    def rewind(self) -> None:
        """Go back to the first byte."""
        self._index = 0  # of the present tensor
        self._position = 0  # in its bytes
        self._dense = torch.empty(0)  # a copy of it, if it is not contiguous

    def pack(self, bucket: Tensor) -> Tensor:
        """Copy the next bytes to a bucket, and return it. The bucket is not filled if the stream ends."""
        own, packed, _ = self._advance(bucket)
        if own:
            torch._foreach_copy_(packed, own)
        return bucket

    def unpack(self, bucket: Tensor) -> None:
        """Overwrite the next bytes with those of a bucket."""
        own, packed, copied = self._advance(bucket)
        if own:
            torch._foreach_copy_(own, packed)
        for tensor, dense in copied:
            if can_overwrite(tensor, dense):
                tensor.data.copy_(dense)
            else:
                tensor.data = dense

    def _advance(self, bucket: Tensor) -> tuple[list[Tensor], list[Tensor], list[tuple[Tensor, Tensor]]]:
        """Move past the bytes that fit into a bucket.

        Returns:
            The bytes of each tensor, their places in the bucket, and the tensors that end in the bucket and are not
            contiguous, each with the copy to which its bytes belong.
        """
        runs = []
        counts = []
        copied = []
        room = bucket.numel()
        while room and self._index < len(self._tensors):
            tensor = self._tensors[self._index]
            own = view = self._views[self._index]
            if own is None:
                if not self._position:
                    self._dense = tensor.data.contiguous()
                own = _view_bytes(self._dense)
            size_bytes = tensor.nbytes
            count = min(size_bytes - self._position, room)
            runs.append(own if count == size_bytes else own[self._position : self._position + count])
            counts.append(count)
            room -= count
            self._position += count
            if self._position == size_bytes:
                self._index += 1
                self._position = 0
                if view is None:
                    copied.append((tensor, self._dense))
                    self._dense = torch.empty(0)
        return runs, list(bucket[: sum(counts)].split_with_sizes(counts)), copied


def _view_bytes(dense: Tensor) -> Tensor:
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


class _Route(NamedTuple):
    """The streams between some shards and their whole tensors.

    Attributes:
        own: This rank's shards.
        ranks: On the leader, each rank's parts of the whole tensors.
        max_bytes: The size of the longest stream of any rank.
        aliases: The memory of the shards and of the whole tensors, as it was when the streams were created.
    """

    own: _Stream
    ranks: list[_Stream]
    max_bytes: int
    aliases: list[Tensor]

    def has_memory_of(self, tensors: list[Tensor]) -> bool:
        """Return whether the streams still refer to these tensors."""
        return len(tensors) == len(self.aliases) and all(map(Tensor.is_set_to, tensors, self.aliases, strict=True))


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
        size = self.size
        total = 0
        for shard in shards.values():
            if length := shard.shape[shard.placements[self.axis].dim]:
                total += math.ceil(length / size) * shard.nbytes // length
        return total

    def split(self, shards: Mapping[str, Any], wholes: Mapping[str, Tensor]) -> list[_Stream]:
        """Return the parts of the whole tensors that each rank of `group` holds. The last ranks may hold none."""
        size = self.size
        chunks = [wholes[name].data.chunk(size, shard.placements[self.axis].dim) for name, shard in shards.items()]
        return [_Stream(each[rank] for each in chunks if rank < len(each)) for rank in range(size)]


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
