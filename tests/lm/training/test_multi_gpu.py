"""`peer.lm.training.multi_gpu`: several processes match the gradients of a single process."""

from pathlib import Path

import pytest
import torch

from peer.lm.training.multi_gpu import choose_collective_backend, choose_rank_device
from tests.support.jobs import start_job
from tests.support.process_swarm import Processes


@pytest.mark.realtime
def test_multi_process_gradients_match_a_single_process(processes: Processes) -> None:
    job = start_job(processes, "job", 3, Path(__file__).with_name("multi_gpu_process.py"))
    job.succeed()
    assert "the same as one" in job.log(0)


@pytest.mark.parametrize(
    ("names", "gpus", "local_rank", "device"),
    [
        ("auto", 4, "2", "cuda:2"),
        ("auto", 1, None, "cuda:0"),
        ("cuda:2,cuda:3", 4, "1", "cuda:3"),
        ("cpu", 4, "1", "cpu"),
    ],
)
def test_a_rank_uses_a_device_that_its_machine_has(
    monkeypatch: pytest.MonkeyPatch, names: str, gpus: int, local_rank: str | None, device: str
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    if local_rank:
        monkeypatch.setenv("LOCAL_RANK", local_rank)
    assert choose_rank_device(names, rank=5) == device


@pytest.mark.parametrize(
    ("devices", "has_nccl", "backend"),
    [
        (["cuda:0", "cuda:1"], True, "nccl"),
        (["cuda:0", "cuda:1"], False, "gloo"),
        (["cpu", "cpu"], True, "gloo"),
        (["cuda:0", "cpu"], True, "gloo"),
    ],
)
def test_the_backend_suits_the_devices_of_all_ranks(
    monkeypatch: pytest.MonkeyPatch, devices: list[str], has_nccl: bool, backend: str
) -> None:
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: has_nccl)
    assert choose_collective_backend(devices) == backend
