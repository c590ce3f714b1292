"""`peer.distributed.job` in a single process."""

import queue
import threading
from collections.abc import Iterator

import pytest
import torch
import torch.distributed as dist

from peer.distributed.job import Job

DEADLINE_S = 30.0


@pytest.fixture
def groups() -> Iterator[list[dist.ProcessGroup | None]]:
    """The default process group, and two further ones as HSDP creates them."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
    yield [dist.group.WORLD, dist.new_group([0]), dist.new_group([0])]  # type: ignore[list-item]
    dist.destroy_process_group()


def test_a_fault_aborts_all_process_groups_of_a_gpu_at_once(
    monkeypatch: pytest.MonkeyPatch, groups: list[dist.ProcessGroup]
) -> None:
    aborted = queue.SimpleQueue[dist.ProcessGroup]()
    together = threading.Barrier(len(groups))

    def abort(group: dist.ProcessGroup) -> None:
        together.wait(DEADLINE_S)  # NCCL's aborts may wait for each other.
        aborted.put(group)

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(dist.ProcessGroup, "abort", abort)
    job = Job()
    job.gather(None)
    job.fail(ValueError("a bad batch"))
    assert {aborted.get(timeout=DEADLINE_S) for _ in groups} == set(groups)
    job.close()
