"""`peer.replica.checkpointer`: write budgets, and persistence of the best and the replaced weights."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import pytest
import torch

from peer.core.state import State
from peer.core.validation import Validation
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.monitoring import event_log
from peer.monitoring.event_log import EventLog
from peer.replica.checkpointer import WRITE_BYTES_PER_S, Checkpointer, SaveSchedule
from peer.storage import checkpoint
from peer.storage.retention import default_budget

RUN = "9f3a"
DAY = range(0, 86_400, 120)


@dataclass
class Clock:
    now_s: float = 0.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def events(tmp_path: Path) -> Iterator[EventLog]:
    with closing(EventLog(tmp_path / "events.jsonl")) as log:
        yield log


def adamw_state(parameters: int = 3) -> State:
    weights, anchor, first, second = ({"w": torch.zeros(parameters)} for _ in range(4))
    return State(weights, anchor, {"exp_avg": first, "exp_avg_sq": second})


def train(checkpointer: Checkpointer, state: State, loss: float, dataset: str = "a") -> None:
    """Advance by one round, setting the weights to their validation loss."""
    state.round += 1
    state.weights["w"].fill_(loss)
    state.validation = Validation(loss, state.round, dataset)
    checkpointer.record_validation(state)


def saved_weight(home: Path, name: str) -> float:
    return float(checkpoint.read(checkpoint.select(home, name).path, RUN).state.weights["w"][0])


def count_parameters(model: str) -> int:
    return sum(each.numel() for each in causal_lm.build_on_meta(Manifest.preset(model).config).parameters())


def save_for_a_day(size_bytes: int, seconds: float = 0.0) -> list[int]:
    """Return the times of all checkpoints in a day of two-minute rounds."""
    schedule, times = SaveSchedule(clock := Clock()), []
    for now_s in DAY:
        clock.now_s = now_s
        if schedule.due:
            times.append(now_s)
            with schedule.charge_time():
                clock.now_s += seconds
                schedule.charge_bytes(size_bytes)
    return times


def test_gpt_125m_writes_under_150_gb_per_day_although_every_round_is_the_best(
    tmp_path: Path, events: EventLog
) -> None:
    parameters = count_parameters("gpt-125m")
    times = save_for_a_day(24 * parameters)  # a full checkpoint and the best weights
    assert times[0] == 0
    assert len(times) * 24 * parameters < 150e9
    assert max(later - earlier for earlier, later in pairwise(times)) <= 32 * 60
    assert round(default_budget(4 * parameters, 12 * parameters) / 1e9) == 9

    # The same with real files, with model and write rate scaled down alike.
    scale, clock, written = 10_000, Clock(), dict[Path, int]()
    checkpointer = Checkpointer(tmp_path, RUN, events, 1, schedule=SaveSchedule(clock, WRITE_BYTES_PER_S / scale))
    state = adamw_state(parameters // scale)
    for now_s in DAY:
        clock.now_s = now_s
        train(checkpointer, state, 1e5 - now_s)
        state.weights["w"] += 1
        if checkpointer.is_due:
            checkpointer.save(state)
        written = {entry.path: entry.size_bytes for entry in checkpoint.entries(tmp_path)} | written
    assert 130e9 < scale * sum(written.values()) < 150e9


def test_small_models_are_saved_every_round_and_huge_ones_every_hour() -> None:
    assert save_for_a_day(20 * count_parameters("gpt-nano")) == list(DAY)
    assert len(save_for_a_day(10**11)) == 24


def test_saving_to_a_slow_disk_takes_5_percent_of_the_time() -> None:
    assert 30 * len(save_for_a_day(1, seconds=30)) == 0.05 * 86_400


def test_the_best_weights_survive_worse_ones_other_data_and_restarts(tmp_path: Path, events: EventLog) -> None:
    checkpointer, state = Checkpointer(tmp_path, RUN, events, max_bytes=1), adamw_state()
    train(checkpointer, state, 3.0)
    train(checkpointer, state, 2.0)
    state.weights["w"].fill_(7.0)  # its validation is stale now
    assert checkpointer.save(state)
    assert (saved_weight(tmp_path, "best"), saved_weight(tmp_path, "latest")) == (2.0, 7.0)

    for loss, dataset, best in [(1.0, "b", 1.0), (5.0, "a", 2.0)]:
        checkpointer = Checkpointer(tmp_path, RUN, events, max_bytes=1)
        train(checkpointer, state, loss, dataset)
        assert checkpointer.save(state)
        assert checkpointer.best is not None
        assert checkpointer.best.loss == saved_weight(tmp_path, "best") == best


def test_best_state_is_written_only_once(tmp_path: Path, events: EventLog) -> None:
    checkpointer, state = Checkpointer(tmp_path, RUN, events), adamw_state()
    train(checkpointer, state, 2.0)
    assert checkpointer.save(state)
    assert checkpoint.entries(tmp_path) == [checkpoint.select(tmp_path, "best")]


@pytest.mark.parametrize("part", ["weights", "anchor"])
def test_only_the_best_weights_are_saved_from_a_non_finite_state(tmp_path: Path, events: EventLog, part: str) -> None:
    checkpointer, state = Checkpointer(tmp_path, RUN, events), adamw_state()
    train(checkpointer, state, 2.0)
    getattr(state, part)["w"][0] = torch.nan
    assert not checkpointer.save(state)
    assert saved_weight(tmp_path, "best") == saved_weight(tmp_path, "latest") == 2.0


def test_replaced_weights_stay_on_disk(tmp_path: Path, events: EventLog) -> None:
    checkpointer, state = Checkpointer(tmp_path, RUN, events, max_bytes=1), adamw_state()
    train(checkpointer, state, 3.0)
    train(checkpointer, state, 4.0)
    assert checkpointer.keep_replaced(state) == checkpoint.select(tmp_path, "replaced").path
    assert saved_weight(tmp_path, "best") == 3.0
    for loss in (2.0, 1.0):
        train(checkpointer, state, loss)
        checkpointer.save(state)
    assert saved_weight(tmp_path, "replaced") == 4.0


def test_a_failing_disk_raises_one_alarm_and_the_best_is_written_later(tmp_path: Path, events: EventLog) -> None:
    checkpointer, state = Checkpointer(tmp_path, RUN, events), adamw_state()
    (tmp_path / "checkpoints").write_text("not a folder")
    for loss in (2.0, 3.0):
        train(checkpointer, state, loss)
        assert not checkpointer.save(state)
    (tmp_path / "checkpoints").unlink()
    assert checkpointer.save(state)
    assert saved_weight(tmp_path, "best") == 2.0
    events.close()
    alarms = [entry["on"] for entry in event_log.read(tmp_path / "events.jsonl") if entry["event"] == "alarm"]
    assert alarms == [True, False]
