"""A torch optimizer wrapper for training in a swarm."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from peer.errors import ConfigError
from peer.replica.checkpoints import checkpoint
from peer.replica.frozen import sample_signs
from peer.replica.model_checks import FrozenGuard, LoadGuard, check_supported, check_unchanged, make_contiguous
from peer.replica.replica import Offload, Replica
from peer.replica.state import Tensors, all_finite, copy_tensors, hash_model, state_of
from peer.replica.validator import EvalFn, ModelObserver, Validator, in_eval_mode
from peer.swarm import Swarm, abort, finish
from peer.system import runtime
from peer.system.profiling import profiled
from peer.system.signals import defer_interrupt

logger = logging.getLogger(__name__)

_GROUPS, _MODULES = "peer.param_groups", "peer.module_extra_state"

_PLACES: WeakKeyDictionary[Swarm, tuple[int, str]] = WeakKeyDictionary()
"""The thread in which each swarm is trained, and its run id."""

MAX_SKIPPED_STEPS = 100
"""Number of consecutive steps with non-finite gradients that a GradScaler may skip before training fails."""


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
        step_s: Typical duration of an inner step in seconds, or 0 before the first step.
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


class Optimizer(torch.optim.Optimizer):
    """Wraps a torch optimizer so that its model is trained together with the other peers of a swarm.

    The constructor blocks until the initial state has been loaded from a local checkpoint or downloaded from another
    peer. The first peer of a new run keeps its current weights. After construction, the model is modified only during
    calls to `step`, `poll` and `finish`, and when the swarm is closed.

    Args:
        swarm: A swarm that is not yet attached to an optimizer. It is opened if necessary.
        model: The model to train, which must already be on its target device. Trainable parameters must be float32
            tensors. Use autocast for mixed precision. The trainable parameters and the running statistics of
            normalization layers are averaged across peers, and are converted to the contiguous memory format.
        optimizer: The optimizer to wrap. The wrapper shares its parameter groups and state instead of copying them.
        eval_fn: A function that returns the model's validation loss, or yields one loss per batch. It is called in eval
            mode with gradients disabled. If provided, it is used to select the best checkpoint, and to
            ensure that trained weights are never replaced by worse weights. If omitted, this peer trusts
            the progress reported by other peers. If all peers use the same validation set, set ``eval_fn.dataset`` to
            the name of that dataset so that peers can compare their losses.
        private_eval_fn: Like `eval_fn`, but on data that other peers cannot know, such as a few training batches that
            were drawn at random. It must use the same data in every call. If provided, it replaces `eval_fn` in
            judging another peer's weights, which that peer could have fitted to a public validation set.
        observer: An object that measures the first and the final model of this peer. With ``non_iid``, or if
            ``eval_fn.is_advisory`` is True, it decides instead of `eval_fn` whether the final model is degraded.
        offload: Whether to offload the outer optimizer's state (one copy of the parameters) to the CPU.
        share_frozen: Whether to include frozen parameters in checkpoints and downloads. Set to False if every peer
            loads the frozen parameters itself, as with the base model of a LoRA adapter. A joiner then compares a
            sample of each with its donor's, and all peers compare them in full at the end of the run. Frozen
            parameters must not change during training.

    Raises:
        PeerError: If the model is unsupported or does not match the checkpoint, or if the swarm cannot be joined.

    Example:
        ```python
        opt = peer.Optimizer(swarm, model, torch.optim.AdamW(model.parameters()))
        while not opt.finished:
            x, y = next_batch()
            loss = loss_fn(model(x), y)
            loss.backward()
            opt.step(loss=loss)
            opt.zero_grad()
        opt.finish()
        ```
    """

    _step_supports_amp_scaling = False  # A GradScaler unscales the gradients itself, even for a fused optimizer.

    def __init__(
        self,
        swarm: Swarm,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        eval_fn: EvalFn | None = None,
        private_eval_fn: EvalFn | None = None,
        observer: ModelObserver | None = None,
        offload: bool | Offload = False,
        share_frozen: bool = True,
    ) -> None:
        check_supported(model, optimizer)
        make_contiguous(model, optimizer)
        self._model = model
        self._inner = optimizer
        self._swarm = swarm.open()
        self._node = swarm.node
        _warn_of_shared_thread(swarm)
        self._initial_groups = [dict(group) for group in optimizer.param_groups]
        self._registered: dict[str, Stateful] = {}
        self._has_warned = False
        self._recorded_losses: list[Tensor | float] = []
        self._recorded_work: int | None = None
        self._cleared = (0, 0)  # a step, and the number of calls to `zero_grad` since that step
        self._final_tensors: Tensors | None = None
        state = state_of(model, share_frozen)
        state.init_hash = hash_model(state)
        state.unshared_signs = sample_signs(state.unshared)
        self._frozen_guard = FrozenGuard(model, state.fixed.keys())
        if isinstance(offload, bool):
            offload = {"anchor": state.weights} if offload else {}
        self._replica = replica = Replica(swarm.run, state, optimizer, offload, peer_id=swarm.peer_id)
        swarm.info.model = swarm.info.model or type(model).__name__
        swarm.info.parameters = sum(each.numel() for each in model.parameters())
        replica.state_hooks.append(self._collect_extra_state)
        replica.load_hooks.append(self._repair_other_optimizers)
        validator = Validator(replica, eval_fn, self._node.events.write, lambda: in_eval_mode(model), swarm.home)
        validator.private_eval_fn = private_eval_fn
        validator.observer = observer
        validator.default_dataset = swarm.peer_id
        validator.epoch = lambda: swarm.info.epoch(state.tokens)
        try:
            self._components = self._node.attach(validator)
        except BaseException as error:
            abort(swarm, error)
            raise
        self._restore_groups()
        if _MODULES in state.extra:
            model.load_state_dict(state.extra[_MODULES], strict=False)
        self._load_guard = LoadGuard(model, lambda: not self.finished)
        self._has_late_schedule = state.tokens > 0  # until the script shows that its schedule does not start over
        self._first_lrs: list[float] | None = None
        self.poll()
        self._step_began_s = runtime.monotonic()
        self._wait_for_next_step()  # The swarm's speed is estimated from the first step, so that is paced too.
        if swarm.has_run_ended:
            logger.info("the run is complete, so this peer takes no steps; to start a new run, use a new home")

    @profiled("step")
    def step(
        self, closure: Callable[[], Any] | None = None, *, loss: Tensor | float | None = None, work: int | None = None
    ) -> Any:
        """Perform an inner optimization step and apply the deltas received from other peers.

        This method also performs an outer step and saves a checkpoint whenever they are due.

        This method blocks while this peer is paused, and during the final averaging after the last round. During
        training, it waits for other peers only if the run sets ``max_steps_per_sweep``. Once `finished` is True, it no
        longer trains the model.

        Args:
            closure: An optional closure that is passed to the wrapped optimizer.
            loss: Training loss of the batch. The loss is shown by `peer status` and used to detect divergence.
            work: Batch size, in the unit given by `Run.unit`. Required if peers use different batch sizes. Defaults
                to 1.

        Returns:
            The result of the wrapped optimizer's step.

        Raises:
            PeerError: If the peer has failed, for example because training keeps diverging.
        """
        if not (closure is None or callable(closure)) or (work or 0) < 0:
            raise ConfigError("step() expects a callable closure and work >= 0; pass the loss as step(loss=loss)")
        loss, work = self._take_recorded(loss, work)
        replica = self._replica
        with replica.queue.owner:
            if self.finished or not replica.may_step:
                result = self._ignore_step(closure)
            else:
                self._check_script()
                result = replica.step(closure, loss, work)
                self._components.checkpoints.prepare(lambda: replica.checkpoint_bytes)
            if replica.clock.round_is_over and not self.finished:
                with defer_interrupt():
                    self._end_round()
        self._wait_for_next_step()
        return result

    def _wait_for_next_step(self) -> None:
        """Apply the deltas that have arrived, and idle for as long as `peer.replica.step_pacing` demands."""
        replica = self._replica
        busy_s = runtime.monotonic() - self._step_began_s

        def seconds_left() -> float:
            min_step_s = replica.min_step_s(busy_s)
            if not min_step_s or self._node.is_leaving or not replica.may_step:
                return 0.0
            return self._step_began_s + min_step_s - runtime.monotonic()

        replica.queue.serve_while(seconds_left)
        self.poll()
        self._step_began_s = runtime.monotonic()

    @profiled("end_round")
    def _end_round(self) -> None:
        """Complete and log the round, and then validate and save the model if that is due."""
        replica = self._replica
        validator = self._components.validator
        checkpoints = self._components.checkpoints
        self._check_unchanged()
        # A command may replace the state, or hold the replica to save it. The round is then not completed.
        replica.queue.serve()
        if not (replica.may_step and replica.clock.round_is_over and replica.check_finite()):
            return
        stats = replica.end_round()
        self._node.log_round(stats)
        validator.record_training_loss(stats.loss)
        is_save_due = checkpoints.is_due
        is_measured = False
        if (validator.is_due or (is_save_due and checkpoints.has_skipped_best)) and not replica.clock.has_run_ended:
            is_measured = validator.validate(stats.loss, lambda: self._node.is_leaving)
        if is_save_due and replica.weights_status == "trained":
            checkpoints.save_in_background(replica.capture(), is_measured)
        elif is_measured:
            checkpoints.keep_if_best(replica.state)

    @profiled("poll")
    def poll(self) -> None:
        """Apply the deltas received from other peers without performing a step.

        This method blocks while this peer is paused. Calling it is optional, but can be useful during a long wait
        between steps. Do not call it between a forward and a backward pass.

        Raises:
            PeerError: If the peer has failed.
        """
        self._node.wait_for_turn()
        if self._final_tensors is None and self._node.end is not None:
            self._keep_final_tensors()
        if self.finished:
            self._load_guard.remove()

    def finish(self) -> bool:
        """End training with the final averaging, save a checkpoint, and leave the swarm.

        Call this method after the training loop and before using the model. If the loop has ended before the run, this
        peer follows the swarm's model until the other peers have finished too. To leave at once, call `Swarm.close`.

        Returns:
            `Swarm.is_one_model`. If it is False after the end of training, a warning also gives the reason.

        Raises:
            PeerError: If the peer has failed.
        """
        is_one_model = finish(self._swarm)
        self._load_guard.remove()
        return is_one_model

    def record(self, loss: Tensor | float | None = None, work: int | None = None) -> None:
        """Provide the arguments of the next `step`, if a wrapper such as accelerate's calls it without arguments.

        With gradient accumulation, call this method for each batch. The losses are averaged, and the work is summed.
        """
        if loss is not None:
            self._recorded_losses.append(loss.detach().mean() if isinstance(loss, Tensor) else loss)
        if work is not None:
            self._recorded_work = work + (self._recorded_work or 0)

    def register_state(self, name: str, stateful: Stateful) -> None:
        """Register an object to be saved in this peer's checkpoints.

        If the peer has resumed from a checkpoint that contains `name`, the object's state is restored immediately.

        Args:
            name: A unique name that identifies the object across restarts.
            stateful: An object with ``state_dict`` and ``load_state_dict``, such as a learning rate scheduler, a
                GradScaler or a stateful data loader.

        Raises:
            PeerError: If `stateful` lacks these methods, or its state can only be saved with pickle.
        """
        if not (hasattr(stateful, "state_dict") and hasattr(stateful, "load_state_dict")):
            raise ConfigError(
                f"'{name}' is a {type(stateful).__name__}, which cannot be restored; pass an object with the methods "
                "state_dict() and load_state_dict(state)"
            )
        with self._replica.queue.owner:
            if name in (saved := self._replica.state.extra):
                stateful.load_state_dict(saved[name])
                if isinstance(stateful, torch.optim.lr_scheduler.LRScheduler):
                    self._has_late_schedule = False
                    # Restore the parameter groups, which were reset by the scheduler's constructor.
                    self._restore_groups()
                    for group, lr in zip(stateful.optimizer.param_groups, stateful.get_last_lr(), strict=True):
                        group["lr"] = lr
            # Report an unserializable state now instead of when the first checkpoint is saved.
            checkpoint.encode_tree(stateful.state_dict(), name, {})
            self._registered[name] = stateful

    def offload(self) -> None:
        """Move the outer optimizer's state to the CPU, for example after running out of GPU memory."""
        self._replica.offload()

    @property
    def finished(self) -> bool:
        """Whether this peer has left the swarm permanently, because the run is over or the swarm was stopped."""
        return self._node.has_left

    @property
    def shard(self) -> int:
        """Index of the data shard that this peer should read, in ``range(Run.shards)``. It is not a rank.

        Use it as a seed, or use `peer.ShardSampler`. The index can change during training if another peer is reading
        the same shard.
        """
        return self._replica.state.shard

    @property
    def completed(self) -> float:
        """The completed fraction of the run, from 0 to 1. Peers agree on it, apart from the work in transit."""
        return self._replica.clock.completed

    def schedule_position(self) -> float:
        """Return `completed`, and record that the script's learning rate depends on it.

        A peer that joins late then does not warn of a schedule that has started over. Instead, it warns if the training
        loop ends long before the schedule.
        """
        self._has_late_schedule = False
        self._replica.declare_schedule()
        return self.completed

    @property
    def progress(self) -> Progress:
        """The current progress of this peer and its swarm."""
        clock = self._replica.clock
        left_s, final_work = clock.estimate_end() or (None, None)
        return Progress(
            round=clock.round,
            rounds=clock.rounds,
            fraction=clock.fraction,
            steps=clock.steps,
            total_steps=self._replica.state.step,
            round_s=clock.round_s,
            step_s=clock.step_s,
            work=self._replica.state.tokens,
            budget=clock.budget,
            work_per_s=clock.work_per_s,
            others_per_s=clock.others_per_s,
            left_s=left_s,
            final_work=final_work,
            revision=self._replica.revision,
        )

    # ------------------------------------------------------------------ the wrapped optimizer

    def __getattr__(self, name: str) -> Any:
        """Forward `param_groups`, `state`, `defaults`, hooks and any other attribute to the wrapped optimizer."""
        return getattr(vars(self).get("_inner"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in ("param_groups", "state", "defaults"):
            setattr(self._inner, name, value)
        else:
            super().__setattr__(name, value)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients.

        Raises:
            PeerError: If a GradScaler keeps skipping `step`, in which case the run would never end.
        """
        state = self._replica.state
        step, count = self._cleared
        count = count + 1 if step == state.step else 0
        self._cleared = state.step, count
        if count >= MAX_SKIPPED_STEPS and not self.finished:
            gradients = {name: each.grad for name, each in state.weights.items() if each.grad is not None}
            if not all_finite(gradients):
                raise ConfigError(
                    f"the last {count} steps were skipped because their gradients were not finite; check the data, "
                    "use bfloat16 instead of float16, or lower the learning rate"
                )
        self._inner.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the wrapped optimizer.

        The result does not include the outer optimizer's state, which is saved in this peer's checkpoints instead.
        """
        return self._inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of the wrapped optimizer."""
        with self._replica.lock.for_update():
            self._inner.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group. The parameters must have been trainable when this optimizer was created."""
        self._check_unchanged()
        self._inner.add_param_group(param_group)
        check_supported(self._model, self._inner)

    # ------------------------------------------------------------------

    def _take_recorded(self, loss: Tensor | float | None, work: int | None) -> tuple[Tensor | float | None, int]:
        """Return the arguments of `step`, with the values from `record` as defaults."""
        if loss is None and self._recorded_losses:
            loss = sum(self._recorded_losses) / len(self._recorded_losses)
        if work is None:
            work = 1 if self._recorded_work is None else self._recorded_work
        self._recorded_losses.clear()
        self._recorded_work = None
        return loss, int(work)

    def _check_script(self) -> None:
        """Check what the script has done since the constructor, and whether its schedule has started over."""
        if self._first_lrs is None:
            self._check_unchanged()
            self._first_lrs = self._read_lrs()
        elif self._has_late_schedule and self._read_lrs()[: len(self._first_lrs)] != self._first_lrs:
            self._has_late_schedule = False
            logger.warning(
                "this script changes the learning rate itself, but it was started in the middle of the run. A schedule "
                "that counts its own steps has started over; wrap it in peer.Scheduler, or compute the learning rate "
                "from opt.schedule_position()"
            )

    def _read_lrs(self) -> list[float]:
        return [float(group.get("lr") or 0.0) for group in self.param_groups]

    def _keep_final_tensors(self) -> None:
        """Copy the averaged tensors that the script changes by itself, through a forward pass or another optimizer."""
        wrapped = {each for group in self.param_groups for each in group["params"]}
        weights = self._replica.state.weights
        self._final_tensors = {
            name: each.detach().to("cpu", copy=True) for name, each in weights.items() if each not in wrapped
        }

    def _ignore_step(self, closure: Callable[[], Any] | None) -> Any:
        """Evaluate the closure, as frameworks require, but keep the final model."""
        with torch.enable_grad():
            result = None if closure is None else closure()
        if self._final_tensors is not None:
            copy_tensors(self._replica.state.weights, self._final_tensors)
            if not self._has_warned:
                logger.warning("this peer has left the swarm, so step() has no effect; stop once `finished` is True")
            self._has_warned = True
        return result

    def _repair_other_optimizers(self) -> None:
        """Zero the non-finite state of registered optimizers, which would corrupt the recovered weights."""
        for other in self._registered.values():
            if isinstance(other, torch.optim.Optimizer):
                for value in (each for slots in other.state.values() for each in slots.values()):
                    if isinstance(value, Tensor) and not value.is_sparse:
                        value.nan_to_num_(0.0, 0.0, 0.0)

    def _collect_extra_state(self) -> dict[str, Any]:
        """Return what a checkpoint needs besides the replica's own state, without copying tensors."""
        extra = {name: each.state_dict() for name, each in self._registered.items()}
        if modules := {key: each for key, each in self._model.state_dict().items() if key.endswith("_extra_state")}:
            extra[_MODULES] = modules
        # Some optimizers store running estimates in their parameter groups. Only entries that have changed are saved,
        # so all other entries keep the values set by the training script.
        changes = [
            {
                key: group[key]
                for key in initial.keys() & group.keys() - {"params", "lr"}
                if group[key] is not initial[key]
            }
            for initial, group in zip(self._initial_groups, self.param_groups, strict=False)
        ]
        extra |= {_GROUPS: changes} if any(changes) else {}
        for name in list(extra):
            try:
                checkpoint.encode_tree(extra[name], name, {})
            except ConfigError as error:
                logger.warning("'%s' is omitted from the checkpoint: %s", name, error)
                del extra[name]
        return extra

    def _restore_groups(self) -> None:
        if len(saved := self._replica.state.extra.get(_GROUPS, ())) == len(self.param_groups):
            for group, changes in zip(self.param_groups, saved, strict=True):
                group.update(changes)

    def _check_unchanged(self) -> None:
        check_unchanged(self._model, self._replica.state.weights, self._replica.device)
        self._frozen_guard.check(self._replica.revision)
        with self._replica.lock.for_update():
            make_contiguous(self._model, self._inner)


def _warn_of_shared_thread(swarm: Swarm) -> None:
    """Warn if the calling thread already trains another peer of the same run."""
    place = runtime.current().thread_id(), swarm.run.run_id
    if any(other is not swarm and other.end is None and each == place for other, each in list(_PLACES.items())):
        logger.warning(
            "this thread already trains a peer of this run. At the end of the run, each would wait for the other until "
            "it gives up; train each peer in its own thread or process"
        )
    _PLACES[swarm] = place
