"""A bounded buffer in CPU memory that carries checkpoints from the training thread to the thread that writes them.

The writer starts with the first chunk, and memory is returned to the operating system as soon as it has been written.
If a checkpoint fits into the buffer, training waits for one copy. Otherwise, training also waits until the writer has
taken the excess. A model of any size can therefore be saved on a machine with little memory.

`torch.distributed.checkpoint.async_save` is not used, because it stages the entire state, pickles its metadata and
computes no checksums.
"""

import mmap
from collections import deque
from collections.abc import Iterable
from contextlib import suppress

import torch
from torch import Tensor

from peer.replica.checkpoints.tensor_file import CHUNK_BYTES, Chunk
from peer.system import runtime

BLOCK_BYTES = 32 << 20
"""The unit in which memory is requested from the operating system."""

OVERHEAD_BYTES = 2 * BLOCK_BYTES + CHUNK_BYTES
"""Memory in addition to the staged chunks: the partly used first and last blocks, and the writer's current chunk."""

RESERVED_BYTES = 1_000_000_000
MAX_SHARE = 0.75
"""The buffer takes at most this share of the available memory in excess of `RESERVED_BYTES`."""

MIN_HOST_BYTES = 128 << 20
ALIGNMENT_BYTES = 16


def host_bytes(checkpoint_bytes: int, available_bytes: int) -> int:
    """Return the peak CPU memory that checkpointing uses, in bytes.

    Checkpointing needs `MIN_HOST_BYTES`. To shorten the stall, it uses up to `MAX_SHARE` of the spare memory, but no
    more than two checkpoints take, because a peer saves both before and after it replaces its state. The memory is held
    only during a save and the round before it. Loading needs none, because checkpoints are memory-mapped.

    Args:
        checkpoint_bytes: Size of a full checkpoint.
        available_bytes: CPU memory that nothing else uses. Pass 0 to obtain the minimum.
    """
    spare_bytes = int(MAX_SHARE * (available_bytes - RESERVED_BYTES))
    return max(MIN_HOST_BYTES, min(2 * checkpoint_bytes + OVERHEAD_BYTES, spare_bytes))


class StagingBuffer:
    """The memory that all staged checkpoints share. One thread fills the buffer, and another thread empties it.

    Attributes:
        changed: The condition that guards the buffer and its queues.
        used_bytes: Total size of the chunks that are waiting for the writer.
    """

    def __init__(self) -> None:
        self.changed = runtime.current().condition()
        self.used_bytes = 0


class Blocks:
    """The source of memory for one checkpoint.

    Copying into newly allocated memory causes page faults, which take several times as long as the copy itself.
    `preallocate` touches each page in advance on another thread, so that the training thread does not wait for them.
    """

    def __init__(self) -> None:
        self._ready: deque[Tensor] = deque()
        self._is_stopped = False

    @property
    def ready_bytes(self) -> int:
        """Total size of the preallocated blocks."""
        return len(self._ready) * BLOCK_BYTES

    def preallocate(self, size_bytes: int) -> None:
        """Make up to `size_bytes` of memory resident. Returns early if `stop` is called or memory runs out."""
        with suppress(OSError):
            while not self._is_stopped and self.ready_bytes + BLOCK_BYTES <= size_bytes:
                block = _allocate(BLOCK_BYTES)
                block[:: mmap.PAGESIZE] = 0
                self._ready.append(block)

    def stop(self) -> None:
        """Stop preallocating. This method can be called from any thread."""
        self._is_stopped = True

    def take(self, size_bytes: int) -> Tensor:
        """Return a preallocated block, or else a new block of `size_bytes`, but at most `BLOCK_BYTES`."""
        return self._ready.popleft() if self._ready else _allocate(min(BLOCK_BYTES, _aligned(size_bytes)))


class StagedChunks:
    """The queue of one checkpoint's chunks. The training thread calls `fill`, and the writer iterates.

    Args:
        buffer: The buffer that the chunks count against.
        max_bytes: Maximum memory of the whole buffer while this queue is filled (see `host_bytes`).
    """

    def __init__(self, buffer: StagingBuffer, max_bytes: int) -> None:
        self._buffer = buffer
        self._capacity_bytes = max_bytes - OVERHEAD_BYTES
        self._chunks: deque[Chunk] = deque()
        self._is_open = True

    def fill(self, chunks: Iterable[Chunk], size_bytes: int, blocks: Blocks) -> None:
        """Copy `chunks`, whose total size is about `size_bytes`, into `blocks`. Waits while the buffer is full.

        Returns early if the writer discards the queue.

        Raises:
            OSError: If no memory can be allocated.
        """
        free = torch.empty(0, dtype=torch.uint8, device="cpu")
        for name, chunk in chunks:
            rest = chunk
            while len(rest):  # A chunk is split at the end of a block.
                if not self._wait_for_room(rest.nbytes):
                    return
                if not len(free):
                    free = blocks.take(size_bytes)
                count = min(len(rest), len(free) // rest.itemsize)
                copy = free.view(rest.dtype)[:count].copy_(rest[:count])
                self._append(name, copy)
                free = free[_aligned(copy.nbytes) :]
                rest = rest[count:]

    def close(self) -> None:
        """Mark the end of the chunks. The writer still receives those that have been staged."""
        with self._buffer.changed:
            self._is_open = False
            self._buffer.changed.notify_all()

    def discard(self) -> None:
        """Close the queue and free the chunks that have not been written."""
        self.close()
        for _ in self:
            pass

    def __iter__(self) -> StagedChunks:
        return self

    def __next__(self) -> Chunk:
        buffer = self._buffer
        with buffer.changed:
            buffer.changed.wait_for(lambda: self._chunks or not self._is_open)
            if not self._chunks:
                raise StopIteration
            name, values = self._chunks.popleft()
            buffer.used_bytes -= values.nbytes
            buffer.changed.notify_all()
        return name, values

    def _wait_for_room(self, size_bytes: int) -> bool:
        """Wait until a chunk fits into the buffer. Returns False if the queue is closed first."""
        buffer = self._buffer
        with buffer.changed:
            buffer.changed.wait_for(lambda: not self._is_open or buffer.used_bytes + size_bytes <= self._capacity_bytes)
            return self._is_open

    def _append(self, name: str, values: Tensor) -> None:
        with self._buffer.changed:
            if self._is_open:
                self._chunks.append((name, values))
                self._buffer.used_bytes += values.nbytes
                self._buffer.changed.notify_all()


def _aligned(size_bytes: int) -> int:
    return size_bytes + -size_bytes % ALIGNMENT_BYTES


def _allocate(size_bytes: int) -> Tensor:
    """Return a block that is unmapped when its last view is deleted. Memory from malloc might stay in the heap."""
    block = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE)
    with suppress(AttributeError, OSError):  # Huge pages reduce page faults, but are available only on Linux.
        block.madvise(mmap.MADV_HUGEPAGE)
    return torch.frombuffer(block, dtype=torch.uint8)
