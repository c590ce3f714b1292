"""`peer.lm.data.streaming`: prefetching is ordered, bounded and follows the cursor."""

import itertools
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from peer.errors import Cancelled, ConfigError
from peer.lm.data import loader, prefetch, retries
from peer.lm.data.prefetch import Prefetcher
from peer.lm.data.retries import SourceUnavailable
from peer.lm.data.sampler import Cursor, DataCursor
from peer.lm.data.streaming import TokenWindow
from peer.simulation.virtual_runtime import VirtualProcess
from peer.system import memory, runtime
from tests.lm.text_samples import json_lines, open_documents, random_texts, source_loader, write_files
from tests.support.messages import collect_messages
from tests.support.waiting import DEADLINE_S, wait_until


class NumberedWindows:
    """A source of windows that consist of their index and the next one.

    Attributes:
        starts: Shard and position of each call of `windows`.
        error: Raised instead of window `error_at`.
        ended: Released when reading ends.
        gate: Blocks reading while it is cleared.
    """

    length = 1

    def __init__(self, error: Exception | None = None, error_at: int = 0) -> None:
        self.error, self.error_at = error, error_at
        self.made = 0
        self.starts: list[tuple[int, DataCursor]] = []
        self.ended = threading.Semaphore(0)
        self.gate = threading.Event()
        self.gate.set()

    def windows(self, shard: int, place: DataCursor) -> Iterator[TokenWindow]:
        self.starts.append((shard, place))
        try:
            for number in itertools.count(place.row):
                self.gate.wait(DEADLINE_S)
                if self.error is not None and number == self.error_at:
                    raise self.error
                self.made += 1
                yield TokenWindow(np.array([number, number + 1], np.uint16), DataCursor(row=number + 1))
        finally:
            self.ended.release()


@pytest.fixture(autouse=True)
def short_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", 0)
    monkeypatch.setattr(prefetch, "MIN_AHEAD_TOKENS", 0)
    monkeypatch.setattr(prefetch, "MIN_AHEAD", 4)
    monkeypatch.setattr(retries, "FIRST_RETRY_S", 0.001)


def prefetcher(source: Any, timeout_s: float = DEADLINE_S) -> Prefetcher:
    return Prefetcher(source, timeout_s)


def test_windows_arrive_in_order_beyond_the_queue_capacity() -> None:
    source = NumberedWindows()
    stream = prefetcher(source)
    windows, place = stream.read(3, DataCursor(), 50)
    assert windows[:, 0].tolist() == list(range(50))
    windows, place = stream.read(3, place, 7)
    assert windows[:, 0].tolist() == list(range(50, 57))
    assert (place, source.starts) == (DataCursor(row=57), [(3, DataCursor())])
    stream.close()


def test_prefetching_is_bounded_by_the_queue_capacity() -> None:
    source = NumberedWindows()
    stream = prefetcher(source)
    stream.read(0, DataCursor(), 1)
    wait_until(lambda: source.made >= 5)
    assert source.made == 1 + 4
    stream.close()
    assert source.ended.acquire(timeout=DEADLINE_S)


@pytest.mark.virtual
@pytest.mark.parametrize(
    ("step_s", "ram_bytes", "ahead"), [(1, 1 << 34, 2400), (60, 1 << 34, 40), (1, 32 * 40_400, 100)]
)
async def test_the_buffer_holds_ten_minutes_of_training_unless_the_memory_is_too_small(
    monkeypatch: pytest.MonkeyPatch, step_s: float, ram_bytes: int, ahead: int
) -> None:
    monkeypatch.setattr(memory, "installed_bytes", lambda: ram_bytes)
    source: Any = NumberedWindows()

    def train() -> None:
        stream, place = Prefetcher(source, DEADLINE_S, prefetch.REMOTE_AHEAD_S), DataCursor()
        for _ in range(50):
            _, place = stream.read(0, place, 4)
            runtime.sleep(step_s)
        stream.close()

    await VirtualProcess("ann").start_thread(train)
    assert source.made == 50 * 4 + ahead


def test_the_read_of_an_abandoned_step_is_repeated_from_the_buffer() -> None:
    source = NumberedWindows()
    stream = prefetcher(source)
    _, place = stream.read(0, DataCursor(), 3)
    for count in (3, 3, 2):
        windows, following = stream.read(0, place, count)
        assert windows[:, 0].tolist() == [3, 4, 5][:count]
    assert stream.read(0, following, 1)[0][:, 0].tolist() == [5]
    assert source.starts == [(0, DataCursor())]
    stream.close()


@pytest.mark.parametrize("elsewhere", [(1, DataCursor(row=10)), (0, DataCursor(row=5)), (0, DataCursor(row=20))])
def test_seeking_starts_a_new_prefetch_thread(elsewhere: tuple[int, DataCursor]) -> None:
    source = NumberedWindows()
    stream = prefetcher(source)
    stream.read(0, DataCursor(), 10)
    windows, _ = stream.read(*elsewhere, 2)
    assert windows[:, 0].tolist() == [elsewhere[1].row, elsewhere[1].row + 1]
    assert source.starts == [(0, DataCursor()), elsewhere]
    assert source.ended.acquire(timeout=DEADLINE_S)
    stream.close()


def test_an_error_is_raised_after_the_windows_before_it() -> None:
    stream = prefetcher(NumberedWindows(ConfigError("no text"), error_at=3))
    windows, place = stream.read(0, DataCursor(), 3)
    assert windows[:, 0].tolist() == [0, 1, 2]
    for _ in range(2):
        with pytest.raises(ConfigError, match="no text"):
            stream.read(0, place, 1)


def test_unavailable_source_is_retried_and_no_window_is_lost_or_repeated() -> None:
    source = NumberedWindows(SourceUnavailable("no route"), error_at=3)
    stream = prefetcher(source)
    windows, place = stream.read(0, DataCursor(), 5)
    assert windows[:, 0].tolist() == [0, 1, 2]
    assert stream.lost == "no route"
    wait_until(lambda: len(source.starts) > 3)
    assert set(source.starts[1:]) == {(0, DataCursor(row=3))}
    source.error = None
    wait_until(lambda: not stream.lost)
    windows, _ = stream.read(0, place, 5)
    assert windows[:, 0].tolist() == [3, 4, 5, 6, 7]
    stream.close()


def test_stalled_source_is_unavailable_until_it_delivers() -> None:
    source = NumberedWindows()
    source.gate.clear()
    stream = prefetcher(source, timeout_s=0.01)
    windows, place = stream.read(0, DataCursor(), 2)
    assert (len(windows), place, stream.lost) == (0, DataCursor(), "no data received for 0 s")
    source.gate.set()
    wait_until(lambda: not stream.lost)
    assert stream.read(0, place, 1)[0][:, 0].tolist() == [0]
    stream.close()


def test_a_read_that_was_cancelled_can_be_repeated() -> None:
    source = NumberedWindows()
    stream = prefetcher(source)
    _, place = stream.read(0, DataCursor(), 2)
    wait_until(lambda: source.made >= 6)
    source.gate.clear()
    with pytest.raises(Cancelled):
        stream.read(0, place, 20, lambda: True)
    source.gate.set()
    assert stream.read(0, place, 3)[0][:, 0].tolist() == [2, 3, 4]
    stream.close()


def test_close_stops_a_thread_that_is_waiting_to_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "FIRST_RETRY_S", 1000.0)
    monkeypatch.setattr(retries, "MAX_RETRY_S", 1000.0)
    stream, before = prefetcher(NumberedWindows(SourceUnavailable("no route"))), set(threading.enumerate())
    stream.read(0, DataCursor(), 1)
    (thread,) = set(threading.enumerate()) - before
    stream.close()
    thread.join(DEADLINE_S)
    assert not thread.is_alive()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["jsonl.zst", "folder"])
def test_windows_match_the_documents_across_restarts(tmp_path: Path, kind: str) -> None:
    windows = open_documents(write_files(tmp_path, kind, random_texts())).windows(3, DataCursor())
    expected = [window.tokens.tolist() for window in itertools.islice(windows, 240)]
    loader = source_loader()
    reader, cursor, found = loader.open([str(tmp_path)]), Cursor(3), []
    for step in range(60):
        if step % 7 == 6:
            reader.close()
            reader = loader.open([str(tmp_path)])
        rows, cursor = reader.read(cursor, 4)
        found += rows.tolist()
    assert found == expected
    reader.close()


def test_bad_rows_are_counted_and_reported_while_the_others_are_read(tmp_path: Path) -> None:
    messages = collect_messages()
    path = tmp_path / "a.jsonl"
    path.write_bytes(b"nonsense\n" + json_lines(random_texts(20)) + b'{"text": 3}\n')
    reader = source_loader(shards=1).open([str(path)])
    reader.read(Cursor(), 40)
    assert reader.bad_rows >= 2
    assert any(f"skipped line 1 of '{path}': the row is invalid JSON" in each for each in messages)
    reader.close()
