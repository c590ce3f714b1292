"""Checkpoint scheduling that limits the time spent saving and the amount of data written to disk.

In addition to periodic checkpoints, this module saves the weights with the lowest validation loss, as well as any
weights that are about to be replaced.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from threading import Lock

import torch
from torch import Tensor

from peer.core.state import State, Tensors, all_finite
from peer.core.validation import Validation
from peer.monitoring.event_log import EventLog
from peer.monitoring.events import Alarm, Checkpoint
from peer.storage import checkpoint, retention
from peer.storage.checkpoint import Label, SavedCheckpoint
from peer.system import files
from peer.system.progress import activity
from peer.units import duration

SAVING_SHARE = 0.05
"""Maximum fraction of wall-clock time spent saving periodic checkpoints."""

WRITE_BYTES_PER_S = 140e9 / 86_400
"""Maximum average write rate (140 GB per day), chosen to limit SSD wear."""

BURST_S = 1200.0
"""Burst allowance of the write budget, in seconds.

The allowance makes it possible to save a checkpoint after every round in short runs with small models.
"""

MAX_WAIT_S = 3600.0
"""Maximum time, in seconds, by which the write budget can delay a checkpoint."""

logger = logging.getLogger(__name__)


class SaveSchedule:
    """Limits how often checkpoints are saved, based on their size and the time it takes to save them.

    Attributes:
        took_s: Duration of the last save attempt in seconds, or 0 if there has been none.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic, bytes_per_s: float = WRITE_BYTES_PER_S) -> None:
        self.took_s = 0.0
        self._clock, self._bytes_per_s = clock, bytes_per_s
        self._time_due_s = self._bytes_due_s = clock() - BURST_S

    @property
    def due(self) -> bool:
        """Whether the time budget and the write budget both allow another checkpoint."""
        return self._clock() >= max(self._time_due_s, self._bytes_due_s)

    def charge_bytes(self, size_bytes: int) -> None:
        """Count the size of a write against the write budget."""
        now_s = self._clock()
        due_s = max(self._bytes_due_s, now_s - BURST_S) + size_bytes / self._bytes_per_s
        self._bytes_due_s = min(due_s, now_s + MAX_WAIT_S)

    @contextmanager
    def charge_time(self) -> Iterator[None]:
        """Context manager that counts the duration of the enclosed block against the time budget."""
        began_s = self._clock()
        yield
        self.took_s = self._clock() - began_s
        self._time_due_s = began_s + self.took_s / SAVING_SHARE


class Checkpointer:
    """Writes a peer's checkpoints.

    The methods are thread-safe, but the state passed to a method must not be modified during the call.

    A copy of the best weights is kept in CPU memory and written with the next checkpoint. Disk errors do not stop
    training: an alarm is raised when saving first fails, and cleared when saving succeeds again.

    Args:
        home: The peer's home directory.
        run_id: The id of the run.
        events: Event log that receives `Checkpoint` and `Alarm` events.
        max_bytes: Disk budget for checkpoints, in bytes. The default depends on the model size.
        lost: Function that returns whether the home directory has been removed or locked by another process. If the
            function returns True, saving is skipped.
        schedule: The schedule that determines when a checkpoint is due.

    Attributes:
        best: The lowest loss on the most recently used validation set. This value persists across restarts.
    """

    def __init__(
        self,
        home: Path,
        run_id: str,
        events: EventLog,
        max_bytes: int | None = None,
        lost: Callable[[], bool] = lambda: False,
        schedule: SaveSchedule | None = None,
    ) -> None:
        self._home, self._run_id, self._events, self._max_bytes, self._lost = home, run_id, events, max_bytes, lost
        self._schedule, self._lock = schedule or SaveSchedule(), Lock()
        self._errno: int | None = None
        saved = checkpoint.managed_entries(home, run_id)
        self._best_by_series = {key: entry.validation for key, entry in retention.best_by_series(saved).items()}
        self._unsaved_best: dict[retention.Series, tuple[State, Label]] = {}
        self.best: Validation | None = entry.validation if (entry := retention.current_best(saved)) else None

    def record_validation(self, state: State) -> None:
        """Record the validation loss of `state` and, if it is the lowest so far, copy the weights."""
        if (validation := state.validation) is None:
            return
        series = validation.dataset, state.generation
        with self._lock:
            best = self._best_by_series.get(series)
            if (best is None or validation.loss < best.loss) and all_finite(state.weights):
                best = self._best_by_series[series] = validation
                # Free the previous copy before allocating a new one.
                self._unsaved_best.pop(series, None)
                weights, fixed, buffers = map(_copy_to_cpu, (state.weights, state.fixed, state.buffers))
                copy = replace(state, weights=weights, fixed=fixed, buffers=buffers, anchor={}, inner={})
                self._unsaved_best[series] = copy, Label("best", measured=True, time=time.time())
            self.best = best

    @property
    def is_due(self) -> bool:
        """Whether the budgets allow a periodic checkpoint. The first checkpoint is always allowed."""
        return self._schedule.due

    def save(self, state: State) -> bool:
        """Save a checkpoint from which training can resume.

        Returns:
            True on success, or False if the state is not finite, the write failed, or the home directory is no longer
            available.
        """
        with self._lock, self._schedule.charge_time():
            if (saved := self._write_with_best(state, "regular")) is None:
                return False
            self._events.write(Checkpoint(state.round, str(saved.path), saved.size_bytes, saved.seconds))
            if self._errno is not None and not self._unsaved_best:
                self._errno = None
                self._events.write(Alarm("saving", False, f"saved a checkpoint at round {state.round}"))
            return True

    def keep_replaced(self, state: State) -> Path | None:
        """Save weights that are about to be replaced.

        Returns:
            The path of the checkpoint, or None if saving failed.
        """
        with self._lock:
            saved = self._write_with_best(state, "replaced")
        return saved.path if saved else None

    def _write_with_best(self, state: State, kind: retention.Kind) -> SavedCheckpoint | None:
        """Write `state` to disk, along with any best weights that have not been saved yet.

        If the best weights are identical to the weights of `state`, a single checkpoint is written for both.
        """
        same = next((key for key, (best, _) in self._unsaved_best.items() if _is_same_model(best, state)), None)
        for series in [key for key in self._unsaved_best if key != same]:
            self._write_best(series)
        saved = self._write(state, Label(kind, measured=same is not None))
        if same is not None:
            if saved:
                del self._unsaved_best[same]
            else:
                # Saving only the weights may still succeed, because they need less disk space and may be finite even if
                # the optimizer state is not.
                self._write_best(same)
        return saved

    def _write_best(self, series: retention.Series) -> None:
        if self._write(*self._unsaved_best[series]):
            del self._unsaved_best[series]

    @activity("saving a checkpoint")
    def _write(self, state: State, label: Label) -> SavedCheckpoint | None:
        if self._lost():
            return None
        try:
            saved = checkpoint.save(self._home, state, self._run_id, label, self._max_bytes)
        except checkpoint.NonFiniteState as error:
            logger.warning("%s, so it was not saved", error)
            return None
        except OSError as error:
            self._report_disk_error(error, state)
            return None
        self._schedule.charge_bytes(saved.size_bytes)
        return saved

    def _report_disk_error(self, error: OSError, state: State) -> None:
        if error.errno == self._errno:
            return
        self._errno = error.errno
        last = checkpoint.newest(self._home)
        if last is None:
            stands = "no checkpoint exists yet"
        else:
            stands = f"the checkpoint of round {last.round}, {duration(max(0.0, time.time() - last.time))} old, is kept"
        why = files.disk_error_advice(error, self._home, checkpoint.size_of(state))
        detail = f"cannot save a checkpoint: {why}. Saving is retried every round, and {stands}"
        self._events.write(Alarm("saving", True, detail))


def _copy_to_cpu(tensors: Mapping[str, Tensor]) -> Tensors:
    return {name: tensor.detach().to("cpu", copy=True) for name, tensor in tensors.items()}


def _is_same_model(copy: State, state: State) -> bool:
    return copy.validation == state.validation and all(
        torch.equal(copy.weights[name], weight.cpu()) for name, weight in state.weights.items()
    )
