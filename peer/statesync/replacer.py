"""Replaces the state of a replica, with a downloaded one or with one from the peer's own home.

| Occasion | Method | Source |
|---|---|---|
| The peer starts | `resume` | its latest checkpoint, or the one that the user has named |
| Its weights have become non-finite | `recover` | the anchor, a checkpoint or a donor |
| The organizer has rolled the run back | `follow_rollback` | the checkpoint that the order names, if this home has it |
| Other peers are ahead | `consider` | a download, if `peer.statesync.replacement` accepts it |
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace

from peer.errors import ConfigError, OutOfMemory
from peer.events import Alarm, Event, StateDecision
from peer.progress.stage import Stage
from peer.progress.validation import with_margin
from peer.replica.buffer_roles import is_local
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.checkpoints.checkpointer import Checkpointer
from peer.replica.loss_monitor import ValidationMonitor
from peer.replica.outer_step import reset_to_anchor
from peer.replica.state import State, describe_mismatch, shapes_of
from peer.replica.validator import EvalFn, Validator
from peer.run.amendment import Rollback
from peer.statesync.replacement import Challenger, Decision, Losses, decide_replacement, is_worse
from peer.statesync.rollback import find_copies
from peer.statesync.swarm_view import Group, SwarmView
from peer.system.home import Home
from peer.system.units import duration

NOISE_MARGIN = 0.02
"""Relative rise in loss that is too small to be reported as the cost of a replacement."""

logger = logging.getLogger(__name__)


class RecoveryPolicy:
    """Selects the state to restore when the weights of a peer become non-finite.

    Older states are tried after repeated failures.
    """

    SOURCES = ("anchor", "latest", "best", "donor")
    HEALTHY_ROUNDS = 10
    """Number of rounds without a failure after which training is considered to have recovered."""

    def __init__(self) -> None:
        self._failures = self._failed_round = 0

    def record_failure(self, round: int) -> tuple[str, ...]:
        """Record a failure at the given round and return the recovery sources to try, in order.

        The result is empty if all sources have been tried.
        """
        if round >= self._failed_round + self.HEALTHY_ROUNDS:
            self._failures = 0
        self._failures = self._failures + 1
        self._failed_round = max(round, self._failed_round)
        return self.SOURCES[self._failures - 1 :]


class StateReplacer:
    """Replaces the state of a replica. The coroutines run on the event loop, and `consider` on the training thread.

    Args:
        validator: Measures the replica's loss.
        home: Holds the checkpoints.
        log: Callback that receives a `StateDecision` for each state from the home, and the alarm "model-replaced".
        checkpoints: The checkpoint writer, or None to disable saving.
        suspend_exchanges: Function that returns a context manager. Exchanges are suspended while the state is being
            replaced, because open exchanges refer to the old weights.
    """

    def __init__(
        self,
        validator: Validator,
        home: Home,
        log: Callable[[Event], None],
        checkpoints: Checkpointer | None = None,
        suspend_exchanges: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self.replica = validator.replica
        self.suspend_exchanges = suspend_exchanges
        self._validator = validator
        self._home = home
        self._log = log
        self._checkpoints = checkpoints
        self._run_id = self.replica.run.run_id
        self._recovery = RecoveryPolicy()
        self._followed_generation = 0
        self._is_alarm_on = False

    @property
    def view(self) -> SwarmView:
        """The input of the replacement rule, without any other peers."""
        replica = self.replica
        return SwarmView(
            replica.limits.max_lag,
            replica.clock.amendment,
            replica.summary,
            others={},
            origin=replica.status.origin,
            # A model that was trained on the others' data can be worse on this peer's data than an untrained one.
            can_measure=self._validator.can_compare and not replica.run.exchange.non_iid,
            round_tokens=replica.clock.work_per_s * replica.clock.round_s,
        )

    def replace_state(self, state: State) -> None:
        """Replace the state using `Replica.catch_up` on the training thread, and start saving a checkpoint."""
        generation = self.replica.state.generation
        self.replica.catch_up(state)
        if state.generation != generation:
            self._validator.monitor = ValidationMonitor()
        if self._checkpoints is not None:
            self._checkpoints.save_in_background(self.replica.capture())

    def _back_up(self) -> bool:
        """Save the weights as the checkpoint "replaced", and return False if they are worth keeping but not saved."""
        state = self.replica.state
        if self._checkpoints is None or self.replica.weights_status != "trained" or not state.is_finite:
            return True
        return self._checkpoints.keep_replaced(state)

    # ------------------------------------------------------------------ from the home

    async def resume(self, name: str | None = None) -> bool:
        """Load the named checkpoint, or the latest one by default, and return whether there was any.

        Raises:
            ConfigError: If the checkpoint cannot be read.
        """
        loaded = await asyncio.to_thread(checkpoint.load, self._home.path, self._run_id)
        if loaded is not None:
            await self._load_latest(loaded, suggests_best=name is None)
        if name is not None:
            state = await self._read(name, self.view.generation)
            await self._restore(state, "checkpoint", "requested", f"--checkpoint {name} was given")
        return loaded is not None or name is not None

    async def recover(self, catch_up: Callable[[], Awaitable[bool]]) -> None:
        """Replace non-finite weights from the first source that has finite ones.

        Args:
            catch_up: Function that looks for a donor, and returns whether its state was adopted.

        Raises:
            ConfigError: If training has diverged again after recovering from each source.
        """
        own = self.replica.state
        why = f"the weights or the loss became non-finite after round {own.round}"
        for source in self._recovery.record_failure(own.round):
            state = None
            if source == "anchor":
                state = reset_to_anchor(own)
            elif source != "donor":
                with suppress(ConfigError):
                    state = await self._read(source, own.generation)
            elif await catch_up():
                return
            if state is not None and state.is_finite:
                await self._restore(state, "anchor" if source == "anchor" else "checkpoint", "non-finite", why)
                return
        advice = (
            ". If that does not help, the checkpoints have diverged too, so roll the run back or start it in a new "
            f"home; list them with: peer status --checkpoints{self._home.option}"
        )
        raise ConfigError(
            f"training diverged again after restoring an earlier state: {why}. Check the data and the hardware, try "
            f"float32, or lower the learning rate{advice if checkpoint_list.newest(self._home.path) else ''}"
        )

    async def follow_rollback(self, order: Rollback | None) -> None:
        """Continue from the checkpoint that a new order names, if this home has it."""
        if order is None or order.generation <= max(self._followed_generation, self.replica.status.generation):
            return
        for entry in await asyncio.to_thread(find_copies, self._home, order.round, order.sha256):
            try:
                state = await self._read(str(entry.path))
                state.generation = order.generation
                await self._restore(state, "checkpoint", "rollback", "the organizer has rolled the run back")
                break
            except ConfigError as error:
                logger.warning("cannot load the checkpoint of the organizer's rollback: %s", error)
        self._followed_generation = order.generation

    async def _read(self, name: str, min_generation: int = 0) -> State:
        """Return the state of a checkpoint, which `name` selects as in `peer join --checkpoint`.

        Raises:
            ConfigError: If the checkpoint cannot be read, is from another model, or predates `min_generation`.
        """

        def read() -> checkpoint.LoadedCheckpoint:
            entry = checkpoint_list.select(self._home.path, name)
            if entry.generation < min_generation:
                raise ConfigError(
                    f"checkpoint '{entry.path}' predates the organizer's rollback; export it, or choose a later one: "
                    f"peer status --checkpoints{self._home.option}"
                )
            return checkpoint.read(entry.path, self._run_id)

        return self._check_model(await asyncio.to_thread(read))

    async def _restore(self, state: State, source: str, reason: str, why: str) -> None:
        def restore(_: object) -> None:
            round = self.replica.state.round
            if not self._back_up():
                logger.warning("the weights of round %d could not be saved before they were replaced", round)
            self.replace_state(state)

        with self.suspend_exchanges():
            await self.replica.queue.run(restore)
        detail = f"continuing from the {source} of round {state.round}: {why}"
        self._log(StateDecision(state.round, source, True, reason, detail))

    async def _load_latest(self, loaded: checkpoint.LoadedCheckpoint, suggests_best: bool) -> None:
        for warning in loaded.warnings:
            logger.warning(warning)
        state = self._check_model(loaded)
        await self.replica.queue.run(lambda _: self.replica.load_state(state))
        self._validator.monitor = ValidationMonitor(
            self._checkpoints.best if self._checkpoints else None, state.validation
        )
        logger.info("resuming at round %d from a checkpoint that is %s old", state.round, duration(loaded.age_s))
        best = checkpoint_list.clearly_better(self._home.path, self._run_id, state.validation)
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

    # ------------------------------------------------------------------ from other peers

    def consider(self, state: State, challenger: Challenger, cancelled: Callable[[], bool] = bool) -> Decision:
        """Decide whether to adopt the state that has been downloaded from a group, and act on that decision.

        Args:
            state: The downloaded state.
            challenger: The peers that hold it, and why it may replace this peer's.
            cancelled: See `Validator.measure`.

        Raises:
            Cancelled: If `cancelled` returns True during a measurement.
        """
        view = self.view
        own = self.replica.state.counter
        state = replace(state, counter=state.counter.prune(self.replica.known_members))
        losses = None
        try:
            state = self._choose_local_buffers(state, cancelled)
            if view.can_measure and not view.needs_state and (losses := self._measure(state, cancelled)) is None:
                return Decision(False, "unmeasured", "no data is available yet to compare the two models")
            decision = decide_replacement(view, challenger, own.count_missing(state.counter), losses)
            if not decision.replaces:
                return decision
            if not self._back_up():
                return Decision(False, "unsaved", "this peer cannot save a copy of its own model; free some disk space")
            self._adopt(state, challenger.group)
        except OutOfMemory as error:
            return Decision(False, "unmeasured", str(error))
        if view.needs_state:
            return decision
        return self._report_cost(view, decision, state.counter.count_missing(own), losses)

    def _measure(self, state: State, cancelled: Callable[[], bool]) -> Losses | None:
        """Return the losses of this peer's model and of a downloaded one, or None if there is no data.

        After a change of data, more work on the earlier data can mean a higher loss on the new one. A spoiled model is
        worse on both.
        """
        losses = self._measure_both(state, cancelled, None)
        if losses and is_worse(losses.donor, losses.own) and state.tokens > self.replica.state.tokens:
            for eval_fn in self._validator.earlier_eval_fns:
                if (earlier := self._measure_both(state, cancelled, eval_fn)) and not is_worse(
                    earlier.donor, earlier.own
                ):
                    return earlier
        return losses

    def _measure_both(self, state: State, cancelled: Callable[[], bool], eval_fn: EvalFn | None) -> Losses | None:
        donor = self._validator.measure_privately(state.model_tensors, cancelled, eval_fn)
        if donor is None or (own := self._validator.measure_privately({}, cancelled, eval_fn)) is None:
            return None
        return Losses(own, donor)

    def _choose_local_buffers(self, state: State, cancelled: Callable[[], bool]) -> State:
        """Return a downloaded state without its local buffers, so that this peer keeps its own, if those are usable.

        They are not if this peer has never trained, if they belong to an unrelated or a ruined model, or if they are so
        outdated that the donor's give a lower loss.
        """
        own = self.replica.state
        shared = {name: each for name, each in state.buffers.items() if not is_local(name)}
        is_related = (state.init_hash, state.generation) == (own.init_hash, own.generation)
        is_trained = own.step and self.replica.weights_status == "trained"
        if len(shared) == len(state.buffers) or not (is_related and is_trained and own.is_finite):
            return state
        without_local = replace(state, buffers=shared)
        with_own = self._validator.measure_privately(without_local.model_tensors, cancelled)
        with_donors = self._validator.measure_privately(state.model_tensors, cancelled)
        is_outdated = with_own is not None and with_donors is not None and with_donors < with_own
        return state if is_outdated else without_local

    def _adopt(self, state: State, group: Group) -> None:
        view = self.view
        own = view.own
        theirs = group.summary
        state.round = theirs.round
        # The holders have kept training during the download, so their count is higher than the state's. Count this gap
        # as recent work, so that the peer does not seem to have forked from them. Averaging will close it.
        gap_tokens = max(0, theirs.tokens - state.tokens)
        state.settled_tokens = min(state.tokens - gap_tokens, max(0, theirs.tokens - theirs.recent_tokens))
        # The holders may have ended their loops early, and this peer must not resume training on their final model.
        has_stopped = theirs.stage is Stage.FINAL and own.stage > Stage.TRAINING and not view.needs_state
        if has_stopped:
            state.round = max(state.round, own.round)
        self.replace_state(state)
        if has_stopped and self.replica.stage is Stage.TRAINING:
            self.replica.end_loop()

    def _report_cost(self, before: SwarmView, decision: Decision, lost_tokens: int, losses: Losses | None) -> Decision:
        """Add to a decision what the replacement has cost, and raise an alarm if that is more than recent work."""
        has_risen = losses is not None and losses.donor > with_margin(losses.own, NOISE_MARGIN)
        costs = [f"lacks {lost_tokens:,} {self.replica.run.unit} of the old one"] if lost_tokens else []
        if losses is not None and has_risen:
            costs.append(f"has a higher loss ({losses.donor:.3f}, compared with {losses.own:.3f})")
        cost = f"model {' and '.join(costs)}. The old one is the checkpoint 'replaced'"
        if has_risen or lost_tokens > before.own.recent_tokens:
            advice = f"to keep it, copy the folder that is listed by: peer status --checkpoints{self._home.option}"
            self._log(Alarm("model-replaced", True, f"this peer's new {cost}; {advice}"))
            self._is_alarm_on = True
        elif self._is_alarm_on:
            self._log(Alarm("model-replaced", False, "the checkpoint 'replaced' now holds a later model"))
            self._is_alarm_on = False
        return decision._replace(detail=f"{decision.detail}. The new {cost}") if costs else decision
