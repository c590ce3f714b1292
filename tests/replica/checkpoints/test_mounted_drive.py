"""A home on storage that lacks a feature of a local disk either works, or is refused with the true reason."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import pytest
import torch

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork


def failing_with(code: int) -> Callable[..., NoReturn]:
    def fail(*_: object, **__: object) -> NoReturn:
        raise OSError(code, os.strerror(code))

    return fail


def train(home: Path, rounds: int) -> int:
    """Train some rounds, and return the number of steps since the start of the run."""
    run = peer.Run("drive", rounds=9, inner_steps=2)
    model = torch.nn.Linear(2, 2)
    with peer.Swarm(run, home, network=MemoryNetwork(MemoryHub(), "ann"), rounds=rounds) as swarm:
        opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
        while not opt.finished:
            model(torch.ones(2)).sum().backward()
            opt.step()
    return opt.progress.total_steps


@pytest.mark.parametrize("code", [errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM])
def test_a_peer_resumes_without_permissions_links_or_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    for name in ("chmod", "fchmod", "link", "symlink", "fsync", "utime"):
        monkeypatch.setattr(os, name, failing_with(code))
    assert [train(tmp_path, rounds=2) for _ in range(2)] == [4, 8]


def test_a_home_without_file_locks_is_refused_for_that_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fcntl.flock", failing_with(errno.ENOLCK))
    with pytest.raises(peer.PeerError, match=r"file locks.*local disk"):
        train(tmp_path, rounds=1)
