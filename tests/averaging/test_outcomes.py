"""Exchange outcomes: the counts agree with the event log, and divergence raises an alarm."""

from dataclasses import replace
from pathlib import Path

import pytest

from peer import events
from peer.averaging.divergence import ALARM_ON
from peer.averaging.exchange import Exchange
from peer.averaging.gate import Gate
from peer.averaging.outcomes import ExchangeStats
from peer.averaging.partners import PartnerTable
from peer.errors import Refusal
from peer.events import EventRecord
from peer.system import event_log
from peer.system.event_log import EventLog

EXCHANGE = events.ExchangeDone("cd", "initiator", 4, 4, 2, 0.5, 1000, 2000, 0.5, 0.1, 2e7, 0.01)
BUSY = Refusal("busy", "it is in another exchange")


@pytest.fixture
def stats(tmp_path: Path) -> ExchangeStats:
    table = PartnerTable()
    return ExchangeStats(EventLog(tmp_path / "events.jsonl"), table, Gate(table))


def logged(folder: Path) -> list[EventRecord]:
    return list(event_log.read(folder / "events.jsonl"))


def test_logged_bytes_match_the_counters(tmp_path: Path, stats: ExchangeStats) -> None:
    stats.done(EXCHANGE)
    stats.declined("ab", BUSY, 5, 7)
    stats.declined("ab", BUSY)
    stats.failed(Exchange("initiator", "cd", bytes(16), bytes=(100, 200)), Refusal("lost", "the stream broke"))
    stats.no_partner(Refusal("alone", "there are no other peers"))
    records = logged(tmp_path)
    assert [record["event"] for record in records] == ["exchange", "skip", "skip", "skip", "skip"]
    assert stats.counts.bytes_sent == sum(record["bytes_sent"] for record in records) == 1105
    assert stats.counts.bytes_received == sum(record["bytes_received"] for record in records) == 2207


def test_a_divergence_alarm_is_logged_once_when_it_begins_and_once_when_it_ends(
    tmp_path: Path, stats: ExchangeStats
) -> None:
    for divergence in [0.5] * 10 + [None] + [0.01] * 10:
        stats.done(replace(EXCHANGE, slices=16, divergence=divergence))
    on, off = [record for record in logged(tmp_path) if record["event"] == "alarm"]
    assert (on["what"], on["on"], on["value"], on["threshold"]) == ("divergence", True, 0.5, ALARM_ON)
    assert "diverged by 50%" in on["detail"] and "peer status" in on["detail"]
    assert (off["what"], off["on"], off["threshold"]) == ("divergence", False, ALARM_ON)
    assert off["value"] < ALARM_ON
