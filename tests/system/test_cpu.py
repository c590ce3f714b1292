"""`peer.system.cpu`: torch thread counts and thread priorities."""

import asyncio
import os
import posix
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from peer.system.cpu import CoreShare, lower_priority, use_one_executor_thread
from peer.system.home import Home
from peer.system.runtime import run_in_thread
from tests.support.memory_swarm import MemorySwarm, tiny_run


def torch_threads() -> tuple[int, int]:
    """Return this thread's torch and MKL thread counts; without MKL, return the torch count twice."""
    mkl = re.search(r"mkl_get_max_threads\(\) : (\d+)", torch.__config__.parallel_info())
    return torch.get_num_threads(), int(mkl[1]) if mkl else torch.get_num_threads()


@pytest.fixture
def three_threads() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    yield
    torch.set_num_threads(before)


@pytest.mark.usefixtures("three_threads")
def test_training_uses_all_threads_and_the_executor_one() -> None:
    async def found() -> list[tuple[int, int]]:
        use_one_executor_thread(asyncio.get_running_loop())
        beside = await asyncio.gather(*(asyncio.to_thread(torch_threads) for _ in range(4)))
        # Checked after the pool, whose setting must not leak into training.
        training = await run_in_thread("training", torch_threads)
        return [*beside, training, torch_threads()]

    *beside, training, here = asyncio.run(found())
    assert set(beside) == {(1, 1)}
    assert training == here == (3, 3)


@pytest.mark.skipif(sys.platform != "linux", reason="a thread has no priority of its own")
async def test_only_the_calling_threads_priority_is_lowered_and_never_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "setpriority", posix.setpriority)  # `tests/support/same_priority` has replaced it

    def priorities() -> list[int]:
        found = list[int]()
        for nice in (0, 15):  # 15: typical for a service
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), max(nice, before))
            lower_priority()
            found.append(os.getpriority(os.PRIO_PROCESS, threading.get_native_id()))
        return found

    before = os.getpriority(os.PRIO_PROCESS, threading.get_native_id())  # Only root can go below this.
    assert await run_in_thread("training", priorities) == [max(10, before), max(15, before)]
    assert os.getpriority(os.PRIO_PROCESS, threading.get_native_id()) == before


@pytest.fixture
def own_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the peers of concurrent tests."""
    if sys.platform != "linux":
        pytest.skip("only Linux has abstract sockets")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


@pytest.mark.usefixtures("own_machine")
@pytest.mark.parametrize("cores", [1, 2, 7])
def test_peers_that_come_and_go_divide_all_cores_evenly(cores: int) -> None:
    peers = [CoreShare(cores) for _ in range(4)]
    training = set[CoreShare]()
    for peer in (peers[index] for index in (0, 1, 2, 3, 0, 2, 0, 1, 3)):
        training ^= {peer}
        (peer.claim if peer in training else peer.release)()
        shares = [each.count_cores() for each in training]
        assert sum(shares) == max(cores, len(training)) and 1 <= min(shares) >= max(shares) - 1
    peers[0].release()


@pytest.mark.usefixtures("own_machine")
def test_the_cores_of_a_killed_peer_are_free_and_no_file_remains(tmp_path: Path) -> None:
    peer = CoreShare(4)
    peer.claim()
    code = "from peer.system.cpu import CoreShare; CoreShare().claim(); print(flush=True); input()"
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
    ) as other:
        assert other.stdout is not None and other.stdout.readline()
        assert peer.count_cores() == 2
        other.kill()
    assert peer.count_cores() == 4 and not list(tmp_path.iterdir())
    peer.release()


def test_a_peer_without_a_temporary_folder_uses_all_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", f"{os.devnull}/missing")
    peer = CoreShare(4)
    peer.claim()
    assert peer.count_cores() == 4


@pytest.mark.virtual
@pytest.mark.usefixtures("own_machine")
async def test_a_daemon_adapts_its_threads_and_leaves_the_cores_to_others_while_it_is_paused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = [4]  # Torch is not really given more threads than a test may use.
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(4)), raising=False)
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads[-1])
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=1000))
    swarm.join("ann", device="cpu")
    await swarm.train(1, "ann")
    monkeypatch.setattr(torch, "set_num_threads", threads.append)
    other = CoreShare()
    other.claim()
    await swarm.train(1, "ann")
    assert threads[-1] == other.count_cores() == 2
    other.release()
    await swarm.train(1, "ann")
    assert threads == [4, 2, 4]
    other.claim()
    Home(tmp_path / "ann").pause()
    await swarm.until(lambda: swarm.events("ann", "pause"))
    assert other.count_cores() == 4
    Home(tmp_path / "ann").resume()
    await swarm.train(1, "ann")
    assert other.count_cores() == 2
    await swarm.stop()
    assert other.count_cores() == 4
    other.release()
