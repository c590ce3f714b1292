"""The training thread's side of a peer: inner steps, the ends of rounds, and the script's part of a checkpoint."""

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from peer.errors import ConfigError
from peer.node.node import Node
from peer.node.schedule_check import ScheduleCheck
from peer.progress.stage import Stage
from peer.replica.buffer_checks import ConstantBuffers
from peer.replica.buffer_roles import BufferRoles
from peer.replica.checkpoints import checkpoint
from peer.replica.frozen import sample_signs
from peer.replica.model_checks import FrozenGuard, check_unchanged, make_contiguous
from peer.replica.replica import Offload, Replica
from peer.replica.state import State, hash_model, state_of
from peer.replica.validator import EvalFn, ModelObserver, Validator
from peer.system import runtime
from peer.system.profiling import profiled
from peer.system.signals import defer_interrupt

logger = logging.getLogger(__name__)

GROUPS_KEY = "peer.param_groups"
MODULES_KEY = "peer.module_extra_state"


class Stateful(Protocol):
    """Protocol for objects that can be saved in a checkpoint.

    The state may contain tensors, numbers, strings and None, optionally nested in lists, tuples and dicts.
    """

    def state_dict(self) -> Any:
        """Return the state of the object."""

    def load_state_dict(self, state: Any, /) -> Any:
        """Restore the object from a state returned by `state_dict`."""


@dataclass(frozen=True)
class Progress:
    """A snapshot of a peer's progress. Work is measured in the unit given by `Run.unit`.

    Attributes:
        round: Number of completed rounds.
        rounds: Maximum number of rounds in the run.
        fraction: Completed fraction of the current round, from 0 to 1.
        steps: Number of inner steps taken in the current round.
        total_steps: Number of inner steps that this peer has taken in the run, including those before a restart.
        round_s: Duration of a round in seconds.
        step_s: Mean duration of an inner step in seconds, or 0 before the first step.
        work: The work of all peers that has reached this peer's model.
        budget: Total work after which the run ends, or None if there is no such limit.
        work_per_s: Throughput of this peer, in units of work per second.
        others_per_s: Combined throughput of the other peers, in units of work per second.
        left_s: Estimated time until the swarm ends the run, in seconds, or None before the first step.
        final_work: Estimated value of `work` at the end of the run, or None before the first step.
        revision: A counter that changes whenever the weights are replaced by those of a checkpoint or another peer.
    """

    round: int
    rounds: int
    fraction: float
    steps: int
    total_steps: int
    round_s: float
    step_s: float
    work: int
    budget: int | None
    work_per_s: float
    others_per_s: float
    left_s: float | None
    final_work: int | None
    revision: int


@dataclass(frozen=True)
class StepperOptions:
    """See the arguments of `peer.Optimizer`. `evaluating` returns the context in which the model is evaluated."""

    eval_fn: EvalFn | None
    private_eval_fn: EvalFn | None
    observer: ModelObserver | None
    offload: Offload
    share_frozen: bool
    buffers: BufferRoles
    evaluating: Callable[[], AbstractContextManager[None]]


class Stepper:
    """Carries out the calls of a `peer.Optimizer`, whose documentation applies to the members of the same names.

    The constructor creates the replica, attaches it to the node, and blocks until the peer may take its first step.

    Args:
        node: The peer's node.
        model: The model to train.
        optimizer: The inner optimizer.
        options: The remaining arguments of `peer.Optimizer`.
        state: The model's tensors, if they differ from those that `state_of` finds.
    """

    def __init__(
        self,
        node: Node,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        options: StepperOptions,
        state: State | None = None,
    ) -> None:
        self._node = node
        self._model = model
        self._inner = optimizer
        self._initial_groups = [dict(group) for group in optimizer.param_groups]
        self._registered: dict[str, Stateful] = {}
        if state is None:
            state = state_of(model, options.share_frozen, options.buffers)
            state.unshared_signs = sample_signs(state.unshared)
        state.init_hash = hash_model(state)
        self._frozen_guard = FrozenGuard(model, state.fixed.keys())
        self._constant_buffers = ConstantBuffers(state.buffers)
        self.replica = replica = Replica(node.run, state, optimizer, options.offload, peer_id=node.members.peer_id)
        replica.state_hooks.append(self._collect_extra_state)
        replica.load_hooks.append(self._repair_other_optimizers)
        validator = Validator(replica, options.eval_fn, node.events.write, options.evaluating, node.home.path)
        validator.private_eval_fn = options.private_eval_fn
        validator.observer = options.observer
        validator.default_dataset = node.members.peer_id
        validator.epoch = lambda: node.info.epoch(state.tokens)
        self._components = node.attach(validator)
        self._restore_groups()
        if MODULES_KEY in state.extra:
            model.load_state_dict(state.extra[MODULES_KEY], strict=False)
        self._schedule_check = ScheduleCheck(optimizer)
        self._has_stepped = False
        self.poll()
        self._step_began_s = self._step_due_s = runtime.monotonic()
        self._wait_for_next_step()  # The swarm's speed is estimated from the first step, so it is throttled too.
        self._constant_buffers.check(replica.revision)  # Some buffers change only in the first forward pass.

    def step(self, closure: Callable[[], Any] | None, loss: Tensor | float | None, work: int | None) -> Any:
        """Take an inner step if the peer may, end the round if it is over, and wait until the next step may begin."""
        replica = self.replica
        with replica.queue.owner:
            if self.finished or not replica.may_step:
                with torch.enable_grad():  # Frameworks require that the closure is evaluated.
                    result = None if closure is None else closure()
            else:
                self._check_script()
                result = replica.step(closure, loss, 1 if work is None else work)
                self._components.checkpoints.prepare(lambda: replica.checkpoint_bytes)
            if replica.clock.round_is_over and not self.finished:
                with defer_interrupt():
                    self._end_round()
        replica.throttle.record_step(runtime.monotonic() - self._step_began_s)
        self._wait_for_next_step()
        return result

    def _wait_for_next_step(self) -> None:
        """Apply the deltas that have arrived, and idle for as long as `peer.replica.step_throttling` demands."""
        replica = self.replica

        def seconds_left() -> float:
            if not replica.min_step_s or self._node.life.is_leaving or not replica.may_step:
                return 0.0
            return self._step_due_s + replica.min_step_s - runtime.monotonic()

        replica.queue.serve_while(seconds_left)
        self.poll()
        self._step_began_s = runtime.monotonic()
        self._step_due_s = replica.throttle.find_due_s(self._step_due_s + replica.min_step_s, self._step_began_s)

    @profiled("end_round")
    def _end_round(self) -> None:
        """Complete and log the round, and then validate and save the model if that is due."""
        replica = self.replica
        validator = self._components.validator
        checkpoints = self._components.checkpoints
        self.check_unchanged()
        # A command may replace the state, or hold the replica to save it. The round is then not completed.
        replica.queue.serve()
        if not (replica.may_step and replica.clock.round_is_over and replica.check_finite()):
            return
        stats = replica.end_round()
        self._node.log_round(stats)
        validator.record_training_loss(stats.loss)
        is_save_due = checkpoints.is_due
        is_measured = False
        if (validator.is_due or (is_save_due and checkpoints.has_skipped_best)) and replica.stage < Stage.ENDED:
            is_measured = validator.validate(stats.loss, lambda: self._node.life.is_leaving)
        if is_save_due and replica.weights_status == "trained":
            checkpoints.save_in_background(replica.capture(), is_measured)
        elif is_measured:
            checkpoints.keep_if_best(replica.state)

    @profiled("poll")
    def poll(self) -> None:
        """Run the node's commands until the peer may take a step or has left."""
        self._node.wait_for_turn()

    def register_state(self, name: str, stateful: Stateful) -> None:
        """Restore an object from the checkpoint that has been loaded, and add it to all later ones."""
        with self.replica.queue.owner:
            if name in (saved := self.replica.state.extra):
                restore_object(stateful, saved[name])
                if isinstance(stateful, torch.optim.lr_scheduler.LRScheduler):
                    self._restore_groups()  # The scheduler's constructor has reset them.
            # Report an unserializable state now instead of when the first checkpoint is saved.
            checkpoint.encode_tree(stateful.state_dict(), name, {})
            self._registered[name] = stateful

    def offload(self) -> None:
        """Move the anchor to the CPU."""
        self.replica.offload()

    def declare_schedule(self) -> None:
        """Record that the script's learning rate follows the progress of the run."""
        self._schedule_check.disable()
        self.replica.clock.is_scheduled = True

    def updating(self) -> AbstractContextManager[None]:
        """Return a context manager in which the inner optimizer's state may be changed."""
        return self.replica.lock.for_update()

    @property
    def finished(self) -> bool:
        """Whether the peer has left the swarm."""
        return self._node.has_left

    @property
    def shard(self) -> int:
        """The data shard that the peer should read."""
        return self.replica.state.shard

    @property
    def completed(self) -> float:
        """The completed fraction of the run."""
        return self.replica.clock.completed

    @property
    def progress(self) -> Progress:
        """The current progress of the peer and its swarm."""
        clock = self.replica.clock
        left_s, final_work = clock.estimate_end() or (None, None)
        return Progress(
            round=clock.round,
            rounds=clock.rounds,
            fraction=clock.fraction,
            steps=clock.steps,
            total_steps=self.replica.state.step,
            round_s=clock.round_s,
            step_s=clock.step_s,
            work=self.replica.state.tokens,
            budget=clock.budget,
            work_per_s=clock.work_per_s,
            others_per_s=clock.others_per_s,
            left_s=left_s,
            final_work=final_work,
            revision=self.replica.revision,
        )

    def _check_script(self) -> None:
        """Check what the script has done since the constructor, and whether its schedule follows the run."""
        if not self._has_stepped:
            self.check_unchanged()
            self._has_stepped = True
        self._schedule_check.check(self._registered.values())

    def _repair_other_optimizers(self) -> None:
        for other in self._registered.values():
            if isinstance(other, torch.optim.Optimizer):
                repair_optimizer(other)

    def _collect_extra_state(self) -> dict[str, Any]:
        """Return what a checkpoint needs besides the replica's own state, without copying tensors."""
        extra = {name: each.state_dict() for name, each in self._registered.items()}
        if modules := {key: each for key, each in self._model.state_dict().items() if key.endswith("_extra_state")}:
            extra[MODULES_KEY] = modules
        # Some optimizers store running estimates in their parameter groups. Only entries that have changed are saved,
        # so all other entries keep the values set by the training script.
        changes = [
            {
                key: group[key]
                for key in initial.keys() & group.keys() - {"params", "lr"}
                if group[key] is not initial[key]
            }
            for initial, group in zip(self._initial_groups, self._inner.param_groups, strict=False)
        ]
        extra |= {GROUPS_KEY: changes} if any(changes) else {}
        for name in list(extra):
            try:
                checkpoint.encode_tree(extra[name], name, {})
            except ConfigError as error:
                logger.warning("'%s' is omitted from the checkpoint: %s", name, error)
                del extra[name]
        return extra

    def _restore_groups(self) -> None:
        if len(saved := self.replica.state.extra.get(GROUPS_KEY, ())) == len(self._inner.param_groups):
            for group, changes in zip(self._inner.param_groups, saved, strict=True):
                group.update(changes)

    def check_unchanged(self) -> None:
        """Raise `ConfigError` if the script has added, moved or unfrozen a parameter, or changed a frozen one."""
        check_unchanged(self._model, self.replica.state.weights, self.replica.device)
        self._frozen_guard.check(self.replica.revision)
        self._constant_buffers.check(self.replica.revision)
        with self.replica.lock.for_update():
            make_contiguous(self._model, self._inner)


def repair_optimizer(optimizer: torch.optim.Optimizer) -> None:
    """Zero the non-finite state of a registered optimizer, which would corrupt the recovered weights."""
    for value in (each for slots in optimizer.state.values() for each in slots.values()):
        if isinstance(value, Tensor) and not value.is_sparse:
            value.nan_to_num_(0.0, 0.0, 0.0)


def restore_object(stateful: Stateful, saved: Any) -> None:
    """Load the state of a registered object. A scheduler also restores the learning rates, which it has reset."""
    stateful.load_state_dict(saved)
    if isinstance(stateful, torch.optim.lr_scheduler.LRScheduler):
        for group, lr in zip(stateful.optimizer.param_groups, stateful.get_last_lr(), strict=True):
            group["lr"] = lr
