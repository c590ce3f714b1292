"""The steps of a job: the leader runs an ordinary `Stepper`, and the followers receive its results."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from copy import deepcopy
from dataclasses import astuple, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from peer.distributed.job import Job
from peer.distributed.rendezvous import has_process_group
from peer.distributed.replication import ReplicatedModel
from peer.errors import Cancelled, ConfigError
from peer.node.node import Node
from peer.node.stepper import MODULES_KEY, Progress, Stateful, Stepper, StepperOptions, restore_object
from peer.replica.checkpoints.checkpoint import encode_tree
from peer.replica.model_checks import is_dtensor, is_sharded
from peer.replica.state import Tensors, describe_mismatch, shapes_of, state_of
from peer.replica.validator import EvalFn, collect_losses, in_eval_mode

if TYPE_CHECKING:
    from peer.distributed.mirror import MirroredModel

RANKS_KEY = "peer.ranks"
"""Key in `State.extra` of the followers' registered states. Those of the leader are saved as by a plain peer."""

REPLICATED = (nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.amp.GradScaler)
"""Types of registered objects that are the same on all ranks, so that only the leader's is saved."""

CHECKED_STEPS = 3
"""Number of steps, after the start, in which the ranks compare their gradients and their losses."""

logger = logging.getLogger(__name__)


class RankStep(NamedTuple):
    """What one rank contributes to a step. `gradient_norms` is empty after `CHECKED_STEPS`."""

    loss: float | None
    work: int
    gradient_norms: dict[str, float]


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
        _check_supported(model, optimizer, options)
        self._job = job
        self._model = model
        self._inner = optimizer
        self._options = options
        self._stepper: Stepper | None = None
        self._mirror: MirroredModel | None = None
        if is_sharded(model):
            from peer.distributed import mirror  # Importing FSDP2 takes a second.

            self._mirror = mirror.MirroredModel(job, model, optimizer, options.share_frozen, options.buffers)
        self._copies = self._mirror or ReplicatedModel(job, model, options.share_frozen, options.buffers)
        self._own = state_of(model, roles=options.buffers)
        self._per_rank: dict[str, Stateful] = {}
        self._collected: dict[str, Any] = {}
        self._is_loaded = True  # The leader has loaded a state that the followers do not have yet.
        self._was_evaluated = False
        self._steps = 0
        self._steps_with_equal_losses = 0
        job.register(self._receive_progress, self._evaluate, self._gather_registered)
        functions = [name for name in ("eval_fn", "private_eval_fn") if getattr(options, name) is not None]
        setup = shapes_of(self._own.weights), [functions, options.share_frozen, dict(options.buffers)]
        # All ranks receive the saved objects now, because they disconnect at once if the run is already over.
        self._saved: dict[str, Any] = job.lead("peer.Optimizer()", partial(self._join, node), setup)
        if MODULES_KEY in self._saved and not job.is_leader:
            model.load_state_dict(self._saved[MODULES_KEY], strict=False)

    @property
    def finished(self) -> bool:
        """See `peer.Optimizer.finished`."""
        return self._job.is_finished

    def step(self, closure: Callable[[], Any] | None, loss: Tensor | float | None, work: int) -> Any:
        """Take an inner step with the mean loss and the total work of all ranks."""
        # The closure contains collectives. If one of them hung inside the leader's step, the peer could not be saved.
        with torch.enable_grad():
            result = None if closure is None else closure()
        loss = result if loss is None else loss
        if loss is not None:
            loss = float(loss.detach().mean() if isinstance(loss, Tensor) else loss)
        self._steps += 1
        norms = self._measure_gradients() if self._steps <= CHECKED_STEPS else {}
        self._inner._opt_called = True  # type: ignore[attr-defined]  # A scheduler would warn on the followers.
        self._lead("step()", self._step, RankStep(loss, work, norms))
        return result

    def poll(self) -> None:
        """See `peer.Optimizer.poll`."""
        self._lead("poll()", self._poll)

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
            restore_object(stateful, states[self._job.rank if self._job.rank < len(states) else 0])
        if not is_replicated:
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

    def _measure_gradients(self) -> dict[str, float]:
        gradients = {name: each.grad for name, each in self._own.weights.items() if each.grad is not None}
        return {name: float(each.norm()) for name, each in gradients.items() if not is_dtensor(each)}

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
        if (mirror := self._mirror) is None:
            self._stepper = Stepper(node, self._model, self._inner, options)
        else:
            mirror.fill()
            options = replace(options, offload={**options.offload, "inner": mirror.state.weights})
            self._stepper = Stepper(node, mirror.module, mirror.optimizer, options, mirror.state)
        replica = self._stepper.replica
        replica.state_hooks.append(self._collect_state)
        replica.load_hooks.append(self._record_load)
        self._job.return_hooks.append(self._update_followers)
        return dict(replica.state.extra)

    def _step(self, contributions: list[Any]) -> None:
        steps = [RankStep(*each) for each in contributions]
        if self._steps <= CHECKED_STEPS and len(steps) > 1:
            self._check_data_parallel(steps)
        losses = [each.loss for each in steps if each.loss is not None]
        work = sum(each.work for each in steps)
        self._job.wait_for_collectives(self._leader.replica.device)
        self._leader.step(None, sum(losses) / len(losses) if losses else None, work)
        if self._per_rank and self._job.can_command and self._leader.progress.round != self.progress.round:
            self._collect_registered()

    def _poll(self, _: list[Any]) -> None:
        if self._mirror is not None and not self.finished:
            with self._leader.updating():
                self._mirror.gather_model()
        self._leader.poll()

    def _check_data_parallel(self, steps: list[RankStep]) -> None:
        """Make sure that the leader's gradients contain the work of all ranks."""
        for rank, step in enumerate(steps):
            for name, norm in step.gradient_norms.items():
                own_norm = steps[0].gradient_norms.get(name, 0.0)
                if math.isfinite(norm + own_norm) and not math.isclose(norm, own_norm, rel_tol=1e-3):
                    raise ConfigError(
                        f"ranks 0 and {rank} have different gradients for '{name}', so the work of rank {rank} would "
                        "be lost; run the forward pass through DistributedDataParallel, or apply fully_shard"
                    )
        self._steps_with_equal_losses += bool(steps[0].loss) and len({each.loss for each in steps}) == 1
        if self._steps_with_equal_losses == CHECKED_STEPS:
            logger.warning(
                "all ranks report the same loss. Unless the script has averaged it, they train on the same batches; "
                "use peer.ShardSampler, or add the rank to the seed"
            )

    def _record_load(self) -> None:
        self._is_loaded = True

    def _update_followers(self) -> None:
        leader = self._leader
        self._copies.update_ranks(is_replaced=self._is_loaded or self._was_evaluated or self.finished)
        if self._is_loaded and self._mirror is not None:
            self._mirror.scatter_optimizer_state()
        self._is_loaded = self._was_evaluated = False
        self._job.command(self._receive_progress, leader.shard, leader.completed, astuple(leader.progress))

    def _collect_state(self) -> dict[str, Any]:
        """Gather what only the followers have. If they cannot be asked, their last answers are saved again."""
        if self._job.can_command:
            # The failure of a rank must not prevent the save. It is raised again when the script's call returns.
            with suppress(Exception):
                if self._mirror is not None and not self._is_loaded:
                    self._mirror.gather_optimizer_state()
                self._collect_registered()
        elif self._mirror is not None or self._per_rank:
            logger.warning(
                "the job has stopped within a step. The weights are saved, but the ranks' registered states are those "
                "of the last round, and the state of a sharded optimizer is that of the previous checkpoint"
            )
        return self._collected

    def _collect_registered(self) -> None:
        own, *others = self._job.command(self._gather_registered)
        self._collected = deepcopy(own) | {RANKS_KEY: {name: [each[name] for each in others] for name in own}}

    def _wrap(self, name: str) -> EvalFn | None:
        def evaluate() -> list[float]:
            if not self._job.can_command:  # Another thread is closing the swarm.
                raise Cancelled
            self._was_evaluated = True
            self._copies.update_ranks(is_replaced=True)  # The leader may hold another peer's model on trial.
            return [loss for losses in self._job.command(self._evaluate, name) for loss in losses]

        original = getattr(self._options, name)
        return None if original is None else _JobEvalFn(original, evaluate)

    # ------------------------------------------------------------------ commands, which run on all ranks

    def _receive_progress(self, shard: int, completed: float, progress: tuple[Any, ...]) -> None:
        self.shard = shard
        self.completed = completed
        self.progress = Progress(*progress)

    def _evaluate(self, name: str) -> list[Any]:
        with in_eval_mode(self._model):
            return self._job.gather(collect_losses(getattr(self._options, name)))

    def _gather_registered(self) -> list[Any]:
        return self._job.gather({name: each.state_dict() for name, each in self._per_rank.items()})


class _JobEvalFn:
    """Evaluates on all ranks, and has the attributes of the script's function, such as ``dataset``."""

    def __init__(self, original: EvalFn, evaluate: Callable[[], list[float]]) -> None:
        self._original = original
        self._evaluate = evaluate

    def __call__(self) -> list[float]:
        return self._evaluate()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)


def _check_supported(model: nn.Module, optimizer: torch.optim.Optimizer, options: StepperOptions) -> None:
    if not has_process_group():
        raise ConfigError(
            "WORLD_SIZE makes this process part of a job, but it has no process group; call init_process_group before "
            "creating peer.Optimizer. If each process is meant to be a peer by itself, unset RANK and WORLD_SIZE"
        )
    classes = {base.__name__ for base in type(optimizer).__mro__}
    if found := classes & {"LBFGS", "ZeroRedundancyOptimizer", "PostLocalSGDOptimizer"}:
        raise ConfigError(f"{min(found)} needs all ranks during its step; use a plain optimizer, such as AdamW")
    if options.observer is not None and is_sharded(model):
        raise ConfigError("an observer runs only on rank 0, so it cannot measure a sharded model; use eval_fn")
