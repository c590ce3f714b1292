"""Builds a `Trainer` from configuration: model, initial weights and data, without the network."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from torch import nn

from peer.config.daemon import Config
from peer.config.run import Manifest
from peer.config.run_data import select_data
from peer.core.state import shapes_of
from peer.data.loader import Mixture, SourceLoader
from peer.data.sampler import Ints, heldout_batches
from peer.errors import ConfigError
from peer.models import causal_lm
from peer.storage import checkpoint
from peer.storage.home import Home
from peer.system import malloc
from peer.training.device import Backend, choose_backend
from peer.training.gradient_accumulation import GradientAccumulator
from peer.training.loss_guard import DeltaCheck, LossGuard
from peer.training.multi_gpu import DataParallelGradients, WorkerGroup, WorkerTask
from peer.training.placement import place_state
from peer.training.trainer import Trainer

GUARD_SEQUENCES = 8
"""Number of held-out sequences on which deltas are checked."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class TrainingSetup:
    """A trainer with the run's initial weights.

    shapes: of the trained parameters, in the model's order. fixed: shapes of all other tensors of the model. origin:
    hash of the initial weights. complete: whether these are on this machine; if not, the state has to come from another
    peer. parameters: number of trained and fixed parameters. guard: checks deltas on held-out text.
    """

    trainer: Trainer
    shapes: dict[str, tuple[int, ...]]
    fixed: dict[str, tuple[int, ...]]
    origin: str
    complete: bool
    parameters: int
    guard: LossGuard


def set_up_training(config: Config, run: Manifest, home: Home, workers: WorkerGroup | None = None) -> TrainingSetup:
    """Build the model and open the data; raises `ConfigError`. workers: None if this peer has a single process."""
    device = config.device if workers is None else workers.device(config.device)
    backend = choose_backend(device, config.dtype, config.compile)
    if backend.device.type == "cpu":
        malloc.keep_freed_memory()
    tokenizer, length = run.load_tokenizer(), run.data.sequence_length
    causal_lm.check_tokenizer_fits(run.config, tokenizer.vocabulary_size, length)
    data = select_data(config, run)
    reader = SourceLoader(tokenizer, length, run.data.shards, run.seed, home.cache).open(data.train)
    model, complete = _initial_model(config, run, home)
    origin = run.init or causal_lm.weights_hash(model)
    shapes, fixed = shapes_of(causal_lm.trained_parameters(model)), shapes_of(causal_lm.fixed_tensors(model))
    gradients = _gradient_accumulator(config, run, model, backend, workers)
    logger.info("training on %s, micro-batch of %d, batch of %d", backend, gradients.micro_batch, run.data.batch)
    placement = place_state(run, backend, shapes)
    if placement.reason:
        logger.info("%s", placement.reason)
    trainer = Trainer(run, gradients, reader, placement=placement)
    trainer.state.origin = origin
    guard = LossGuard(lambda: DeltaCheck(gradients, _guard_windows(reader, length)), config.guard)
    return TrainingSetup(trainer, shapes, fixed, origin, complete, causal_lm.parameter_count(model), guard)


def _guard_windows(reader: Mixture, length: int) -> Ints:
    """Return held-out windows (sequences, length + 1); raises `ConfigError` if there are fewer than two.

    A single one has no standard error.
    """
    tokens = reader.heldout(GUARD_SEQUENCES * length + 1, 2 * length + 1)
    return next(heldout_batches(tokens, length, GUARD_SEQUENCES, GUARD_SEQUENCES))


def _initial_model(config: Config, run: Manifest, home: Home) -> tuple[nn.Module, bool]:
    """Return the model, and whether it has the run's initial weights; raises `ConfigError` if --init has others."""
    if not run.init:
        return causal_lm.initial_weights(run.config, run.seed), True
    if config.init is None or checkpoint.newest(home.path) is not None:  # a checkpoint replaces them
        return causal_lm.initial_weights(run.config, run.seed), False
    model = causal_lm.read_weights(config.init, run.config)
    if (found := causal_lm.weights_hash(model)) != run.init:
        raise ConfigError(
            f"the weights in '{config.init}' have the hash {found:.12}, but this run starts from {run.init:.12}; give "
            "the folder that its organizer names, or leave --init out to get them from another peer"
        )
    return model, True


def _gradient_accumulator(
    config: Config, run: Manifest, model: nn.Module, backend: Backend, workers: WorkerGroup | None
) -> GradientAccumulator:
    batch, length = run.data.batch, run.data.sequence_length
    if workers is None:
        return GradientAccumulator(model, backend, batch, length)
    logger.info("%d processes share each batch", workers.size)
    task = WorkerTask(run.config, -(-batch // workers.size), length, config.dtype, config.compile)
    return DataParallelGradients(workers, model, task, backend)
