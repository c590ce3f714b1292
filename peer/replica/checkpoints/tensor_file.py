"""Write a safetensors file from a stream of chunks, and hash it in the same pass.

`safetensors.torch.save_file` needs all tensors in CPU memory at once, and its output would have to be read again to
compute a checksum. The files that this module writes are read with the safetensors library.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor

from peer.errors import Cancelled
from peer.system import files

CHUNK_BYTES = 4 << 20
"""Maximum size of a chunk."""

Chunk = tuple[str, Tensor]
"""The name of a tensor, and a one-dimensional run of its elements on any device."""


@dataclass(frozen=True)
class FileLayout:
    """The header of a safetensors file, and the size of the data that follows it."""

    header: bytes
    data_bytes: int

    @property
    def size_bytes(self) -> int:
        """Size of the file in bytes."""
        return len(self.header) + self.data_bytes


def layout_of(tensors: Mapping[str, Tensor]) -> FileLayout:
    """Return the layout of the file that holds `tensors`. The elements of the tensors are not read."""
    entries = {}
    end = 0
    for name, tensor in _in_file_order(tensors):
        start = end
        end += tensor.numel() * tensor.element_size()
        entries[name] = {"dtype": _dtype_name(tensor.dtype), "shape": tensor.shape, "data_offsets": (start, end)}
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return FileLayout(len(text).to_bytes(8, "little") + text, end)


def chunks_of(tensors: Mapping[str, Tensor]) -> Iterator[Chunk]:
    """Yield the data of the file that holds `tensors`. The chunks of a contiguous tensor are views, not copies."""
    for name, tensor in _in_file_order(tensors):
        if tensor.numel():
            for values in torch.split(tensor.detach().to_dense().reshape(-1), CHUNK_BYTES // tensor.element_size()):
                yield name, values


def write(path: Path, layout: FileLayout, chunks: Iterator[Chunk]) -> str:
    """Write a file, flush it to disk, and return its hexadecimal SHA-256 digest.

    Args:
        path: The file to create.
        layout: The result of `layout_of`.
        chunks: The result of `chunks_of`. Any chunks that follow those of this file are left in the iterator.

    Raises:
        OSError: If the file cannot be written.
        Cancelled: If `chunks` ends before the file is complete.
    """
    digest = hashlib.sha256(layout.header)
    scratch = torch.empty(min(CHUNK_BYTES, layout.data_bytes), dtype=torch.uint8, device="cpu")
    missing_bytes = layout.data_bytes
    with path.open("wb") as file:
        file.write(layout.header)
        while missing_bytes:
            if (chunk := next(chunks, None)) is None:
                raise Cancelled
            _, values = chunk
            data = scratch[: values.nbytes]
            data.view(values.dtype).copy_(values)
            digest.update(data.numpy().data)
            file.write(data.numpy().data)
            missing_bytes -= values.nbytes
        file.flush()
        files.sync(file.fileno())
    return digest.hexdigest()


def _in_file_order(tensors: Mapping[str, Tensor]) -> list[tuple[str, Tensor]]:
    """Put wider data types first, so that every tensor is aligned although the format allows no padding."""
    return sorted(tensors.items(), key=lambda item: -item[1].element_size())


@cache
def _dtype_name(dtype: torch.dtype) -> str:
    """Return the name that safetensors uses for a data type. The library's own table is private."""
    example = safetensors.torch.save({"example": torch.zeros(1, dtype=dtype, device="cpu")})
    ((_, entry),) = safetensors.deserialize(example)  # type: ignore[no-untyped-call]
    return str(entry["dtype"])
