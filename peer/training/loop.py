"""The training thread: inner steps, the outer step, a checkpoint, again and again; it never waits for the network.

While it runs, only this thread changes the weights. Whatever else has to change them (a delta from an exchange, a state
from a donor) is queued with `between_steps` and runs here, after one inner step and before the next.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from concurrent.futures import Future
from threading import Event, RLock
from typing import TypeVar

import torch

from peer.core.state import State
from peer.system.cpu import lower_priority, run_in_thread
from peer.system.malloc import release_freed_memory
from peer.training.checkpointer import Checkpointer
from peer.training.loss_guard import LossGuard
from peer.training.step_queue import StepQueue
from peer.training.trainer import RoundStats, Trainer
from peer.units import duration

FINAL_AVERAGING_TICK_S = 0.01
SLOW_SAVE_S = 5.0
"""If the last checkpoint took longer than this, the user is told how long the final one may take."""

T = TypeVar("T")
logger = logging.getLogger(__name__)


class TrainingLoop:
    """Runs a `Trainer` in a thread, for one active period of the peer after another.

    guard: checks deltas on held-out text. checkpoints: when and where the state is saved. on_round: called in the
    training thread after each outer step.
    """

    def __init__(
        self,
        trainer: Trainer,
        guard: LossGuard,
        checkpoints: Checkpointer,
        on_round: Callable[[RoundStats], None],
    ) -> None:
        self.trainer, self.guard = trainer, guard
        self._checkpoints, self._on_round = checkpoints, on_round
        self._queue = StepQueue()
        self._stopping = Event()
        self._saving = RLock()
        self._unsaved = False
        self._thread: asyncio.Future[None] | None = None

    def start(self, last_round: int, final_averaging: Callable[[], bool]) -> asyncio.Future[None]:
        """Begin to train in a thread, up to last_round or until `stop`; the future ends with the thread.

        final_averaging: asked after the run's last round; if true, deltas are applied for as long as a round took,
        without training. That removes most of what still differs between the peers.
        """
        self._stopping.clear()
        self._queue.open()
        self.trainer.while_waiting = self.run_queued_jobs
        self.trainer.begin()
        self._thread = run_in_thread("training", lambda: self._run(last_round, final_averaging))
        return self._thread

    async def ended(self) -> None:
        """Wait for the thread; a step that was abandoned may compute for a while."""
        if self._thread is not None:
            await asyncio.wait({self._thread})

    def stop(self) -> None:
        """Abandon the step that is being computed. Queued jobs run in `run_queued_jobs` from here on."""
        self._stopping.set()
        self.trainer.abandon()

    def finish(self) -> None:
        """Run the last queued jobs, refuse later ones, and save; blocks."""
        with self._saving, self.trainer.weights_lock.for_update():
            self._queue.close(self.trainer.state)
            if self._checkpoints.took_s > SLOW_SAVE_S:
                logger.info("saving, which took %s the last time", duration(self._checkpoints.took_s))
            if not self._checkpoints.save(self.trainer.state):
                logger.warning(
                    "left without saving: all training since the last checkpoint is lost when this peer ends"
                )
        if self.trainer.device.type == "cuda":
            torch.cuda.empty_cache()
        release_freed_memory()

    # ------------------------------------------------------------------ access to the weights

    def between_steps(self, job: Callable[[State], T]) -> Future[T]:
        """Queue a job that may change the state; after `finish` its result is `Unreachable`."""
        return self._queue.post(job)

    async def run_between_steps(self, job: Callable[[State], T], timeout_s: float | None) -> T:
        """Queue a job and await its result; raises `Unreachable` after timeout_s (None: never) or `finish`."""
        return await self._queue.run(job, timeout_s)

    def run_queued_jobs(self) -> None:
        """Run the queued jobs now, unless a checkpoint is being written."""
        if self._saving.acquire(blocking=False):
            try:
                with self.trainer.weights_lock.for_update():
                    self._queue.serve(self.trainer.state)
            finally:
                self._saving.release()

    def catch_up(self, state: State, round: int) -> None:
        """Continue from a donor's state at this round, and save it soon; between two steps, or before `start`."""
        self.trainer.catch_up(state, round)
        self._unsaved = True

    # ------------------------------------------------------------------ the thread

    def _run(self, last_round: int, final_averaging: Callable[[], bool]) -> None:
        trainer = self.trainer
        if trainer.device.type == "cpu":
            lower_priority()
        while trainer.round < min(last_round, trainer.rounds) and not self._stopping.is_set():
            if self._unsaved:  # a state that was downloaded: not to be fetched again after a crash
                self._unsaved = False
                self._save()
            if not trainer.step():
                break
            self.run_queued_jobs()
            if trainer.round_is_over:
                stats = trainer.end_round()
                self.guard.record_loss(stats.loss)
                self._on_round(stats)
                with self._saving:
                    self._checkpoints.save_if_due(trainer.state)
        if trainer.round >= trainer.rounds and final_averaging():
            self._average_without_training()

    def _average_without_training(self) -> None:
        logger.info("all rounds are done; averaging a last few times")
        self.trainer.start_final_round()
        while self.trainer.fraction < 1.0 and not self._stopping.is_set():
            self.run_queued_jobs()
            time.sleep(FINAL_AVERAGING_TICK_S)

    def _save(self) -> None:
        with self._saving:
            self._checkpoints.save(self.trainer.state)
