"""`peer.system.event_log`: events round-trip through the log."""

import json
import math
import os
import tempfile
import threading
from collections.abc import Iterable
from dataclasses import replace
from itertools import islice
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer import events
from peer.events import Event, EventRecord
from peer.lm.manifest import Manifest
from peer.monitoring.dashboard.overview import HomeReader
from peer.system import event_log
from peer.system.event_log import COMPLETE_FILES, KEPT_FILES, LIMIT_BYTES, EventLog, Tail, log_files
from peer.system.home import Home
from tests.support.sample_events import ALARM, EXCHANGE, busy_rounds, daemon
from tests.support.small_disk import limit_file_size

START = events.Start(
    "12D3", "9f3a", "nano", "gpt-nano", 1000, "cpu", "float32", 3, 200, "fresh", ("h:1",), (), 42, "0.1.0"
)
SKIP = events.Skip("ab", "failed", "silent", "the partner said nothing for 10 s")


def checkpoint(number: int) -> Event:
    return events.Checkpoint(number, "somewhere", 0, 0.0)


def rounds(records: Iterable[EventRecord]) -> list[int]:
    return [entry["round"] for entry in records if entry["event"] == "checkpoint"]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "events.jsonl"


# ---------------------------------------------------------------- one event


def test_an_event_is_one_line_of_json(path: Path) -> None:
    log = EventLog(path, now=lambda: 1_700_000_000.25)
    log.write(START)
    log.close()
    assert path.read_text() == (
        '{"time": "2023-11-14T22:13:20.250Z", "event": "start", "peer_id": "12D3", "run_id": "9f3a", "name": "nano", '
        '"model": "gpt-nano", "parameters": 1000, "device": "cpu", "dtype": "float32", "round": 3, "rounds": 200, '
        '"how": "fresh", '
        '"addresses": ["h:1"], "bootstraps": [], "pid": 42, "version": "0.1.0", "processes": 1, "link": "", '
        '"max_upload": null, "max_download": null, "quota": null, "unit": "tokens", "is_auxiliary": false}\n'
    )


def test_non_finite_number_is_written_as_null(path: Path) -> None:
    log = EventLog(path)
    log.write(events.Round(1, 2, math.nan, 0.1, 3, 1.0, 1.0, 1, 1, 1, 1, 1, 1, 0.0, 8, 1, 0.0, 0))
    log.close()
    assert [entry["loss"] for entry in event_log.read(path)] == [None]


# ---------------------------------------------------------------- rotation


def test_a_full_file_is_rotated_and_a_bounded_number_is_kept(path: Path) -> None:
    log = EventLog(path, limit_bytes=1000)
    for number in range(100):
        log.write(checkpoint(number))
    log.close()
    assert sorted(path.parent.iterdir()) == sorted(log_files(path))
    assert all(file.stat().st_size <= 1000 for file in log_files(path))
    kept = rounds(event_log.read(path))
    assert kept == list(range(kept[0], 100))
    per_file = path.with_name("events.jsonl.1").read_bytes().count(b"\n")
    assert KEPT_FILES * per_file <= len(kept) < 100


@pytest.mark.slow
def test_a_restarted_dashboard_shows_a_whole_week_of_gpt_125m(tmp_path: Path) -> None:
    run = Manifest.preset("gpt-125m")
    assert run.round_seconds is not None
    week = int(7 * 86_400 / run.round_seconds)
    home = Home(tmp_path)
    with daemon(home, replace(START, round=0), ALARM, *busy_rounds(week, run.exchange.per_round)):
        pass
    assert [each["round"] for each in event_log.read(home.events) if each["event"] == "round"] == [*range(1, week + 1)]
    reader = HomeReader(home)
    assert reader.read().alarms == {ALARM.what: ALARM.detail}
    for curve in (reader.loss, reader.validation):
        assert curve.points[0][1] <= 10 and curve.points[-1][1] == week
    assert len(reader.divergence.points) > 100

    archive = [file for file in log_files(home.events)[COMPLETE_FILES:] if file.exists()]
    archived = b"".join(file.read_bytes() for file in archive)
    bytes_per_day = len(archived) / archived.count(b'"event": "round"') * week / 7
    assert (KEPT_FILES - COMPLETE_FILES) * LIMIT_BYTES / bytes_per_day > 48  # as docs/events.md states


def test_archive_keeps_all_events_except_those_of_single_exchanges(path: Path) -> None:
    log = EventLog(path, limit_bytes=2000)
    for number in range(30):
        for event in (checkpoint(number), EXCHANGE, SKIP):
            log.write(event)
    log.close()
    assert rounds(event_log.read(path)) == list(range(30))
    archive = log_files(path)[COMPLETE_FILES]
    assert {json.loads(line)["event"] for line in archive.read_text().splitlines()} == {"checkpoint"}
    assert archive.stat().st_mode == path.stat().st_mode


# ---------------------------------------------------------------- disks and kills


def test_last_alarm_of_each_kind_is_written_once_the_disk_recovers(path: Path) -> None:
    path.symlink_to("/dev/full")
    log = EventLog(path)
    alarms = [events.Alarm(what, on, "") for what, on in [("saving", True), ("divergence", True), ("saving", False)]]
    log.write(SKIP)
    for alarm in alarms:
        log.write(alarm)
    path.unlink()
    log.write(SKIP)
    log.write(SKIP)
    log.close()
    written = list(event_log.read(path))
    assert [entry["event"] for entry in written] == ["alarm", "alarm", "skip", "skip"]
    assert {entry["what"]: entry["on"] for entry in written[:2]} == {"saving": False, "divergence": True}


def test_partially_written_line_is_removed(path: Path) -> None:
    log = EventLog(path)
    log.write(SKIP)
    size_bytes = path.stat().st_size
    with limit_file_size(size_bytes + 50):
        log.write(SKIP)
    assert path.stat().st_size == size_bytes
    log.write(SKIP)
    log.close()
    assert len(list(event_log.read(path))) == 2


@given(cut=st.integers(1, 120))
def test_truncated_line_is_skipped_and_logging_continues(cut: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "events.jsonl"
        log = EventLog(path)
        log.write(checkpoint(0))
        whole_bytes = path.stat().st_size
        log.write(checkpoint(1))
        log.close()
        os.truncate(path, max(whole_bytes + 1, path.stat().st_size - cut))
        assert rounds(event_log.read(path)) == [0]
        again = EventLog(path)
        again.write(checkpoint(2))
        again.close()
        # A line that lacks only its newline becomes valid once one is appended.
        assert rounds(event_log.read(path)) == ([0, 1, 2] if cut == 1 else [0, 2])


@pytest.mark.parametrize("line", ["", "[]", '{"event": "start"}'])
def test_invalid_line_is_skipped(path: Path, line: str) -> None:
    path.write_text(f'{line}\n{{"time": "", "event": "checkpoint", "round": 7}}\n')
    assert rounds(event_log.read(path)) == [7]


def test_concurrent_threads_write_whole_lines_in_echo_order(path: Path) -> None:
    echoed = list[EventRecord]()
    log = EventLog(path, on_record=echoed.append)

    def write() -> None:
        for number in range(200):
            log.write(checkpoint(number))

    threads = [threading.Thread(target=write) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    log.close()
    assert len(echoed) == 800
    assert list(event_log.read(path)) == echoed


# ---------------------------------------------------------------- tailing


@given(batches=st.lists(st.integers(0, 12), max_size=30))
def test_a_tail_sees_every_event_once_through_rotations(batches: list[int]) -> None:
    # A file holds at least 10 events and a batch at most 12, so at most 2 files rotate between two reads.
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "events.jsonl"
        log, tail, count = EventLog(path, limit_bytes=1200), Tail(path), 0
        for batch in batches:
            for number in range(count, count + batch):
                log.write(checkpoint(number))
            assert rounds(tail.new()) == list(range(count, count + batch))
            count += batch
        log.close()


@pytest.mark.parametrize("count", [40, 100])
def test_tail_that_missed_whole_files_continues_without_repeating_events(path: Path, count: int) -> None:
    log, tail = EventLog(path, limit_bytes=1000), Tail(path)
    log.write(checkpoint(0))
    assert rounds(tail.new()) == [0]
    for number in range(1, count):
        log.write(checkpoint(number))
    complete = sum(file.read_bytes().count(b"\n") for file in log_files(path)[:COMPLETE_FILES])
    seen = rounds(tail.new())
    # If the archive has reused the inode of the file that the tail was reading, the tail continues from there.
    assert seen in (list(range(count - complete, count)), list(range(1, count)))
    log.close()


def test_a_tail_waits_for_the_end_of_a_line(path: Path) -> None:
    log = EventLog(path)
    log.write(checkpoint(0))
    log.close()
    whole = path.read_bytes()
    tail = Tail(path)
    for size in range(len(whole)):
        path.write_bytes(whole[:size])
        assert list(tail.new()) == []
    path.write_bytes(whole)
    assert rounds(tail.new()) == [0]
    assert list(tail.new()) == []


def test_a_tail_continues_where_its_reader_stopped(path: Path) -> None:
    log = EventLog(path, limit_bytes=1000)
    for number in range(25):
        log.write(checkpoint(number))
    log.close()
    tail = Tail(path)
    assert rounds(islice(tail.new(), 5)) == [0, 1, 2, 3, 4]
    assert rounds(tail.new()) == list(range(5, 25))
