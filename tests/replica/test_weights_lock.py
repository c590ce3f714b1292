"""`peer.replica.weights_lock`: the order of reads and updates, between threads and between streams."""

import asyncio
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

import pytest
import torch

from peer.replica.weights_lock import WeightsLock
from peer.system import runtime
from tests.support.waiting import DEADLINE_S, wait_until


@contextmanager
def threads(*jobs: Callable[[], None]) -> Iterator[None]:
    """Run jobs concurrently with the block; each must finish before the timeout."""
    running = [threading.Thread(target=job, daemon=True) for job in jobs]
    for thread in running:
        thread.start()
    yield
    for thread in running:
        thread.join(DEADLINE_S)
        assert not thread.is_alive(), "a thread waits forever"


def test_readers_and_an_update_never_overlap() -> None:
    lock, numbers, inside = WeightsLock(), [0] * 64, list[str]()
    done, step = threading.Event(), threading.Event()
    faults, reads = list[str](), list[int]()

    def enter(side: str) -> None:
        inside.append(side)
        if inside != [side]:
            faults.append(f"{inside} at once")

    def update() -> None:
        number = 0
        while number < 200 or len(reads) < 200:
            number += 1
            with lock.for_update():
                enter("update")
                for index in range(len(numbers)):
                    numbers[index] = number
                inside.clear()
            step.wait(0.0005)  # training computes
        done.set()

    def read() -> None:
        while not done.is_set():
            with lock.for_read():
                enter("reader")
                if len(set(numbers)) > 1:
                    faults.append("half of an update was read")
                reads.append(numbers[0])
                inside.clear()

    with threads(update, *[read] * 5):
        pass
    assert faults == []
    assert len(set(reads)) > 10


@pytest.mark.parametrize("outer", ["for_read", "for_update"])
@pytest.mark.parametrize("inner", ["for_read", "for_update"])
def test_lock_is_reentrant_and_training_precedes_later_readers(outer: str, inner: str) -> None:
    lock, order = WeightsLock(), list[str]()
    held, later = threading.Event(), threading.Event()

    def enter_twice() -> None:
        with getattr(lock, outer)():
            held.set()
            wait_until(lambda: lock._wanted > 0 and later.is_set())
            with getattr(lock, inner)():
                order.append("inner")
            order.append("outer")

    def update() -> None:
        with lock.for_update():
            order.append("training")

    def read() -> None:
        later.set()
        with lock.for_read():
            order.append("reader")

    with threads(enter_twice):
        assert held.wait(DEADLINE_S)
        with threads(update):
            wait_until(lambda: lock._wanted > 0)
            with threads(*[read] * 4):
                pass
    assert order == ["inner", "outer", "training", *["reader"] * 4]


@pytest.mark.virtual
async def test_training_wait_time_is_counted_once() -> None:
    lock = WeightsLock()

    def read() -> None:
        with lock.for_read():
            runtime.sleep(4.0)

    def update() -> None:
        runtime.sleep(1.0)
        with lock.for_update():
            pass

    await asyncio.gather(asyncio.to_thread(read), asyncio.to_thread(update))
    assert (lock.take_waited_s(), lock.take_waited_s()) == (3.0, 0.0)


# ---------------------------------------------------------------- on a GPU


class RecordedStream:
    """A fake CUDA stream that tracks which work, on any stream, finishes before its next operation."""

    current: RecordedStream

    def __init__(self, device: object = None) -> None:
        self.device = device
        self.before: set[int] = set()

    def wait_event(self, event: frozenset[int]) -> None:
        self.before |= event

    def record_event(self) -> frozenset[int]:
        return frozenset(self.before)


@pytest.mark.parametrize("seed", range(20))
def test_reads_on_a_gpu_are_ordered_with_updates_and_overlap_all_other_training(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    training = RecordedStream.current = RecordedStream()

    @contextmanager
    def switch(stream: RecordedStream | None) -> Iterator[None]:
        before, RecordedStream.current = RecordedStream.current, stream or RecordedStream.current
        yield
        RecordedStream.current = before

    monkeypatch.setattr(torch.cuda, "Stream", RecordedStream)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: RecordedStream.current)
    monkeypatch.setattr(torch.cuda, "stream", switch)
    monkeypatch.setattr(torch.cuda, "device", nullcontext)
    lock, draw = WeightsLock(torch.device("cuda")), random.Random(seed)
    work: list[tuple[str, set[int]]] = []

    def queue(kind: str) -> None:
        work.append((kind, set(RecordedStream.current.before)))
        RecordedStream.current.before.add(len(work) - 1)

    for _ in range(30):
        kind = draw.choice(("read", "update", "pass"))
        with lock.for_read() if kind == "read" else lock.for_update() if kind == "update" else nullcontext():
            queue(kind)
            if kind == "update":
                with lock.for_read():  # of its own changes
                    assert RecordedStream.current is training
    for index, (kind, before) in enumerate(work):
        updates = {other for other in range(index) if work[other][0] == "update"}
        reads = {other for other in range(index) if work[other][0] == "read"}
        assert updates <= before  # every read and every pass sees whole updates
        if kind == "update":
            assert reads <= before
        if kind == "read" and updates:
            assert not before & {other for other in range(max(updates), index) if work[other][0] == "pass"}
