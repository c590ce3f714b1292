"""A file that collects the decoded blocks of a state in any order, and survives a crash at any moment.

The file begins with one fixed-size entry per block, which holds the block's source and a checksum. The decoded state
follows. Nothing is flushed to disk explicitly: a block whose checksum does not match is simply missing.
"""

import errno
import os
import struct
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from threading import Lock
from typing import BinaryIO, NamedTuple

import torch

from peer.replica.state import State
from peer.statesync.blocks import BlockLayout, BlockValues
from peer.system import files

_SOURCE = struct.Struct("<32sQQ")
_CHECKSUM = struct.Struct("<I")
_ENTRY_BYTES = _SOURCE.size + _CHECKSUM.size


class BlockSource(NamedTuple):
    """Where a block came from: the donor's peer id, and the snapshot and the round that the donor reported."""

    donor: str
    snapshot_id: int = 0
    round: int = 0


def file_bytes(layout: BlockLayout) -> int:
    """Return the size of a `StateFile`, which takes 8 bytes per quantized weight and 4 bytes per other element."""
    return _ENTRY_BYTES * len(layout.blocks) + 4 * layout.decoded_elements


class StateFile:
    """The blocks of one state on disk. The methods are thread-safe, and raise `OSError` if the disk fails.

    The constructor creates the file or verifies the blocks that it contains, which can take several seconds.

    Args:
        path: The file.
        layout: The layout of the state.
        model: Identifies the model. Blocks that were stored for another model or layout count as missing.

    Attributes:
        sources: The source of each stored block, keyed by the block's index. The dictionary is replaced on each change.
    """

    def __init__(self, path: Path, layout: BlockLayout, model: str = "") -> None:
        self.path = path
        self.layout = layout
        self.model = model
        self._seed = zlib.crc32(f"{model} {layout}".encode())
        self._table_bytes = _ENTRY_BYTES * len(layout.blocks)
        self._lock = Lock()
        path.touch(0o600)
        found = path.stat()
        free_bytes = files.free_bytes(path.parent)
        if free_bytes is not None and free_bytes < file_bytes(layout) - 512 * found.st_blocks:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with path.open("r+b") as file:
            file.truncate(max(found.st_size, file_bytes(layout)))
            self.sources = dict(self._verify(file))

    @property
    def is_complete(self) -> bool:
        """Whether all blocks are stored."""
        return len(self.sources) == len(self.layout.blocks)

    @property
    def donors(self) -> set[str]:
        """The peer ids of the donors of the stored blocks."""
        return {source.donor for source in self.sources.values()}

    def write(self, index: int, values: BlockValues, source: BlockSource) -> None:
        """Store a block of CPU tensors, unless the block is already stored."""
        parts = [tensor.numpy().data for tensors in values for tensor in tensors]
        packed = _SOURCE.pack(source.donor.encode(), source.snapshot_id, source.round)
        checksum = self._checksum([packed, *parts])
        with self._lock:
            if index in self.sources:
                return
            with self.path.open("r+b") as file:
                for (position, _), part in zip(self._ranges(index), parts, strict=True):
                    file.seek(position)
                    file.write(part)
                file.seek(index * _ENTRY_BYTES)
                file.write(packed + checksum)
            self.sources = self.sources | {index: source}

    def find_blocks(self, is_wanted: Callable[[BlockSource], bool]) -> set[int]:
        """Return the indices of the stored blocks that have certain sources."""
        return {index for index, source in self.sources.items() if is_wanted(source)}

    def discard(self, unwanted: Collection[int]) -> None:
        """Mark the blocks with the given indices as missing."""
        with self._lock, self.path.open("r+b") as file:
            self.sources = {index: source for index, source in self.sources.items() if index not in unwanted}
            for index in unwanted:
                file.seek(index * _ENTRY_BYTES)
                file.write(bytes(_ENTRY_BYTES))

    def map(self) -> State:
        """Return the tensors of a complete file without reading them. They stay valid if the file is deleted."""
        count = file_bytes(self.layout) // 4
        mapped = torch.from_file(str(self.path), shared=False, size=count, dtype=torch.float32, device="cpu")
        return self.layout.unpack(mapped[self._table_bytes // 4 :])

    def _verify(self, file: BinaryIO) -> Iterator[tuple[int, BlockSource]]:
        table = file.read(self._table_bytes)
        for index in range(len(self.layout.blocks)):
            entry = table[index * _ENTRY_BYTES : (index + 1) * _ENTRY_BYTES]
            if not any(entry):
                continue
            packed = entry[: _SOURCE.size]
            parts = [os.pread(file.fileno(), size, position) for position, size in self._ranges(index)]
            if self._checksum([packed, *parts]) == entry[_SOURCE.size :]:
                donor, snapshot_id, round = _SOURCE.unpack(packed)
                yield index, BlockSource(donor.rstrip(b"\0").decode(errors="replace"), snapshot_id, round)

    def _ranges(self, index: int) -> list[tuple[int, int]]:
        """Return the position and the size in bytes of each tensor of a block."""
        block = self.layout.blocks[index]
        return [(self._table_bytes + 4 * offset, 4 * each.length) for each in block for offset in each.offsets]

    def _checksum(self, parts: Iterable[bytes | memoryview]) -> bytes:
        checksum = self._seed
        for part in parts:
            checksum = zlib.crc32(part, checksum)
        return _CHECKSUM.pack(checksum)
