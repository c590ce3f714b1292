"""Connects transformers' ``Trainer`` and its subclasses to a swarm."""

import logging
import math
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor, nn
from transformers import EarlyStoppingCallback, ProgressCallback, TrainerCallback, set_seed
from transformers.trainer_utils import has_length

from peer.errors import ConfigError
from peer.integrations.batches import BatchValidation
from peer.integrations.changes import Changes
from peer.integrations.final_model import FinalModel
from peer.integrations.options import Options
from peer.integrations.work import count_work
from peer.optimizer import Optimizer, derive_seed
from peer.scheduler import Scheduler, can_follow
from peer.swarm import Swarm, abort, handle_sigterm, reopen

UNLIMITED_STEPS = 10**12

SAVE_TOTAL_LIMIT = 2
"""Number of its own checkpoints that a trainer keeps unless the script sets a limit. A run may last for weeks."""

PAIRED = {"DPOTrainer", "RewardTrainer"}
"""Trainers whose batches contain two sequences for each sample."""

GENERATING = {"GRPOTrainer", "RLOOTrainer"}
"""Trainers whose batches are prompts, which they complete themselves."""

SUPPORTED = {"Trainer", "Seq2SeqTrainer", "SFTTrainer", *PAIRED, *GENERATING}
"""The trainers of transformers and TRL whose data order, validation and work are known. Subclasses are accepted."""

logger = logging.getLogger(__name__)


def connect_trainer(trainer: Any, swarm: Swarm, options: Options) -> None:
    """Replace ``trainer.train`` with a function that trains in the swarm.

    Callbacks cannot replace the trainer's optimizer, so a callback alone is not enough.
    """
    _check_supported(trainer)
    train = getattr(trainer.train, "without_swarm", trainer.train)

    def train_in_swarm(resume_from_checkpoint: str | bool | None = None, **arguments: Any) -> Any:
        if resume_from_checkpoint:
            logger.warning("resume_from_checkpoint is ignored, because the peer resumes from its home directory")
        try:
            with Changes() as changes:
                final = _prepare(trainer, reopen(swarm), options, changes)
                output = train(**arguments)
        except BaseException as error:
            abort(swarm, error)
            raise
        final.check()
        return output

    train_in_swarm.without_swarm = train  # type: ignore[attr-defined]
    trainer.train = train_in_swarm


def _find_kind(trainer: Any) -> str:
    """Return the name of the most specific class of transformers or TRL from which a trainer derives."""
    base = next(each for each in type(trainer).__mro__ if each.__module__.partition(".")[0] in ("transformers", "trl"))
    return str(base.__name__)


def _check_supported(trainer: Any) -> None:
    if (kind := _find_kind(trainer)) not in SUPPORTED:
        raise ConfigError(
            f"{kind} is not supported, because peers might read the same data or miscount their work; use one of "
            f"{', '.join(sorted(SUPPORTED))}, or wrap the optimizer of your own loop in peer.Optimizer"
        )
    args = trainer.args
    parallelism = getattr(trainer.accelerator, "parallelism_config", None)
    is_sharded = trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled or getattr(args, "fsdp", None)
    problems = {
        "a Trainer can use DDP, but not FSDP or DeepSpeed; FSDP2 is supported in your own training loop": is_sharded,
        "a Trainer can use only data parallelism; remove parallelism_config": (
            parallelism is not None and parallelism.non_data_parallel_size > 1
        ),
        "auto_find_batch_size restarts the optimizer; disable it and set the batch size": args.auto_find_batch_size,
        "model_init replaces the model when training begins; pass model= instead": trainer.model_init is not None,
    }
    for problem, is_present in problems.items():
        if is_present:
            raise ConfigError(problem)


def _prepare(trainer: Any, swarm: Swarm, options: Options, changes: Changes) -> FinalModel:
    """Join the swarm, and give the trainer the swarm's optimizer, schedule, data order and length."""
    args = trainer.args
    total_steps = _count_steps(trainer)
    inner = trainer.create_optimizer()
    scheduler = trainer.create_scheduler(total_steps, inner)
    model, options = _collect_modules(trainer, inner, options)
    opt = options.wrap(swarm, model, inner, options.eval_fn or _build_validation(trainer, options.eval_batches))
    changes.set(trainer, "optimizer", opt)
    changes.set(trainer, "_created_lr_scheduler", False)  # Otherwise, `train` would create a new scheduler.
    if can_follow(scheduler):
        changes.set(trainer, "lr_scheduler", following := Scheduler(opt, scheduler, total_steps))
        changes.callback(following.rewind)
    else:
        opt.register_state("scheduler", scheduler)
    if trainer.accelerator.scaler is not None:
        opt.register_state("scaler", trainer.accelerator.scaler)

    seed = derive_seed(opt, args.seed if args.data_seed is None else args.data_seed)
    set_seed(seed + args.process_index)  # The samplers' seeds must be equal, since the ranks divide one order.
    changes.set(args, "seed", seed)  # TRL's own samplers use it.
    changes.set(trainer.accelerator.dataloader_config, "data_seed", seed)
    if not has_length(trainer.train_dataset) or getattr(args, "train_sampling_strategy", "") == "sequential":
        logger.warning(
            "the training data is not shuffled, so peers with the same data train on the same batches, and a restart "
            "begins with the first batch again; shuffle without a fixed seed, or give each peer its own data"
        )

    for name in ("logging_steps", "eval_steps", "save_steps"):
        if 0 < (getattr(args, name) or 0) < 1:  # a fraction of the steps
            changes.set(args, name, math.ceil(getattr(args, name) * total_steps))
    if args.save_total_limit is None and args.save_strategy != "no":
        changes.set(args, "save_total_limit", SAVE_TOTAL_LIMIT)
        logger.info("the trainer keeps its last %d checkpoints; set save_total_limit to keep more", SAVE_TOTAL_LIMIT)
    changes.set(trainer, "_load_best_model", partial(_report_best_checkpoint, trainer))
    changes.set(trainer, "training_step", _record_steps(trainer, opt, swarm.run.unit, options.work_fn))
    # The default callback must see the last step, so that it evaluates and saves the final model.
    final = FinalModel(opt, model, options.buffers)
    trainer.callback_handler.callbacks.insert(0, callback := _FollowRun(trainer, swarm, opt, final, total_steps))
    changes.callback(trainer.remove_callback, callback)
    changes.set(args, "max_steps", UNLIMITED_STEPS)
    logger.info("training until the run ends; the schedule of %d steps is stretched over the run", total_steps)
    return final


def _collect_modules(trainer: Any, optimizer: Any, options: Options) -> tuple[nn.Module, Options]:
    """Return the module that contains all trained parameters, and the options with its names for the buffers.

    A loss may have parameters of its own, like the ``SoftmaxLoss`` of sentence-transformers. The trainer keeps such a
    module as an attribute, or in a dict with one entry per dataset.
    """
    outside = {each for group in optimizer.param_groups for each in group["params"]} - set(trainer.model.parameters())
    owners = {}
    for name, value in vars(trainer).items():
        candidates = value.values() if isinstance(value, dict) else [value]
        if found := [each for each in candidates if isinstance(each, nn.Module) and outside & set(each.parameters())]:
            owners[name] = nn.ModuleList(found)
    if not owners:
        return trainer.model, options
    buffers = {f"model.{pattern}": role for pattern, role in (options.buffers or {}).items()}
    return nn.ModuleDict({"model": trainer.model, **owners}), replace(options, buffers=buffers)


def _report_best_checkpoint(trainer: Any) -> None:
    """Stand in for loading the best checkpoint, which would leave each peer with a different model."""
    logger.warning(
        "load_best_model_at_end does not replace the swarm's final model; this peer's best checkpoint is in '%s'",
        trainer.state.best_model_checkpoint,
    )


def _count_steps(trainer: Any) -> int:
    """Return the number of steps that the trainer would take without a swarm."""
    args = trainer.args
    if args.max_steps > 0:
        return int(args.max_steps)
    if not has_length(loader := trainer.get_train_dataloader()):
        raise ConfigError("the training data has no length; set max_steps to the length of the learning rate schedule")
    steps_per_epoch = math.ceil(len(loader) / args.gradient_accumulation_steps)
    return max(1, math.ceil(float(args.num_train_epochs * steps_per_epoch)))


def _build_validation(trainer: Any, count: int) -> BatchValidation | None:
    if trainer.eval_dataset is None or not count:
        return None
    if _find_kind(trainer) in GENERATING:
        logger.info("the loss of a policy does not measure its quality; to compare models, pass eval_fn to connect()")
        return None

    def loss_of(batch: Any) -> Tensor:
        metrics = deepcopy(getattr(trainer, "_metrics", None))  # TRL would add this batch to its next evaluation.
        loss: Tensor | None = trainer.prediction_step(trainer.model, dict(batch), prediction_loss_only=True)[0]
        if metrics is not None:
            trainer._metrics = metrics
        if loss is None:
            raise ConfigError("the eval_dataset has no labels; pass eval_fn or eval_batches=0 to connect()")
        return loss

    name = next(iter(trainer.eval_dataset)) if isinstance(trainer.eval_dataset, dict) else None
    validation = BatchValidation(trainer.get_eval_dataloader(name), count, loss_of)
    if validation.batches:
        trainer.model.eval()
        loss_of(validation.batches[0])  # Report missing labels before joining.
    return validation


def _record_steps(
    trainer: Any, opt: Optimizer, unit: str, work_fn: Callable[[Any], int] | None
) -> Callable[..., Tensor]:
    training_step = trainer.training_step
    kind = _find_kind(trainer)

    def count_inputs(inputs: Any) -> int | None:
        if work_fn is not None:
            return work_fn(inputs)
        if kind in GENERATING:
            return None if unit == "steps" else int(trainer.args.per_device_train_batch_size)
        return count_work(inputs, unit, sequences_per_sample=2 if kind in PAIRED else 1)

    def recorded_step(model: Any, inputs: Any, *arguments: Any, **options: Any) -> Tensor:
        work = count_inputs(inputs)  # The step may remove the labels.
        seen_tokens = trainer.state.num_input_tokens_seen
        loss: Tensor = training_step(model, inputs, *arguments, **options)
        if kind in GENERATING and unit == "tokens" and work_fn is None:  # One step generates for several.
            work = (trainer.state.num_input_tokens_seen - seen_tokens) // trainer.args.world_size
        opt.record(loss * trainer.current_gradient_accumulation_steps, work)
        return loss

    return recorded_step


class _FollowRun(TrainerCallback):  # type: ignore[misc]
    """Ends training with the run, and keeps the total of the progress bar at the expected number of steps."""

    def __init__(self, trainer: Any, swarm: Swarm, opt: Optimizer, final: FinalModel, total_steps: int) -> None:
        self._swarm = swarm
        self._callbacks = trainer.callback_handler.callbacks
        self._opt = opt
        self._final = final
        self._total_steps = total_steps
        self._first_completed = opt.completed

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        state.max_steps = self._total_steps

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if getattr(args, "enable_jit_checkpoint", False) and not state.global_step:
            handle_sigterm(self._swarm)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        completed = self._opt.completed
        left = state.global_step * (1 - completed) / max(completed - self._first_completed, 1e-6)
        state.max_steps = state.global_step + (0 if self._opt.finished else 1 + int(left))
        for callback in self._callbacks:
            if isinstance(callback, ProgressCallback) and callback.training_bar is not None:
                callback.training_bar.total = state.max_steps

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if control.should_training_stop:
            self._final.finish(self._has_stopped_early)
            state.max_steps = UNLIMITED_STEPS  # The trainer computes its throughput from the planned steps.

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        state.max_steps = state.global_step
        self._final.finish(self._has_stopped_early)

    @property
    def _has_stopped_early(self) -> bool:
        """Whether early stopping has ended the loop. Other reasons, such as a preemption, must not end the run."""
        stoppers = [each for each in self._callbacks if isinstance(each, EarlyStoppingCallback)]
        return any(each.early_stopping_patience_counter >= max(1, each.early_stopping_patience) for each in stoppers)
