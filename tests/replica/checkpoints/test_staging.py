"""Any state passes to the disk through a buffer of bounded size."""

import hashlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close

from peer.errors import Cancelled
from peer.replica.checkpoints import staging, tensor_file
from peer.replica.checkpoints.staging import BLOCK_BYTES, OVERHEAD_BYTES, Blocks, StagedChunks, StagingBuffer
from peer.replica.checkpoints.tensor_file import CHUNK_BYTES
from peer.replica.state import Tensors
from tests.support.waiting import wait_until

CAPACITY_BYTES = 2 * CHUNK_BYTES


def fill_and_close(staged: StagedChunks, tensors: Tensors) -> None:
    try:
        staged.fill(tensor_file.chunks_of(tensors), tensor_file.layout_of(tensors).size_bytes, Blocks())
    finally:
        staged.close()


def test_tensors_larger_than_the_buffer_arrive_in_a_file_that_safetensors_reads(tmp_path: Path) -> None:
    tensors = {
        "mask": torch.tensor([True, False, True]),
        "double": torch.rand(3, dtype=torch.float64),
        "large": torch.arange(BLOCK_BYTES // 4 + 5, dtype=torch.int32),
        "transposed": torch.randn(3, 5).t().bfloat16(),
        "expanded": torch.ones(1).expand(7),
        "sparse": torch.eye(3).to_sparse(),
        "empty": torch.empty(0, 2),
        "scalar": torch.tensor(2.0),
    }
    path = tmp_path / "tensors"
    layout = tensor_file.layout_of(tensors)
    buffer = StagingBuffer()
    staged = StagedChunks(buffer, OVERHEAD_BYTES + CAPACITY_BYTES)
    with ThreadPoolExecutor(1) as trainer:
        filling = trainer.submit(fill_and_close, staged, tensors)
        wait_until(lambda: buffer.used_bytes > CAPACITY_BYTES - CHUNK_BYTES or filling.done())
        was_waiting = not filling.done() and buffer.used_bytes <= CAPACITY_BYTES
        sha256 = tensor_file.write(path, layout, staged)
    assert was_waiting
    assert buffer.used_bytes == 0
    assert_close(load_file(path), {name: each.to_dense() for name, each in tensors.items()}, rtol=0, atol=0)
    assert sha256 == hashlib.sha256(path.read_bytes()).hexdigest()
    assert layout.size_bytes == path.stat().st_size


def test_a_writer_that_fails_releases_the_training_thread_and_the_memory() -> None:
    buffer = StagingBuffer()
    staged = StagedChunks(buffer, OVERHEAD_BYTES + CAPACITY_BYTES)
    with ThreadPoolExecutor(1) as trainer:
        filling = trainer.submit(fill_and_close, staged, {"w": torch.zeros(CAPACITY_BYTES)})
        wait_until(lambda: buffer.used_bytes == CAPACITY_BYTES)
        staged.discard()
        filling.result()
    assert buffer.used_bytes == 0


def test_a_file_whose_chunks_end_early_is_not_completed(tmp_path: Path) -> None:
    tensors = {"a": torch.ones(2), "b": torch.ones(2)}
    with pytest.raises(Cancelled):
        tensor_file.write(tmp_path / "tensors", tensor_file.layout_of(tensors), iter([("a", tensors["a"])]))


@pytest.mark.parametrize(
    ("checkpoint_gb", "available_gb", "expected_gb"),
    [(8.9, 13, 9), (8.9, 2, 0.75), (8.9, 0, 0.13), (1, 60, 2.07), (0, 60, 0.13)],
)
def test_checkpointing_leaves_a_gigabyte_and_a_quarter_of_the_remaining_memory(
    checkpoint_gb: float, available_gb: float, expected_gb: float
) -> None:
    assert round(staging.host_bytes(int(checkpoint_gb * 1e9), int(available_gb * 1e9)) / 1e9, 2) == expected_gb
