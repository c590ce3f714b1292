"""Continue from a state that is stored in the peer's own home."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import AbstractContextManager

from peer.errors import ConfigError
from peer.events import StateDecision
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.loss_monitor import ValidationMonitor
from peer.replica.state import State, describe_mismatch, shapes_of
from peer.statesync.replacer import StateReplacer
from peer.system.event_log import EventLog
from peer.system.home import Home
from peer.system.units import duration

logger = logging.getLogger(__name__)


class CheckpointLoader:
    """Reads checkpoints, and loads them into the replica.

    Args:
        suspend_exchanges: See `peer.statesync.sync.StateSync`.
    """

    def __init__(
        self,
        replacer: StateReplacer,
        home: Home,
        events: EventLog,
        suspend_exchanges: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self.replica = replacer.replica
        self.home = home
        self._replacer = replacer
        self._events = events
        self._suspend_exchanges = suspend_exchanges
        self._run_id = self.replica.run.run_id

    async def resume(self, name: str | None = None) -> bool:
        """Load the named checkpoint, or the latest one by default, and return whether there was any.

        Raises:
            ConfigError: If the checkpoint cannot be read.
        """
        loaded = await asyncio.to_thread(checkpoint.load, self.home.path, self._run_id)
        if loaded is not None:
            await self._load_latest(loaded, suggests_best=name is None)
        if name is not None:
            state = await self.read(name, self._replacer.view().generation)
            await self.restore(state, "checkpoint", "requested", f"--checkpoint {name} was given")
        return loaded is not None or name is not None

    async def read(self, name: str, min_generation: int = 0) -> State:
        """Return the state of a checkpoint, which `name` selects as in `peer join --checkpoint`.

        Raises:
            ConfigError: If the checkpoint cannot be read, is from another model, or predates `min_generation`.
        """

        def read() -> checkpoint.LoadedCheckpoint:
            entry = checkpoint_list.select(self.home.path, name)
            if entry.generation < min_generation:
                raise ConfigError(
                    f"checkpoint '{entry.path}' predates the organizer's rollback; export it, or choose a later one: "
                    f"peer status --checkpoints{self.home.option}"
                )
            return checkpoint.read(entry.path, self._run_id)

        return self._check_model(await asyncio.to_thread(read))

    async def restore(self, state: State, source: str, reason: str, why: str) -> None:
        """Replace the replica's state, and log a `StateDecision`."""
        with self._suspend_exchanges():
            await self.replica.queue.run(lambda _: self._replacer.replace_state(state))
        detail = f"continuing from the {source} of round {state.round}: {why}"
        self._events.write(StateDecision(state.round, source, True, reason, detail))

    async def _load_latest(self, loaded: checkpoint.LoadedCheckpoint, suggests_best: bool) -> None:
        for warning in loaded.warnings:
            logger.warning(warning)
        state = self._check_model(loaded)
        await self.replica.queue.run(lambda _: self.replica.load_state(state))
        checkpoints = self._replacer.checkpoints
        self._replacer.validator.monitor = ValidationMonitor(
            checkpoints.best if checkpoints else None, state.validation
        )
        logger.info("resuming at round %d from a checkpoint that is %s old", state.round, duration(loaded.age_s))
        best = checkpoint_list.clearly_better(self.home.path, self._run_id, state.validation)
        if suggests_best and best is not None and best.time > loaded.time:
            logger.warning(
                f"the weights of round {best.round} are newer and better, but were saved without the optimizer's "
                "state; to continue from them, restart with --checkpoint best"
            )

    def _check_model(self, loaded: checkpoint.LoadedCheckpoint) -> State:
        # The shapes of buffers may change during training.
        layouts = (
            shapes_of(each.weights) | shapes_of(each.fixed) | dict.fromkeys(each.buffers, ())
            for each in (self.replica.state, loaded.state)
        )
        if mismatch := describe_mismatch(*layouts):
            raise ConfigError(f"checkpoint '{loaded.path}' is from another model: {mismatch}; use another home folder")
        return loaded.state
