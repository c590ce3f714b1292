"""The status is read from the end of the log, and equals the status that all events give."""

import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from peer import events
from peer.events import EventRecord
from peer.monitoring.dashboard.overview import HomeReader
from peer.monitoring.status import fold, open_log, read_status, summarize
from peer.system import event_log
from peer.system.event_log import COMPLETE_FILES, SNAPSHOT_BYTES, EventLog, log_files, read_recent
from peer.system.home import Home
from tests.support import sample_events as samples
from tests.support.memory_swarm import MemorySwarm, tiny_run
from tests.support.sample_events import ALARM, ROUND, START, busy_rounds, records

FORECAST = replace(ROUND, speedup=2.0, speedup_with_more_peers=3.0, speedup_with_more_upload=2.5)
SAMPLES = [each for each in vars(samples).values() if isinstance(each, events.Event)]
EVENTS = [FORECAST, replace(ALARM, on=False), *SAMPLES]


@pytest.mark.parametrize("seed", range(3))
def test_the_status_survives_rotations_restarts_and_kills(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    path = tmp_path / "events.jsonl"
    written = list[EventRecord]()
    for _ in range(6):
        with closing(EventLog(path, written.append, limit_bytes=6000, summarize=summarize)) as log:
            for event in (START, *random.choices(EVENTS, k=30)):
                log.write(event)
                assert fold(read_recent(path)) == fold(written)
        with path.open("a") as file:
            file.write('{"time": "", "event": "snapshot", "status": {"rou')
    assert log_files(path)[COMPLETE_FILES].exists()
    assert fold(event_log.read(path)) == fold(written)


def test_the_status_and_the_dashboard_parse_only_the_end_of_a_long_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = Home(tmp_path)
    written = list[EventRecord]()
    with closing(open_log(home, written.append)) as log:
        for event in (START, ALARM, *busy_rounds(100, 32)):
            log.write(event)
    assert home.events.stat().st_size > 10 * SNAPSHOT_BYTES
    expected = read_status(home, 0.0, fold(written))
    parsed = list[int]()
    loads = json.loads
    monkeypatch.setattr(json, "loads", lambda text: parsed.append(len(text)) or loads(text))  # type: ignore[func-returns-value]

    assert read_status(home, 0.0) == expected
    assert 0 < sum(parsed) < 1.1 * SNAPSHOT_BYTES
    parsed.clear()
    reader = HomeReader(home)
    assert reader.read() == expected
    assert sum(parsed) < 3 * SNAPSHOT_BYTES
    assert [round for _, round, _ in reader.loss.points] == list(range(1, 101))


@pytest.mark.virtual
async def test_a_peer_writes_snapshots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_log, "SNAPSHOT_BYTES", 4000)
    swarm = MemorySwarm(tmp_path, tiny_run())
    await swarm.join("ann")
    recent = list(read_recent(Home(tmp_path / "ann").events))
    assert recent[0]["event"] == "snapshot"
    assert fold(recent) == fold(swarm.events("ann"))


def test_a_snapshot_of_another_version_can_be_read() -> None:
    saved = summarize(records(START, FORECAST)) | {"added": 1, "forecast": {"renamed": 2.0}}
    del saved["loss"]
    found = fold([events.record(events.Snapshot(saved), 0.0)])
    assert found == replace(fold(records(START, FORECAST)), loss=None, forecast=None)


def test_a_damaged_event_does_not_stop_the_writer(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.write_text('{"time": "", "event": "exchange"}\n')
    with closing(EventLog(path, limit_bytes=50, summarize=summarize)) as log:
        log.write(ALARM)
    assert [each["event"] for each in event_log.read(path)] == ["exchange", "alarm"]
