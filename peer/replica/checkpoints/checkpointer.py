"""Save periodic checkpoints, the best weights and replaced weights concurrently with training.

    training thread   ─ step ─ step ─┬─ copy ─ step ─ step ─ step ─
    writer thread     ─ allocate ────┴─ check, hash and write ─ fsync ─ rename ─ prune

Checkpoints are written one at a time, in the order in which they were requested. No copy of the state stays in memory
after it has been written.
"""

import errno
import logging
import math
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from threading import Event

from peer.errors import Cancelled
from peer.events import Alarm, Checkpoint
from peer.progress.validation import Validation
from peer.replica.checkpoints import checkpoint, checkpoint_list, retention, staging
from peer.replica.checkpoints.checkpoint import Contents, Label
from peer.replica.checkpoints.save_schedule import SaveSchedule
from peer.replica.checkpoints.staging import Blocks, StagedChunks, StagingBuffer
from peer.replica.state import State, is_out_of_memory, size_of
from peer.system import files, memory, runtime
from peer.system.event_log import EventLog
from peer.system.profiling import profiled
from peer.system.progress import activity

logger = logging.getLogger(__name__)


class Checkpointer:
    """Writes a peer's checkpoints.

    Only one thread at a time may call the methods. A state may be modified as soon as the call has returned. Failures
    do not stop training: an alarm is raised when saving first fails, and cleared when a full checkpoint is saved again.

    Args:
        home: The peer's home directory. `close` must be called before the directory is unlocked.
        run_id: The id of the run.
        events: Event log that receives `Checkpoint` and `Alarm` events.
        max_bytes: Disk budget for checkpoints, in bytes. The default depends on the model size.
        lost: Function that returns whether the home directory has been removed or locked by another process. If the
            function returns True, saving is skipped.
        schedule: The schedule that determines when a checkpoint is due.

    Attributes:
        keeps_history: Whether a full disk fails a save, instead of costing checkpoints that the budget allows.
        is_abandoned: Tells which checkpoints the rollbacks have abandoned. They are the first to be deleted.
        has_skipped_best: Whether weights with a new lowest loss were not saved because the write budget was exhausted.
            If so, the caller should validate the next periodic checkpoint, so that it can become the best checkpoint.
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
        self._home = home
        self._run_id = run_id
        self._events = events
        self._max_bytes = max_bytes
        self._lost = lost
        self.schedule = schedule or SaveSchedule()
        self._writer = runtime.current().executor("checkpoint")
        self._last_write: Future[None] | None = None
        self._last_full_write: Future[None] | None = None
        self._buffer = StagingBuffer()
        self._blocks: Blocks | None = None
        self._largest_bytes = 0
        self._closed = Event()
        self._failure = ""
        # The lowest loss of each series among the checkpoints that are on disk or waiting for the writer.
        self._best_losses = self._read_best_losses()
        self.has_skipped_best = False
        self.keeps_history = False
        self.is_abandoned: checkpoint_list.IsAbandoned | None = None

    @property
    def best(self) -> Validation | None:
        """The lowest loss of any checkpoint on the most recently used validation set."""
        entry = retention.current_best(checkpoint_list.managed_entries(self._home, self._run_id))
        return entry.validation if entry else None

    @property
    def fallback(self) -> str:
        """A phrase that names the checkpoint from which the peer would resume, for messages about failed saves."""
        last = checkpoint_list.newest(self._home)
        return f"the checkpoint of round {last.round} is kept" if last else "no checkpoint exists yet"

    @property
    def is_due(self) -> bool:
        """Whether the last full checkpoint is complete and the budgets allow another. The first is always allowed."""
        return (self._last_full_write is None or self._last_full_write.done()) and self.schedule.is_due

    def prepare(self, size_bytes: Callable[[], int]) -> None:
        """If a checkpoint is due, start allocating its staging buffer. This method is cheap enough for every step.

        Args:
            size_bytes: Function that returns the approximate size of a full checkpoint.
        """
        if self._blocks is None and self.is_due and not self._closed.is_set():
            self._blocks = Blocks()
            wanted_bytes = size_bytes()
            capacity_bytes = self._host_bytes(wanted_bytes) - staging.OVERHEAD_BYTES
            self._writer.submit(self._blocks.preallocate, min(wanted_bytes, capacity_bytes))

    def save_in_background(self, state: State, measured: bool = False) -> None:
        """Start saving a checkpoint from which training can resume.

        Args:
            state: The complete state.
            measured: Whether ``state.validation`` was measured on these weights, which may make them the best weights.
        """
        if measured and self._failure:
            self.keep_if_best(state)  # The weights alone may still fit on the disk.
        self._stage(state, Label(measured=measured))
        self._last_full_write = self._last_write

    def keep_if_best(self, state: State, force: bool = False) -> None:
        """Start saving the weights if their loss is the lowest of any checkpoint and the write budget allows it.

        Args:
            state: A state whose ``validation`` was measured on its weights.
            force: Whether to ignore the write budget.
        """
        if state.validation is None or state.validation.loss >= self._best_loss(state.validation, state.generation):
            return
        if force or self.schedule.best.is_due:
            # Charge the budget now, because the next validation may come before the write has completed.
            self.schedule.best.charge(size_of(state.model_tensors))
            self._stage(state, Label("best", measured=True))
        else:
            self.has_skipped_best = True

    def keep_replaced(self, state: State) -> bool:
        """Save weights that are about to be replaced, and return whether they are on disk. See `save`."""
        self.flush()
        return self._write(checkpoint.contents_of(state, self._run_id, Label("replaced")))

    @profiled("save_checkpoint")
    def save(self, state: State) -> bool:
        """Wait for the writer, and then save a full checkpoint on the calling thread, which needs no staging buffer.

        Returns:
            True on success, or False if the state is not finite, the write failed, or the home directory is no longer
            available.
        """
        self.flush()
        return self._write(checkpoint.contents_of(state, self._run_id, Label()))

    def flush(self) -> None:
        """Wait until every checkpoint that has been started is on disk or has failed, and free the buffer."""
        self._take_blocks()
        if self._last_write is not None:
            runtime.wait(self._last_write)

    def close(self) -> None:
        """Cancel any unfinished checkpoints and wait for the writer to stop. Nothing is written afterwards."""
        self._closed.set()
        self._take_blocks()
        self._writer.shutdown()

    @profiled("stage_checkpoint")
    def _stage(self, state: State, label: Label) -> None:
        if self._is_cancelled():
            return
        contents = checkpoint.contents_of(state, self._run_id, label)
        if label.measured and (validation := state.validation):
            loss = min(validation.loss, self._best_loss(validation, state.generation))
            self._best_losses[validation.dataset, state.generation] = loss
            self.has_skipped_best = False
        staged = StagedChunks(self._buffer, self._host_bytes(contents.size_bytes))
        blocks = self._take_blocks()
        try:
            self._last_write = self._writer.submit(self._write_staged, replace(contents, chunks=staged), staged)
            with activity("saving a checkpoint"):
                staged.fill(contents.chunks, contents.size_bytes, blocks)
        except (OSError, RuntimeError, MemoryError) as error:
            if not (isinstance(error, OSError) or is_out_of_memory(error)):
                raise
            self._report_failure("memory", "out of memory; close other programs")
        finally:
            staged.close()

    def _host_bytes(self, size_bytes: int) -> int:
        """Return the memory that the staging buffer may use for a checkpoint of the given size."""
        self._largest_bytes = max(self._largest_bytes, size_bytes)
        own_bytes = self._buffer.used_bytes + (self._blocks.ready_bytes if self._blocks else 0)
        return staging.host_bytes(self._largest_bytes, memory.available_bytes() + own_bytes)

    def _take_blocks(self) -> Blocks:
        """End the preallocation. Its memory is freed when the result is deleted."""
        blocks = self._blocks or Blocks()
        self._blocks = None
        blocks.stop()
        return blocks

    def _write_staged(self, contents: Contents, staged: StagedChunks) -> None:
        """Write a checkpoint on the writer thread."""
        try:
            if self._is_superseded(contents):
                return
            is_saved = self._write(contents)
        except Exception as error:  # noqa: BLE001  no caller is waiting for the result
            is_saved = False
            self._report_failure(type(error).__name__, f"{error!r}; please report this error")
        finally:
            staged.discard()
        if contents.label.measured and not is_saved:
            self._best_losses = self._read_best_losses()

    def _is_superseded(self, contents: Contents) -> bool:
        """Return whether `contents` holds best weights, and better weights are already waiting for the writer."""
        state = contents.state
        if contents.label.kind != "best" or state.validation is None:
            return False
        return self._best_loss(state.validation, state.generation) < state.validation.loss

    @activity("saving a checkpoint")
    def _write(self, contents: Contents) -> bool:
        kind = contents.label.kind
        round = contents.state.round
        try:
            with self.schedule.charge_time() if kind == "regular" else nullcontext():
                saved = checkpoint.write(
                    self._home, contents, self._max_bytes, self._is_cancelled, self.keeps_history, self.is_abandoned
                )
        except Cancelled:
            return False
        except checkpoint.NonFiniteState as error:
            logger.warning("%s, so it was not saved", error)
            return False
        except OSError as error:
            if not self._is_cancelled():
                self._report_failure(str(error.errno), files.disk_error_advice(error, self._home, contents.size_bytes))
            return False
        if kind == "replaced":
            logger.info("saved the previous weights (round %d) to '%s'", round, saved.path)
        elif kind == "regular":
            self.schedule.periodic.charge(saved.size_bytes)
            self._events.write(Checkpoint(round, str(saved.path), saved.size_bytes, saved.seconds))
            if self._failure:
                self._failure = ""
                self._events.write(Alarm("saving", False, f"saved a checkpoint at round {round}"))
        return True

    def _report_failure(self, cause: str, advice: str) -> None:
        """Raise the alarm, unless it has already been raised for the same cause."""
        if cause == self._failure:
            return
        self._failure = cause
        if self.keeps_history and cause == str(errno.ENOSPC):
            advice += ". Older checkpoints are kept for a rollback; to give some of them up, lower --max-disk"
        detail = f"cannot save a checkpoint: {advice}. Saving is retried every round, and {self.fallback}"
        self._events.write(Alarm("saving", True, detail))

    def _is_cancelled(self) -> bool:
        return self._closed.is_set() or self._lost()

    def _best_loss(self, validation: Validation, generation: int) -> float:
        return self._best_losses.get((validation.dataset, generation), math.inf)

    def _read_best_losses(self) -> dict[retention.Series, float]:
        best = retention.best_by_series(checkpoint_list.managed_entries(self._home, self._run_id))
        return {series: entry.validation.loss for series, entry in best.items() if entry.validation}
