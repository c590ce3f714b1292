"""Builds a `Trainer` from the configuration.

The model, its initial weights and the data are loaded without contacting other peers.
"""

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import asdict, replace
from functools import cache
from threading import Thread

from torch import nn

from peer.distributed.job import Job
from peer.errors import Cancelled, ConfigError, PeerError
from peer.events import TaskInfo
from peer.lm.daemon.config import Config
from peer.lm.daemon.improvement import ImprovementMeter
from peer.lm.daemon.run_data import DataSources, select_data, with_own_batch
from peer.lm.data import source
from peer.lm.data.loader import Mixture, SourceLoader, estimate_tokens
from peer.lm.data.sampler import Ints, heldout_batches
from peer.lm.device import Backend, choose_backend, unused_gpu_warning
from peer.lm.export.loading import load_weights
from peer.lm.manifest import DataConfig, Manifest
from peer.lm.models import causal_lm, hub
from peer.lm.models.adapter_files import is_adapter, read_adapter
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.host_memory import training_need
from peer.lm.training.multi_gpu import WorkerTask, choose_rank_device, distribute_gradients
from peer.lm.training.placement import free_gpu_bytes, place_state
from peer.lm.training.trainer import PrivateSample, Trainer, ValidationSet
from peer.replica.checkpoints import checkpoint_list
from peer.replica.state import shapes_of
from peer.run.amendment import DataPhase
from peer.system import runtime
from peer.system.cpu import avoid_fragmentation, keep_freed_memory, release_freed_memory
from peer.system.home import Home
from peer.system.installation import installer_command
from peer.system.progress import activity

VALIDATION_TOKENS, MIN_SEQUENCES, MAX_SEQUENCES = 16_384, 8, 32
"""Target number of tokens, and minimum and maximum number of sequences, in the validation set.

The size depends only on the run, so that validation losses are comparable across peers.
"""

CORPUS_SIZE_WAIT_S = 5.0
SAMPLE_WAIT_S = 60.0
NEW_WAIT_S, RESUMED_WAIT_S = 5.0, 30.0
"""Time, in seconds, to wait for the validation set when starting without and with a checkpoint."""

logger = logging.getLogger(__name__)


@activity("loading the model and the data")
def set_up_training(
    config: Config, run: Manifest, home: Home, info: TaskInfo, job: Job | None = None, phases: Sequence[DataPhase] = ()
) -> tuple[Trainer, ValidationSet, PrivateSample]:
    """Build the model and open the data of the last of `phases`, if any, recording their properties in `info`.

    Returns:
        The trainer, the validation set, and the data on which other peers' weights are judged.

    Raises:
        ConfigError: If the device, the model or the data cannot be used, or if the machine has too little memory.
    """
    device = config.device if job is None else choose_rank_device(config.device, job.rank)
    backend = choose_backend(device, config.dtype, config.compile)
    if warning := unused_gpu_warning(device, backend.device):
        logger.warning("%s", warning)
    if backend.device.type == "cpu":
        (avoid_fragmentation if run.lora else keep_freed_memory)()
    run.check_inputs_fit()
    tokenizer = run.load_tokenizer()
    data = select_data(config, run, phases)
    info.has_own_data = data.train != data.corpus
    fitted = with_own_batch(run, data, home.cache)
    info.processes = 1 if job is None else job.size
    need = training_need(fitted, backend, info.processes, free_gpu_bytes(backend))
    info.memory_bytes = need.total_bytes
    if warning := need.check():
        logger.warning("%s", warning)
    if job is not None and not run.is_pretrained:  # A fine-tune has too little data to make up for fewer steps.
        fitted = replace(fitted, data=replace(fitted.data, batch=fitted.data.batch * job.size))
    loader = SourceLoader(tokenizer, fitted.data.sequence_length, run.shards, run.seed, home.cache)
    reader = loader.open(data.train)
    gradients = _gradient_accumulator(config, run, fitted.data, home, backend, job)
    release_freed_memory()  # On a GPU, this includes the copy of the model that was built on the CPU.
    shapes = shapes_of(causal_lm.trained_parameters(gradients.model))
    placement = place_state(fitted, backend, shapes, free_gpu_bytes(backend))
    trainer = Trainer(fitted, gradients, reader, placement, info)
    if run.exchange.is_throttled:
        # Peers take about equally many steps, so one with larger steps must not spend more of the budget.
        trainer.step_work = run.tokens_per_step
    logger.info("training on %s (micro-batch %d, batch %d)", backend, gradients.micro_batch, fitted.data.batch)
    if placement.reason:
        logger.info("%s", placement.reason)
    info.model = run.model
    info.dtype = str(backend.dtype).removeprefix("torch.")
    info.join_command = "peer join {}"
    info.install_command = installer_command()

    def measure_corpus() -> None:
        with suppress(PeerError):  # Errors are ignored because the size is used only for display.
            if data.corpus and not phases:  # Epochs mean nothing once the data has changed.
                tokens = estimate_tokens(data.corpus, tokenizer, home.cache, run.data.sequence_length)
                info.dataset_size = tokens * run.count_corpora()

    measuring = Thread(target=measure_corpus, name="corpus-size", daemon=True)
    measuring.start()
    measuring.join(CORPUS_SIZE_WAIT_S)
    validation_set = set_up_validation(run, trainer, loader, data)
    validation_set.windows(RESUMED_WAIT_S if checkpoint_list.newest(home.path) else NEW_WAIT_S)
    return trainer, validation_set, set_up_private_sample(run, trainer, loader, data)


def set_up_validation(run: Manifest, trainer: Trainer, loader: SourceLoader, data: DataSources) -> ValidationSet:
    """Begin to read the validation set. `loader` has opened the trainer's reader from `data`."""
    reader = trainer.reader
    loader = _validation_loader(run, loader, data)

    def read() -> Ints:
        sources = reader if data.validation == data.train else loader.open(data.validation)
        return _validation_windows(sources, loader.length)

    min_sequences = _count_sequences(loader.length) if run.is_pretrained else 0
    return ValidationSet(trainer, read, min_sequences=min_sequences, is_private=data.lacks_corpus)


def _validation_loader(run: Manifest, loader: SourceLoader, data: DataSources) -> SourceLoader:
    """Return the loader for measurements. Losses on the run's corpus are comparable only at the run's length."""
    return replace(loader, length=run.data.sequence_length) if data.corpus else loader


def set_up_meter(
    config: Config, run: Manifest, home: Home, trainer: Trainer, phases: Sequence[DataPhase]
) -> ImprovementMeter | None:
    """Return what measures the improvement on this peer's own data, or None unless the run fine-tunes a model."""
    if not run.is_pretrained:
        return None
    own = trainer.reader.select(select_data(config, run, phases).own)
    return ImprovementMeter(trainer, own, run.load_tokenizer(), home.baseline)


def _validation_windows(reader: Mixture, length: int) -> Ints:
    """Return validation token ids of shape (sequences, length + 1).

    Raises:
        ConfigError: If the data is too small to provide a validation set.
    """
    count = _count_sequences(length)
    return next(heldout_batches(reader.heldout(count * length + 1, length + 1), length, count, count))


def set_up_private_sample(run: Manifest, trainer: Trainer, loader: SourceLoader, data: DataSources) -> PrivateSample:
    """Return the private sample. Data from the Hub is fetched now, so that a later outage does not hold up training."""
    read = cache(lambda: _private_windows(_validation_loader(run, loader, data), data.validation))

    def read_ahead() -> None:
        with suppress(Cancelled, PeerError):  # It is tried again when it is needed.
            read()

    if any(each.dataset for each in source.parse(data.validation)):
        runtime.current().start_daemon("private-sample", read_ahead)
    return PrivateSample(trainer, read)


def _private_windows(loader: SourceLoader, sources: Sequence[str]) -> Ints:
    """Return token ids of shape (sequences, length + 1) from a secret position in the training split.

    Raises:
        Cancelled: If the data does not arrive within `SAMPLE_WAIT_S`.
    """
    random = runtime.rng()
    shard, epoch = random.randrange(loader.shards), random.randrange(2**31)
    end_s = runtime.monotonic() + SAMPLE_WAIT_S
    with closing(loader.open(sources)) as reader:
        return reader.sample(shard, epoch, _count_sequences(loader.length), lambda: runtime.monotonic() > end_s)


def _count_sequences(length: int) -> int:
    return min(MAX_SEQUENCES, max(MIN_SEQUENCES, VALIDATION_TOKENS // length))


def _initial_model(config: Config, run: Manifest, home: Home) -> nn.Module:
    """Build the model, and load the run's initial weights if they are available.

    Raises:
        ConfigError: If the hash of the weights does not match the manifest.
    """
    if not run.init_hash or config.init is None or checkpoint_list.newest(home.path) is not None:
        return causal_lm.initial_weights(run.config, run.seed)
    model = causal_lm.read_weights(config.init, run.config)
    if (found := causal_lm.weights_hash(model)) != run.init_hash:
        raise ConfigError(
            f"the weights in '{config.init}' have the hash {found:.12}, but this run expects {run.init_hash:.12}; "
            "use the organizer's weights, or omit --init to download them from another peer"
        )
    return model


def _gradient_accumulator(
    config: Config, run: Manifest, data: DataConfig, home: Home, backend: Backend, job: Job | None
) -> GradientAccumulator:
    batch, length = data.batch, data.sequence_length
    if run.lora:
        base = run.lora.find_base(run.base_cache, config.base or config.init)
        model = run.lora.load(base, run.config, backend.dtype, run.seed, backend.device)
        # Other peers download these weights.
        if run.init_hash and config.init and is_adapter(hub.local_folder(config.init, with_weights=False)):
            load_weights(model, read_adapter(config.init, model, run.config))
    else:
        model = _initial_model(config, run, home)
    if job is None:
        return GradientAccumulator(model, backend, batch, length)
    logger.info("%d processes form this peer, and share each batch of %d sequences", job.size, batch)
    task = WorkerTask(run.config, -(-batch // job.size), length, config.dtype, config.compile)
    if run.lora:
        task = replace(task, lora=asdict(run.lora), base=str(base))
    return distribute_gradients(job, model, task, backend)
