"""Keeps a running peer on the data that the organizer has chosen with `peer run amend --data`."""

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from peer import Optimizer
from peer.errors import ConfigError, Unreachable
from peer.events import TaskInfo
from peer.lm.daemon.config import Config
from peer.lm.daemon.improvement import ImprovementMeter
from peer.lm.daemon.run_data import DataSources, require_data, select_data
from peer.lm.daemon.setup import NEW_WAIT_S, set_up_private_sample, set_up_validation
from peer.lm.data.loader import Mixture, SourceLoader
from peer.lm.manifest import Manifest
from peer.lm.training.trainer import RETRY_S, PrivateSample, Trainer, ValidationSet
from peer.run.amendment import DataPhase
from peer.system import runtime
from peer.system.home import Home
from peer.system.progress import activity

POLL_S = 0.1

MAX_EARLIER = 3
"""Number of earlier phases on whose data a model is measured before it is rejected."""

Phases = tuple[DataPhase, ...]

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class PhaseData:
    """The data on which a peer validates in the last of some phases, and on which it judges other peers' weights."""

    phases: Phases
    validation: ValidationSet
    private: PrivateSample


class PhasedSample:
    """The private sample of the present phase, which a returning peer needs before it has taken a step.

    Args:
        first: The data with which the peer has started.
        find_phases: See `PhaseFollower`.
        set_up: Returns the sample of the last of some phases, or raises `ConfigError` if this peer lacks that data.
    """

    def __init__(
        self, first: PhaseData, find_phases: Callable[[], Phases], set_up: Callable[[Phases], PrivateSample]
    ) -> None:
        self._samples = {first.phases: first.private}
        self._find_phases = find_phases
        self._set_up = set_up

    def __call__(self) -> Iterator[float]:
        """Yield one loss per batch, or nothing if the data is unavailable."""
        return self._measure(self._find_phases())

    @property
    def earlier(self) -> Sequence[Callable[[], Iterator[float]]]:
        """The same function for the phases before the present one, latest first."""
        phases = self._find_phases()
        return [partial(self._measure, phases[:count]) for count in reversed(range(len(phases)))][:MAX_EARLIER]

    def select(self, phases: Phases) -> PrivateSample:
        """Return the sample of the last of some phases. It never changes, so that losses on it can be compared."""
        if phases not in self._samples:
            self._samples[phases] = self._set_up(phases)
        return self._samples[phases]

    def _measure(self, phases: Phases) -> Iterator[float]:
        try:
            sample = self.select(phases)
        except ConfigError, Unreachable:
            return
        yield from sample()


class PhaseFollower:
    """Moves a trainer to the present phase, and serves as its ``eval_fn``. Only the training thread may call it.

    A model that has moved on to other data is often worse on the earlier data, so it is never validated on that.

    Args:
        config: The peer's settings.
        run: The run's manifest.
        trainer: The trainer, which reads the data of `first`.
        first: The data with which the peer has started.
        find_phases: Returns the phases of the amendment that the training thread has received.
        meter: What measures the improvement of a fine-tuned model.

    Attributes:
        private: The trainer's ``private_eval_fn``.
    """

    def __init__(
        self,
        config: Config,
        run: Manifest,
        trainer: Trainer,
        first: PhaseData,
        find_phases: Callable[[], Phases],
        meter: ImprovementMeter | None,
    ) -> None:
        self._config = config
        self._run = run
        self._trainer = trainer
        self._data = first
        self._find_phases = find_phases
        self._meter = meter
        cache = Home(config.home).cache
        self._loader = SourceLoader(run.load_tokenizer(), trainer.data.sequence_length, run.shards, run.seed, cache)
        self.private = PhasedSample(first, find_phases, self._set_up_sample)

    def __call__(self) -> Iterator[float]:
        """Yield one validation loss per batch, or nothing until the trainer has reached the present phase."""
        if not self._is_behind:
            yield from self._data.validation()

    @property
    def dataset(self) -> str:
        """See `ValidationSet.dataset`."""
        return "" if self._is_behind else self._data.validation.dataset

    @property
    def is_advisory(self) -> bool:
        """See `ValidationSet.is_advisory`."""
        return self._data.validation.is_advisory

    def follow(self, optimizer: Optimizer, info: TaskInfo) -> bool:
        """Change the data if that is due before the next step, and return whether it was.

        Raises:
            ConfigError: If this peer lacks the new data, or cannot read it.
        """
        phases = self._find_phases()
        if not self._is_behind or (phases and optimizer.progress.steps and optimizer.progress.round < phases[-1].round):
            return False
        with activity("opening the run's new data"):
            opened = self._open(phases, optimizer)
        if opened is not None:
            sources, reader = opened
            self._trainer.reader.close()
            self._trainer.reader = reader
            info.dataset_size = None
            info.has_own_data = sources.train != sources.corpus
            validation = set_up_validation(self._run, self._trainer, self._loader, sources)
            validation.windows(NEW_WAIT_S)
            self._data = PhaseData(phases, validation, self.private.select(phases))
            if self._meter is not None:
                self._meter.select(reader.select(sources.own))
        return True

    @property
    def _is_behind(self) -> bool:
        return self._find_phases() != self._data.phases

    def _set_up_sample(self, phases: Phases) -> PrivateSample:
        sources = select_data(self._config, self._run, phases)
        return set_up_private_sample(self._run, self._trainer, self._loader, sources)

    def _open(self, phases: Phases, optimizer: Optimizer) -> tuple[DataSources, Mixture] | None:
        """Open the sources while the peer keeps averaging. Returns None if it leaves, or should try again."""

        def select_and_open() -> tuple[DataSources, Mixture]:
            sources = require_data(self._config, self._run, phases)
            return sources, self._loader.open(sources.train)

        executor = runtime.current().executor("new-data")
        opening = executor.submit(select_and_open)
        executor.shutdown(wait=False)
        _poll_until(optimizer, opening.done)
        try:
            return opening.result() if opening.done() else None
        except Unreachable as error:
            logger.warning("training waits for the run's new data: %s", error)
            end_s = runtime.monotonic() + RETRY_S
            _poll_until(optimizer, lambda: runtime.monotonic() >= end_s)
            return None


def _poll_until(optimizer: Optimizer, condition: Callable[[], bool]) -> None:
    while not (condition() or optimizer.finished):
        runtime.sleep(POLL_S)
        optimizer.poll()
