"""`peer.replica.checkpoints.checkpointer`: background saves, write budgets, and the best and the replaced weights."""

import resource
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from threading import Event, current_thread, main_thread

import psutil
import pytest
import torch

from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.progress.validation import Validation
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.checkpoints.checkpointer import Checkpointer
from peer.replica.checkpoints.retention import default_budget
from peer.replica.checkpoints.save_schedule import MAX_BYTES_PER_DAY, SaveSchedule
from peer.replica.checkpoints.staging import BLOCK_BYTES
from peer.replica.state import State
from peer.system import event_log
from peer.system.event_log import EventLog
from tests.support.small_disk import limit_file_size
from tests.support.waiting import DEADLINE_S, wait_until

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


def validate(state: State, loss: float, dataset: str = "a") -> State:
    """Advance by one round, setting the weights to their validation loss."""
    state.round += 1
    state.weights["w"].fill_(loss)
    state.validation = Validation(loss, state.round, dataset)
    return state


class SlowDisk:
    """Holds up the writer thread at the point where it checks that the home directory still exists."""

    def __init__(self) -> None:
        self.ready = Event()

    def is_lost(self) -> bool:
        assert current_thread() is main_thread() or self.ready.wait(DEADLINE_S)
        return False


def alarms(home: Path) -> list[tuple[bool, str]]:
    return [(each["on"], each["detail"]) for each in event_log.read(home / "events.jsonl") if each["event"] == "alarm"]


def saved_weight(home: Path, name: str) -> float:
    return float(checkpoint.read(checkpoint_list.select(home, name).path, RUN).state.weights["w"][0])


def count_parameters(model: str) -> int:
    return sum(each.numel() for each in causal_lm.build_on_meta(Manifest.preset(model).config).parameters())


def save_for_a_day(size_bytes: float, seconds: float = 0.0) -> list[int]:
    """Return the times of all periodic checkpoints in a day of two-minute rounds."""
    schedule, times = SaveSchedule(clock := Clock()), []
    for now_s in DAY:
        clock.now_s = now_s
        if schedule.is_due:
            times.append(now_s)
            with schedule.charge_time():
                clock.now_s += seconds
                schedule.periodic.charge(int(size_bytes))
    return times


# ---------------------------------------------------------------- the schedule


@pytest.mark.parametrize("parameters", [1e6, 10e6, 125e6, 350e6, 720e6, 2e9])
@pytest.mark.parametrize("bytes_per_parameter", [12.4, 16])
def test_no_24_hours_exceed_140_gb_although_every_round_is_the_best(
    parameters: float, bytes_per_parameter: float
) -> None:
    schedule = SaveSchedule(clock := Clock())
    written = torch.zeros(3 * len(DAY), dtype=torch.float64)
    for round in range(len(written)):
        clock.now_s = round * DAY.step
        if schedule.is_due:
            written[round] = bytes_per_parameter * parameters
            schedule.periodic.charge(int(written[round]))
        elif schedule.best.is_due:
            written[round] = 4 * parameters
            schedule.best.charge(int(written[round]))
    assert written.unfold(0, len(DAY), 1).sum(1).max() <= 140e9


@pytest.mark.parametrize(("model", "bytes_per_parameter", "minutes"), [("gpt-125m", 13.3, 22), ("gpt-720m", 12.4, 118)])
def test_the_presets_are_saved_as_often_as_documented(model: str, bytes_per_parameter: float, minutes: int) -> None:
    times = save_for_a_day(bytes_per_parameter * count_parameters(model))
    assert times[0] == 0
    assert max(later - earlier for earlier, later in pairwise(times)) == 60 * minutes


def test_the_default_disk_budget_of_gpt_125m_is_9_gb() -> None:
    parameters = count_parameters("gpt-125m")
    assert round(default_budget(4 * parameters, 12 * parameters) / 1e9) == 9


def test_real_files_stay_within_the_write_budget(tmp_path: Path, events: EventLog) -> None:
    scale = 10_000  # The model and the budget are scaled down alike.
    clock = Clock()
    written: dict[Path, int] = {}
    checkpointer = Checkpointer(tmp_path, RUN, events, 1, schedule=SaveSchedule(clock, MAX_BYTES_PER_DAY / scale))
    state = adamw_state(720_000_000 // scale)
    for now_s in DAY[::5]:
        clock.now_s = now_s
        if checkpointer.is_due:
            checkpointer.save_in_background(validate(state, 1e5 - now_s), measured=True)
        else:
            checkpointer.keep_if_best(validate(state, 1e5 - now_s))
        checkpointer.flush()
        written = {entry.path: entry.size_bytes for entry in checkpoint_list.entries(tmp_path)} | written
    assert 120e9 < scale * sum(written.values()) <= 140e9
    assert checkpointer.has_skipped_best


def test_small_models_are_saved_every_round_and_huge_ones_once_per_day() -> None:
    assert save_for_a_day(20 * count_parameters("gpt-nano")) == list(DAY)
    assert save_for_a_day(10**11) == [0]


def test_saving_to_a_slow_disk_takes_5_percent_of_the_time() -> None:
    assert 30 * len(save_for_a_day(1, seconds=30)) == 0.05 * 86_400


def test_many_pauses_delay_the_next_periodic_checkpoint_by_one_interval() -> None:
    schedule = SaveSchedule(clock := Clock())
    for _ in range(20):
        schedule.periodic.charge(9 * 10**9)
    clock.now_s = 2 * 3600
    assert schedule.is_due


# ---------------------------------------------------------------- saving in the background


def test_training_continues_while_the_captured_states_are_written_in_order(tmp_path: Path, events: EventLog) -> None:
    disk = SlowDisk()
    checkpointer = Checkpointer(tmp_path, RUN, events, lost=disk.is_lost)
    state = adamw_state()
    state.extra = {"data": [1]}
    checkpointer.save_in_background(validate(state, 5.0))
    state.extra["data"].append(2)
    for loss in (4.0, 3.0):
        checkpointer.keep_if_best(validate(state, loss))
    state.weights["w"].fill_(torch.nan)
    assert not checkpoint_list.entries(tmp_path)
    assert not checkpointer.is_due

    disk.ready.set()
    checkpointer.flush()
    assert [saved_weight(tmp_path, name) for name in ("latest", "best")] == [5.0, 3.0]
    entries = checkpoint_list.entries(tmp_path)
    assert [(entry.kind, entry.round) for entry in entries] == [("best", 3), ("regular", 1)]
    assert checkpoint.read(entries[-1].path, RUN).state.extra == {"data": [1]}


@pytest.mark.skipif(not psutil.LINUX, reason="other systems report resident memory differently")
@pytest.mark.parametrize("is_paused", [False, True])
def test_the_buffer_is_allocated_in_advance_and_freed_afterwards(
    tmp_path: Path, events: EventLog, is_paused: bool
) -> None:
    def resident_blocks() -> int:
        return round(int(psutil.Process().memory_info().rss - before_bytes) / BLOCK_BYTES)

    checkpointer = Checkpointer(tmp_path, RUN, events)
    state = validate(adamw_state(), 2.0)
    before_bytes = psutil.Process().memory_info().rss
    checkpointer.prepare(lambda: 2 * BLOCK_BYTES)
    wait_until(lambda: resident_blocks() == 2)
    if is_paused:
        checkpointer.save(state)
    else:
        checkpointer.save_in_background(state)
    wait_until(lambda: resident_blocks() == 0)
    checkpointer.flush()
    assert saved_weight(tmp_path, "latest") == 2.0


def test_a_final_save_follows_the_save_in_flight(tmp_path: Path, events: EventLog) -> None:
    checkpointer = Checkpointer(tmp_path, RUN, events)
    state = adamw_state(1_000_000)
    checkpointer.save_in_background(validate(state, 2.0))
    assert checkpointer.save(validate(state, 1.0))
    assert [entry.round for entry in checkpoint_list.entries(tmp_path)] == [2, 1]


def test_nothing_is_written_after_closing(tmp_path: Path, events: EventLog) -> None:
    checkpointer = Checkpointer(tmp_path, RUN, events)
    state = adamw_state(1_000_000)
    for loss in (3.0, 2.0):
        checkpointer.save_in_background(validate(state, loss))
    checkpointer.close()
    before = sorted(tmp_path.rglob("*"))
    assert not [path for path in before if path.name.startswith(checkpoint.NEW)]
    checkpointer.keep_replaced(state)
    assert not checkpointer.save(state)
    assert sorted(tmp_path.rglob("*")) == before
    assert not alarms(tmp_path)


def test_a_disk_that_fills_up_during_a_background_save_raises_one_alarm(tmp_path: Path, events: EventLog) -> None:
    checkpointer = Checkpointer(tmp_path, RUN, events)
    state = adamw_state(100_000)
    assert checkpointer.save(validate(state, 4.0))
    with limit_file_size(500_000):  # enough for the weights, but not for the optimizers
        for loss in (3.0, 2.0):
            checkpointer.save_in_background(validate(state, loss), measured=True)
            checkpointer.flush()
    assert (saved_weight(tmp_path, "latest"), saved_weight(tmp_path, "best")) == (4.0, 2.0)
    assert not list(tmp_path.rglob(f"{checkpoint.NEW}*"))
    checkpointer.save_in_background(validate(state, 5.0))
    checkpointer.flush()
    assert saved_weight(tmp_path, "latest") == 5.0
    assert [is_on for is_on, _ in alarms(tmp_path)] == [True, False]


@contextmanager
def limit_new_memory(size_bytes: int) -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (psutil.Process().memory_info().vms + size_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


@pytest.mark.skipif(not psutil.LINUX, reason="other systems do not enforce RLIMIT_AS")
def test_running_out_of_memory_while_staging_raises_an_alarm(tmp_path: Path, events: EventLog) -> None:
    checkpointer = Checkpointer(tmp_path, RUN, events)
    checkpointer.save_in_background(validate(adamw_state(), 2.0))
    checkpointer.flush()
    state = validate(adamw_state(4_000_000), 1.0)
    with limit_new_memory(16 << 20):
        checkpointer.save_in_background(state)
    checkpointer.flush()
    assert saved_weight(tmp_path, "latest") == 2.0
    ((is_on, detail),) = alarms(tmp_path)
    assert is_on and "out of memory" in detail


# ---------------------------------------------------------------- the best and the replaced weights


def test_the_best_weights_survive_worse_ones_other_data_and_restarts(tmp_path: Path, events: EventLog) -> None:
    checkpointer, state = Checkpointer(tmp_path, RUN, events, max_bytes=1), adamw_state()
    for loss in (3.0, 2.0, 2.5):
        checkpointer.keep_if_best(validate(state, loss))
    state.weights["w"].fill_(7.0)  # its validation is stale now
    assert checkpointer.save(state)
    assert (saved_weight(tmp_path, "best"), saved_weight(tmp_path, "latest")) == (2.0, 7.0)

    for loss, dataset, best in [(1.0, "b", 1.0), (5.0, "a", 2.0)]:
        checkpointer = Checkpointer(tmp_path, RUN, events, max_bytes=1)
        checkpointer.keep_if_best(validate(state, loss, dataset))
        assert checkpointer.save(state)
        assert checkpointer.best is not None
        assert checkpointer.best.loss == saved_weight(tmp_path, "best") == best


def test_best_state_is_written_only_once(tmp_path: Path, events: EventLog) -> None:
    checkpointer, state = Checkpointer(tmp_path, RUN, events), adamw_state()
    checkpointer.save_in_background(validate(state, 2.0), measured=True)
    checkpointer.keep_if_best(state)
    checkpointer.flush()
    assert checkpoint_list.entries(tmp_path) == [checkpoint_list.select(tmp_path, "best")]


@pytest.mark.parametrize("part", ["weights", "anchor"])
def test_a_non_finite_state_is_neither_saved_nor_counted_as_best(tmp_path: Path, events: EventLog, part: str) -> None:
    checkpointer, state = Checkpointer(tmp_path, RUN, events), validate(adamw_state(), 2.0)
    getattr(state, part)["w"][0] = torch.nan
    checkpointer.save_in_background(state, measured=True)
    assert not checkpointer.save(state)
    checkpointer.keep_if_best(validate(state, 3.0))
    checkpointer.flush()
    assert saved_weight(tmp_path, "best") == saved_weight(tmp_path, "latest") == 3.0


def test_replaced_weights_stay_on_disk(tmp_path: Path, events: EventLog) -> None:
    checkpointer, state = Checkpointer(tmp_path, RUN, events, max_bytes=1), adamw_state()
    checkpointer.keep_replaced(validate(state, 4.0))
    for loss in (2.0, 1.0):
        checkpointer.save(validate(state, loss))
    assert saved_weight(tmp_path, "replaced") == 4.0
