"""Temporary copies of a model, which move to the disk when CPU memory is scarce."""

import mmap
import tempfile
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from peer.errors import OutOfMemory
from peer.replica.checkpoints.staging import ALIGNMENT_BYTES
from peer.replica.checkpoints.tensor_file import chunks_of
from peer.replica.state import Tensors, size_of
from peer.system import files, memory


def temporary_copy(tensors: Mapping[str, Tensor], folder: Path | None) -> Tensors:
    """Return a copy of dense tensors on the CPU.

    A copy that would take more than half of the available memory is mapped from an unnamed file, so the operating
    system can evict it. The file disappears with the tensors, or when the process ends.

    Args:
        tensors: Tensors on any device.
        folder: An existing folder for the file. If None, the copy is always kept in memory.

    Raises:
        OutOfMemory: If the file is needed and cannot be written.
    """
    size_bytes = size_of(tensors)
    if folder is None or not size_bytes or 2 * size_bytes <= memory.available_bytes():
        return {name: tensor.detach().to("cpu", copy=True) for name, tensor in tensors.items()}
    try:
        return _mapped_copy(tensors, folder)
    except OSError as error:
        advice = files.disk_error_advice(error, folder, size_bytes)
        raise OutOfMemory(f"a copy of the weights fits neither in memory nor on the disk: {advice}") from error


def _mapped_copy(tensors: Mapping[str, Tensor], folder: Path) -> Tensors:
    places = {}
    with tempfile.TemporaryFile(dir=folder) as file:
        for name, tensor in tensors.items():
            file.write(bytes(-file.tell() % ALIGNMENT_BYTES))
            start = file.tell()
            for _, values in chunks_of({name: tensor}):
                file.write(values.to("cpu", copy=True).view(torch.uint8).numpy().data)
            places[name] = slice(start, file.tell())
        file.flush()
        data = torch.frombuffer(mmap.mmap(file.fileno(), 0), dtype=torch.uint8)
    return {name: data[places[name]].view(tensor.dtype).view(tensor.shape) for name, tensor in tensors.items()}
