"""The steps of a job: the leader runs an ordinary `Stepper`, on whose command all ranks take their inner step."""

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from copy import deepcopy
from dataclasses import astuple, replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from peer.distributed.job import Job
from peer.distributed.job_optimizer import JobOptimizer
from peer.distributed.optimizer_state import Description, OptimizerState, describe_tree
from peer.distributed.rank_checks import JoinCheck, UpdateCheck, check_job
from peer.distributed.replication import ChangeTracker, ReplicatedModel
from peer.errors import Cancelled, ConfigError
from peer.node.node import Node
from peer.node.stepper import MODULES_KEY, Progress, Stateful, Stepper, StepperOptions, repair_optimizer, restore_object
from peer.replica.buffer_roles import is_statistic
from peer.replica.checkpoints.checkpoint import encode_tree
from peer.replica.model_checks import is_dtensor, is_sharded, local_tensor
from peer.replica.state import Tensors, describe_mismatch, shapes_of, state_of
from peer.replica.validator import EvalFn, collect_losses
lazy from peer.distributed import mirror
lazy from peer.distributed.mirror import MirroredModel

RANKS_KEY = "peer.ranks"
"""Key in `State.extra` of the followers' registered states. Those of the leader are saved as by a plain peer."""

REPLICATED = (nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.amp.GradScaler)
"""Types of registered objects that are the same on all ranks, so that only the leader's is saved.

An optimizer may divide its state among the ranks, so a follower's is saved too if it differs.
"""

CHECKED_STEPS = 3
"""Number of steps, after the start, in which the ranks compare their updates and their losses.

They compare their updates again at the start of each round.
"""

logger = logging.getLogger(__name__)


class RankStep(NamedTuple):
    """What one rank contributes to a step.

    Attributes:
        loss: The loss of its batch.
        work: The size of its batch, if the script has given it.
        is_empty: Whether the call has no arguments, and all learning rates and gradients are zero.
    """

    loss: float | None
    work: int | None
    is_empty: bool


class JobStepper:
    """The counterpart of `Stepper` for the ranks of a job, all of which must call its methods in the same order.

    `finished`, `shard`, `completed` and `progress` change only during those calls, so all ranks agree on them.

    Args:
        job: The job.
        node: The peer's node on the leader, and None on the followers.
        model: This rank's model, which is replicated by DDP or sharded by FSDP2.
        optimizer: This rank's inner optimizer.
        options: See `peer.Optimizer`.
    """

    shard: int
    completed: float
    progress: Progress

    def __init__(
        self, job: Job, node: Node | None, model: nn.Module, optimizer: torch.optim.Optimizer, options: StepperOptions
    ) -> None:
        check_job(model, optimizer, options)
        self._job = job
        self._model = model
        self._inner = optimizer
        self._options = options
        self._stepper: Stepper | None = None
        self._mirror: MirroredModel | None = None
        if is_sharded(model):
            with_gradients = node is not None and not node.run.exchange.non_iid
            self._mirror = mirror.MirroredModel(job, model, options.share_frozen, options.buffers, with_gradients)
        self._copies = copies = self._mirror or ReplicatedModel(job, model, options.share_frozen, options.buffers)
        self._changes = ChangeTracker(copies.state)
        weights = state_of(model, roles=options.buffers).weights
        self._optimizer_state = OptimizerState(job, copies.buckets, optimizer, weights, copies.state.weights)
        self._optimizer = JobOptimizer(job, optimizer, self._optimizer_state, self._finish_step)
        self._update_check = UpdateCheck(job, weights)
        self._join_check = JoinCheck(model)
        self._per_rank: dict[str, Stateful] = {}
        self._other_optimizers: dict[str, torch.optim.Optimizer] = {}
        self._collected: dict[str, Any] = {}
        self._steps = 0
        self._steps_with_equal_losses = 0
        job.register(self._receive_progress, self._evaluate, self._gather_registered, self._repair_other_optimizers)
        functions = [name for name in ("eval_fn", "private_eval_fn") if getattr(options, name) is not None]
        setup = shapes_of(weights), [functions, options.share_frozen, dict(options.buffers)]
        # All ranks receive the saved objects now, because they disconnect at once if the run is already over.
        self._saved: dict[str, Any] = job.lead("peer.Optimizer()", partial(self._join, node), setup)
        if MODULES_KEY in self._saved and not job.is_leader:
            model.load_state_dict(self._saved[MODULES_KEY], strict=False)
        self._update_check.begin()

    @property
    def finished(self) -> bool:
        """See `peer.Optimizer.finished`."""
        return self._job.is_finished

    def step(self, closure: Callable[[], Any] | None, loss: Tensor | float | None, work: int | None) -> Any:
        """Take an inner step with the mean loss and the total work of all ranks. Without any, the work is 1."""
        # The closure contains collectives. If one of them hung inside the leader's step, the peer could not be saved.
        with torch.enable_grad():
            result = None if closure is None else closure()
        self._inner._opt_called = True  # type: ignore[attr-defined]  # A scheduler would warn after a skipped step.
        if self.finished:
            return result
        self._join_check.check()
        is_empty = closure is None and loss is None and work is None and _is_empty_step(self._inner)
        loss = result if loss is None else loss
        if loss is not None:
            loss = float(loss.detach().mean() if isinstance(loss, Tensor) else loss)
        self._steps += 1
        round = self.progress.round
        self._optimizer.closure = None if closure is None else _replay_first_call(closure, result)
        self._lead("step()", self._step, RankStep(loss, work, is_empty))
        self._optimizer.closure = None
        if self._steps < CHECKED_STEPS or self.progress.round != round or self._update_check.has_begun:
            self._update_check.begin()
        return result

    def poll(self, is_converted: bool = False) -> None:
        """See `peer.Optimizer.poll`. It has no effect if any rank has converted its model."""
        self._lead("poll()", self._poll, is_converted)
        if self._update_check.has_begun:
            self._update_check.begin()

    def register_state(self, name: str, stateful: Stateful) -> None:
        """Save an object of each rank. If the job has grown, a new rank starts from the leader's state."""
        tensors: Tensors = {}
        encode_tree(stateful.state_dict(), name, tensors)
        is_optimizer = isinstance(stateful, torch.optim.Optimizer)
        if any(map(is_dtensor, tensors.values())) or (is_optimizer and self._mirror is not None):
            raise ConfigError(f"'{name}' is sharded; save it with torch.distributed.checkpoint instead")
        is_replicated = isinstance(stateful, REPLICATED)

        self._lead(f"register_state({name!r})", lambda _: None)
        if is_replicated and self._job.is_leader:
            self._leader.register_state(name, stateful)
        elif name in self._saved:
            states = [self._saved.pop(name), *self._saved.get(RANKS_KEY, {}).get(name, ())]
            own = states[self._job.rank] if self._job.rank < len(states) else None
            restore_object(stateful, states[0] if own is None else own)
        if isinstance(stateful, torch.optim.Optimizer):
            self._other_optimizers[name] = stateful
        elif not is_replicated:
            self._per_rank[name] = stateful

    def offload(self) -> None:
        """See `Stepper.offload`. Like the following methods, it does not communicate."""
        if self._stepper is not None:
            self._stepper.offload()

    def declare_schedule(self) -> None:
        """See `Stepper.declare_schedule`."""
        if self._stepper is not None:
            self._stepper.declare_schedule()

    def check_unchanged(self) -> None:
        """See `Stepper.check_unchanged`."""
        if self._stepper is not None:
            self._stepper.check_unchanged()

    def updating(self) -> AbstractContextManager[None]:
        """See `Stepper.updating`."""
        return nullcontext() if self._stepper is None else self._stepper.updating()

    def _lead(self, name: str, call: Callable[[list[Any]], Any], argument: object = None) -> Any:
        if not self.finished:
            return self._job.lead(name, call, argument)
        return call([argument]) if self._job.is_leader else None

    # ------------------------------------------------------------------ on the leader

    @property
    def _leader(self) -> Stepper:
        assert self._stepper is not None
        return self._stepper

    def _join(self, node: Node | None, setups: list[Any]) -> Any:
        assert node is not None
        own_shapes, own_options = setups[0]
        for rank, (shapes, other_options) in enumerate(setups):
            if mismatch := describe_mismatch(own_shapes, shapes):
                raise ConfigError(f"rank {rank} has another model than rank 0 ({mismatch}); build the same on all")
            if other_options != own_options:
                raise ConfigError(f"rank {rank} passes other options than rank 0; pass eval_fn and the rest on all")
        node.info.processes = self._job.size
        options = replace(self._options, eval_fn=self._wrap("eval_fn"), private_eval_fn=self._wrap("private_eval_fn"))
        # A loaded state passes through the CPU, since the leader's device may have room for only a part of it.
        options = replace(options, offload={**options.offload, "inner": self._copies.state.weights})
        self._optimizer_state.gather()
        if (mirror := self._mirror) is None:
            self._stepper = Stepper(node, self._model, self._optimizer, options)
        else:
            mirror.fill()
            self._stepper = Stepper(node, mirror.module, self._optimizer, options, mirror.state)
            self._stepper.replica.gradient_hooks.append(mirror.gather_gradients)
        replica = self._stepper.replica
        replica.state_hooks.append(self._collect_state)
        replica.load_hooks.append(self._optimizer.record_load)
        if replica.revision:
            self._optimizer.record_load()
        self._job.return_hooks.append(self._update_followers)
        return dict(replica.state.extra)

    def _step(self, contributions: list[Any]) -> None:
        steps = [RankStep(*each) for each in contributions]
        if all(each.is_empty for each in steps):
            with self._leader.updating():
                self._optimizer.step_ranks()
            return
        if self._steps <= CHECKED_STEPS and len(steps) > 1:
            self._check_losses(steps)
        losses = [each.loss for each in steps if each.loss is not None]
        works = [each.work for each in steps if each.work is not None]
        self._job.wait_for_collectives(self._leader.replica.device)
        self._leader.step(None, sum(losses) / len(losses) if losses else None, sum(works) if works else None)
        if self._job.can_command and self._leader.progress.round != self.progress.round:
            self._collect_registered()

    def _poll(self, are_converted: list[Any]) -> None:
        if self._mirror is not None and not self.finished:
            with self._leader.updating():  # The script may have changed the model since the last step.
                self._job.command(self._mirror.gather_model)
        self._changes.reset()
        if not any(are_converted):
            self._leader.poll()

    def _check_losses(self, steps: list[RankStep]) -> None:
        self._steps_with_equal_losses += bool(steps[0].loss) and len({each.loss for each in steps}) == 1
        if self._steps_with_equal_losses == CHECKED_STEPS:
            logger.warning(
                "all ranks report the same loss. Unless the script has averaged it, they train on the same batches; "
                "use peer.ShardSampler, or add the rank to the seed"
            )

    def _update_followers(self) -> None:
        leader = self._leader
        state = self._copies.state
        self._send_changes([*state.weights, *state.buffers] if self.finished else [])
        if self._optimizer_state.is_loaded:
            self._optimizer_state.scatter()
            self._job.command(self._repair_other_optimizers)
        self._job.command(self._receive_progress, leader.shard, leader.completed, astuple(leader.progress))

    def _send_changes(self, further: list[str]) -> None:
        """Send the tensors that the leader has changed by itself, and some further ones."""
        self._changes.mark(further)
        if names := self._changes.take():
            self._copies.update_ranks(names)

    def _collect_state(self) -> dict[str, Any]:
        """Gather what only the followers have. If they cannot be asked, their last answers are saved again."""
        if self._job.can_command:
            # The failure of a rank must not prevent the save. It is raised again when the script's call returns.
            with suppress(Exception):
                self._optimizer_state.gather()
                self._collect_registered()
        elif self._per_rank or not self._optimizer_state.is_replicated:
            logger.warning(
                "the job has stopped within a step. The weights are saved, but the ranks' registered states are those "
                "of the last round, and the state of a sharded optimizer is that of the previous checkpoint"
            )
        return self._collected

    def _collect_registered(self) -> None:
        if self._per_rank or self._other_optimizers:
            optimizers = {name: describe_tree(each.state_dict()) for name, each in self._other_optimizers.items()}
            own, *others = self._job.command(self._gather_registered, optimizers)
            followers = {name: [each.get(name) for each in others] for name in (*own, *optimizers)}
            self._collected = deepcopy(own) | {RANKS_KEY: followers}

    def _wrap(self, name: str) -> EvalFn | None:
        def evaluate() -> list[float]:
            if not self._job.can_command:  # Another thread is closing the swarm.
                raise Cancelled
            # The leader may hold another peer's model on trial, and its buffers are those of the peer.
            state = self._copies.state
            self._send_changes([*state.buffers, *filter(is_statistic, state.weights)])
            self._changes.mark(state.buffers)  # The end of a trial restores a resized one without changing it in place.
            return [loss for losses in self._job.command(self._evaluate, name) for loss in losses]

        original = getattr(self._options, name)
        return None if original is None else _JobEvalFn(original, evaluate)

    # ------------------------------------------------------------------ commands, which run on all ranks

    def _finish_step(self) -> None:
        self._update_check.finish()
        if self._mirror is not None:
            self._mirror.gather_model()
        if self._job.is_leader:
            self._changes.reset()

    def _receive_progress(self, shard: int, completed: float, progress: tuple[Any, ...]) -> None:
        self.shard = shard
        self.completed = completed
        self.progress = Progress(*progress)

    def _evaluate(self, name: str) -> list[Any]:
        with self._options.evaluating():
            losses = collect_losses(getattr(self._options, name))
        if self._mirror is not None:
            self._mirror.reshard()
        return self._job.gather(losses)

    def _gather_registered(self, leader_optimizers: dict[str, Description]) -> list[Any]:
        states = {name: each.state_dict() for name, each in self._per_rank.items()}
        for name, optimizer in self._other_optimizers.items():
            if not self._job.is_leader and describe_tree(state := optimizer.state_dict()) != leader_optimizers[name]:
                states[name] = state
        return self._job.gather(states)

    def _repair_other_optimizers(self) -> None:
        for optimizer in self._other_optimizers.values():
            repair_optimizer(optimizer)


class _JobEvalFn:
    """Evaluates on all ranks, and has the attributes of the script's function, such as ``dataset``."""

    def __init__(self, original: EvalFn, evaluate: Callable[[], list[float]]) -> None:
        self._original = original
        self._evaluate = evaluate

    def __call__(self) -> list[float]:
        return self._evaluate()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)


def _replay_first_call(closure: Callable[[], Any], result: Any) -> Callable[[], Any]:
    """Return a closure whose first call has already been made. Optimizers such as L-BFGS make further ones."""
    results = [result]
    return lambda: results.pop() if results else closure()


def _is_empty_step(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a step can only create the optimizer's state, for which torch.distributed.checkpoint takes one."""
    groups = optimizer.param_groups
    if any(group.get("lr") != 0 for group in groups):
        return False
    gradients = [each.grad for group in groups for each in group["params"] if each.grad is not None]
    return not any(local_tensor(each).any() for each in gradients)
