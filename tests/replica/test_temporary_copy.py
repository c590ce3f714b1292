"""`peer.replica.temporary_copy`: copies of a model in memory, or on disk if memory is scarce."""

import sys
from pathlib import Path

import pytest
import torch

from peer.errors import OutOfMemory
from peer.replica.temporary_copy import temporary_copy
from peer.replica.validator import Validator
from peer.run.definition import Run
from tests.support.manual_replica import ManualReplica
from tests.support.small_disk import limit_file_size
from tests.support.small_machine import set_memory
from tests.support.tensors import normal

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def mapped_files(folder: Path) -> int:
    return Path("/proc/self/maps").read_text().count(str(folder))


@linux_only
@pytest.mark.parametrize(("available_bytes", "files"), [(1e9, 0), (8e6, 1)])
def test_a_copy_is_exact_and_independent_and_leaves_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, available_bytes: float, files: int
) -> None:
    set_memory(monkeypatch, 16e9, available_bytes)
    tensors = {
        "mask": torch.tensor([True, False, True]),
        "count": torch.tensor(2**40),
        "half": normal(3).bfloat16(),
        "transposed": normal(1100, 1000).T.requires_grad_(),
        "empty": torch.zeros(0, 3),
    }
    expected = {name: each.detach().clone() for name, each in tensors.items()}
    copy = temporary_copy(tensors, tmp_path)
    for each in tensors.values():
        each.detach().zero_()
    torch.testing.assert_close(copy, expected, rtol=0, atol=0)
    assert mapped_files(tmp_path) == files and not list(tmp_path.iterdir())
    del copy
    assert not mapped_files(tmp_path)


@linux_only
def test_without_free_memory_the_own_weights_wait_on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    set_memory(monkeypatch, 16e9, 0)
    weight = torch.ones(1000)
    files = []

    def evaluate() -> float:
        files.append(mapped_files(tmp_path))
        return float(weight.mean())

    replica = ManualReplica(Run("test", rounds=10, inner_steps=1), {"w": weight})
    validator = Validator(replica, evaluate, print, folder=tmp_path)
    assert validator.measure_privately({"w": torch.full((1000,), 3.0)}) == 3
    assert weight.eq(1).all() and files == [1]

    with limit_file_size(100), pytest.raises(OutOfMemory, match="nor on the disk"):
        temporary_copy({"w": weight}, tmp_path)
