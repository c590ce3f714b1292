"""Sample events, and homes whose logs contain them."""

import json
import math
import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

from peer import events
from peer.events import Event, EventRecord
from peer.monitoring.status import summarize
from peer.system.event_log import EventLog
from peer.system.home import Home

PID = os.getpid()
START = events.Start(
    "12D3",
    "9f3a",
    "nano",
    "gpt-nano",
    1_100_000,
    "cpu",
    "float32",
    3,
    200,
    "fresh",
    ("h:1",),
    ("/ip4/1.2.3.4/tcp/1/p2p/Q",),
    PID,
    "0.1.0",
)
ROUND = events.Round(
    4, 16, 2.25, 1e-3, 4096, 8.0, 0.5, 3, 10, 5, 2, 9_000_000, 8_000_000, 0.25, 8, 8_800_000, 0.0, 0, 0
)
EXCHANGE = events.ExchangeDone("cd", "initiator", 4, 4, 2, 0.5, 1000, 2000, 0.5, 0.1, 2e7, 0.01)
STALLED = events.Activity("stalled", 3)
WAITING = events.Pause(4, "hours", "training resumes at 22:00")
ALARM = events.Alarm("divergence", True, "the peers are 40% apart; give exchanges more bandwidth", 0.4, 0.3)
BUSY = events.Skip("ef", "declined", "busy", "it is in another exchange; no action is needed")
SILENT = events.Skip("ab", "failed", "silent", "no message for 10 s; check the connection")
SAVED = events.Checkpoint(4, "somewhere", 100, 0.1)
VALIDATED = events.Evaluation(4, 7, 2.75, 2.5, 2, 0.1)
ROLLED_BACK = events.StateDecision(2, "checkpoint", True, "rollback", "rolled back to round 2")
SYNCED = events.StateDownload("gh", 9, 100, 1.0)
STOP = events.Stop(4, "signal", "at round 4 of 200")

NOON = 1_769_860_800.0


def stamp(second: int) -> str:
    return f"2026-01-31T12:00:{second:02}.000Z"


def records(*logged: Event) -> list[EventRecord]:
    """Return log records for the events, one second apart."""
    return [{**events.record(event, 0.0), "time": stamp(second % 60)} for second, event in enumerate(logged)]


def write_log(home: Home, *logged: Event) -> None:
    """Write the log of a stopped daemon, with events one second apart."""
    with home.lock("9f3a", "12D3"), home.events.open("w") as file:
        file.writelines(json.dumps(record) + "\n" for record in records(*logged))


@contextmanager
def daemon(home: Home, *logged: Event) -> Iterator[EventLog]:
    """Lock a home as a daemon does, and write the events to its log."""
    with home.lock("9f3a", "12D3"), closing(EventLog(home.events, now=lambda: time.time(), summarize=summarize)) as log:
        for event in logged:
            log.write(event)
        yield log


def realistic(event: Event) -> Event:
    """Return an event whose numbers and peer ids are as long as those of a real run."""
    values = {name: math.pi / 1000 for name, value in vars(event).items() if isinstance(value, float)}
    return replace(event, **values, **({"partner": "k" * 52} if hasattr(event, "partner") else {}))


def busy_rounds(rounds: int, exchanges_per_round: int) -> Iterator[Event]:
    """Yield the events of a peer that exchanges all the time, and validates and saves every tenth round."""
    for number in range(1, rounds + 1):
        yield from [realistic(replace(EXCHANGE, round=number - 1, divergence=0.01))] * exchanges_per_round
        yield from [realistic(BUSY)] * 8
        yield realistic(replace(ROUND, round=number))
        if number % 10 == 0:
            yield realistic(replace(VALIDATED, round=number))
            yield replace(SAVED, round=number)
