"""Connects Lightning's ``Trainer`` to a swarm."""

import logging
import math
import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DistributedSampler

from peer.errors import ConfigError
from peer.integrations.batches import BatchValidation, warn_of_fixed_order
from peer.integrations.changes import Changes
from peer.integrations.final_model import FinalModel
from peer.integrations.options import Options
from peer.integrations.work import count_work
from peer.optimizer import Optimizer, derive_seed
from peer.scheduler import Scheduler, can_follow
from peer.swarm import Swarm, abort, reopen
from peer.system.signals import release_warning_signal

LOSS_NAMES = ("val_loss", "val/loss", "valid_loss", "validation_loss", "loss")
"""Names under which ``validation_step`` may log or return its loss, in order of preference."""

WEIGHT_CALLBACKS = {"StochasticWeightAveraging", "WeightAveraging"}

logger = logging.getLogger(__name__)


def add_callback(trainer: Any, swarm: Swarm, options: Options, package: str) -> None:
    """Add the callback that trains in the swarm. `package` is the one of Lightning's two packages that is in use."""
    _check_strategy(trainer.strategy)
    callback = type("SwarmCallback", (_Hooks, import_module(package).Callback), {})
    trainer.callbacks[:] = [
        callback(swarm, options),
        *(each for each in trainer.callbacks if not isinstance(each, _Hooks)),
    ]


def _check_strategy(strategy: Any) -> None:
    classes = {base.__name__ for base in type(strategy).__mro__}
    is_ddp = "DDPStrategy" in classes and "DeepSpeedStrategy" not in classes
    # The other start methods run only `fit` in new processes, so the script would never see the swarm's state.
    if "SingleDeviceStrategy" not in classes and not (is_ddp and strategy._start_method == "popen"):
        raise ConfigError(
            "this strategy is not supported; use one device or strategy='ddp'. FSDP2 is supported in your own loop"
        )


class _Hooks:
    """The methods of the callback."""

    _opt: Optimizer
    _final: FinalModel

    def __init__(self, swarm: Swarm, options: Options) -> None:
        self._swarm = swarm
        self._options = options
        self._changes = Changes()

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        classes = {base.__name__ for callback in trainer.callbacks for base in type(callback).__mro__}
        if names := classes & WEIGHT_CALLBACKS:
            raise ConfigError(
                f"{min(names)} replaces the weights with a local average, which would leave each peer with a different "
                "model; remove this callback"
            )
        *others, last = trainer.optimizers
        eval_fn = self._options.eval_fn or _build_validation(trainer, module, self._options.eval_batches)
        self._opt = opt = self._options.wrap(reopen(self._swarm), module, last, eval_fn)
        self._final = FinalModel(opt, module, self._options.buffers)
        self._changes.set(trainer, "optimizers", [*others, opt])
        for index, other in enumerate(others):
            opt.register_state(f"optimizer {index}", other)
        if (scaler := getattr(trainer.precision_plugin, "scaler", None)) is not None:
            opt.register_state("scaler", scaler)

        # Unlike `seed_everything`, this sets no environment variable that would restore the seed later.
        seed = derive_seed(opt, torch.initial_seed()) + trainer.global_rank
        random.seed(seed)
        np.random.seed(seed)
        torch.manual_seed(seed)

        for index, config in enumerate(trainer.lr_scheduler_configs):
            length = _count_scheduler_steps(trainer, config) if module.automatic_optimization else math.inf
            if can_follow(config.scheduler) and length < math.inf:
                config.scheduler = Scheduler(opt, config.scheduler, max(1, int(length)))
                config.interval = "step"
                config.frequency = 1
            else:
                opt.register_state(f"scheduler {index}", config.scheduler)
        loop = trainer.fit_loop
        self._changes.set(loop, "max_epochs", 0 if opt.finished else -1)
        self._changes.set(loop, "min_epochs", None)
        self._changes.set(loop.epoch_loop, "max_steps", -1)
        self._changes.set(loop.epoch_loop, "min_steps", None)
        cluster = trainer._accelerator_connector.cluster_environment
        if getattr(cluster, "auto_requeue", False):  # Lightning requeues the job, and the peer saves on its SIGTERM.
            release_warning_signal(cluster.requeue_signal)
        logger.info("training until the run ends")

    def on_train_start(self, trainer: Any, module: Any) -> None:
        warn_of_fixed_order(trainer.train_dataloader)
        # With DDP, Lightning inserts samplers whose seed would be the same in every job and after every restart.
        loop = trainer.fit_loop
        for loader in loop._combined_loader.flattened:
            sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", getattr(loader, "sampler", None))
            if isinstance(sampler, DistributedSampler):
                self._changes.set(sampler, "seed", derive_seed(self._opt, sampler.seed))
                iter(loop._data_fetcher)  # It may have fetched batches already.

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, batch_index: int) -> None:
        work_fn = self._options.work_fn
        self._opt.record(work=work_fn(batch) if work_fn else count_work(batch, self._swarm.run.unit))

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_index: int) -> None:
        # This loss is reported with the next step. Earlier hooks see it only after a GradScaler has scaled it.
        if isinstance(outputs, Mapping) and outputs.get("loss") is not None:
            self._opt.record(outputs["loss"] * trainer.accumulate_grad_batches)
        if self._opt.finished:
            trainer.should_stop = True

    def on_train_end(self, trainer: Any, module: Any) -> None:
        # Lightning moves the model to the CPU before `on_fit_end`.
        self._final.finish(ends_run=not self._opt.finished and _has_stopped_early(trainer))

    def on_fit_end(self, trainer: Any, module: Any) -> None:
        self._changes.close()
        self._final.finish()  # `on_train_end` is not called if the run was already over.
        self._final.check()

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        self._changes.close()
        abort(self._swarm, exception)


def _has_stopped_early(trainer: Any) -> bool:
    """Return whether early stopping has ended the loop. A time limit or a diverged metric must not end the run."""
    has_stopped = any(
        each.wait_count >= max(1, each.patience) or "STOPPING_THRESHOLD" in str(getattr(each, "stopping_reason", ""))
        for each in trainer.early_stopping_callbacks
    )
    return bool(trainer.strategy.reduce_boolean_decision(has_stopped, all=False))


def _count_scheduler_steps(trainer: Any, config: Any) -> float:
    """Return how often the trainer would step a scheduler without a swarm, or infinity if it has no limit."""
    steps = trainer.estimated_stepping_batches
    if not 0 < steps < math.inf:
        return math.inf
    if config.interval == "step":
        return float(steps / config.frequency)
    if trainer.max_steps == -1:
        return float(trainer.max_epochs / config.frequency)
    trainer.fit_loop.setup_data()
    epochs = steps * trainer.accumulate_grad_batches / trainer.num_training_batches
    return float(epochs / config.frequency)


def _build_validation(trainer: Any, module: Any, count: int) -> BatchValidation | None:
    if not (count and trainer.enable_validation):
        return None
    trainer.fit_loop.epoch_loop.val_loop.setup_data()
    loaders = trainer.val_dataloaders
    if isinstance(loaders, Mapping):
        loaders = list(loaders.values())
    if not isinstance(loaders, list | tuple):
        loaders = [loaders]
    loss_of = partial(_validation_loss, trainer, module, (0, 0) if len(loaders) > 1 else (0,))
    validation = BatchValidation(loaders[0], count, loss_of)
    modes = {each: each.training for each in module.modules()}
    with torch.no_grad():
        module.eval()
        next(validation(), None)  # Report a missing loss before joining.
    for each, is_training in modes.items():
        each.training = is_training
    return validation


def _validation_loss(trainer: Any, module: Any, indices: tuple[int, ...], batch: Any) -> Tensor | float:
    """Run ``validation_step`` on a batch, and return the loss that it logs or returns."""
    batch = module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch))
    batch = trainer.strategy.batch_to_device(batch)
    with _capture_logs(module) as logged, trainer.precision_plugin.val_step_context():
        takes_index = module.validation_step.__code__.co_argcount != 2
        output = module.validation_step(batch, *(indices if takes_index else ()))
    found = {**(output if isinstance(output, Mapping) else {"loss": output}), **logged}
    for name in LOSS_NAMES:
        if isinstance(loss := found.get(name), float) or (isinstance(loss, Tensor) and loss.numel() == 1):
            return loss
    raise ConfigError(
        "validation_step neither logs 'val_loss' nor returns its loss; change that, or pass eval_fn or eval_batches=0 "
        "to connect()"
    )


@contextmanager
def _capture_logs(module: Any) -> Iterator[dict[str, Any]]:
    """Collect what the module logs, and keep it out of the trainer's logs and the module's torchmetrics."""
    logged: dict[str, Any] = {}
    metrics = {each: deepcopy(each.metric_state) for each in module.modules() if hasattr(each, "metric_state")}
    module.log = lambda name, value, *_, **__: logged.update({name: value})
    try:
        yield logged
    finally:
        del module.log
        for metric, state in metrics.items():
            for name, value in state.items():
                setattr(metric, name, value)
