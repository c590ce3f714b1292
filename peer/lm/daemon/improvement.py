"""Measures how much fine-tuning has improved the model on a peer's own data, and what it has cost on general text.

The first losses are stored in HOME/baseline.json, because the weights on which they were measured are not kept.
"""

import hashlib
import json
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from peer.errors import OutOfMemory, PeerError
from peer.events import Improvement
from peer.lm.data.loader import Mixture
from peer.lm.data.sampler import Ints, heldout_batches
from peer.lm.models.packing import count_labels
from peer.lm.models.tokenizer import Tokenizer
from peer.lm.training.evaluation import count_sampled_windows, general_sample, read_training_sample
from peer.lm.training.trainer import Trainer
from peer.net.records.summary import CLEAR_MARGIN
from peer.progress.validation import with_margin
from peer.system import files
from peer.system.progress import activity

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Baseline:
    """The first losses on the samples.

    Attributes:
        samples: Hash of the samples of the peer's data.
        round: Round of the model that was measured, or None for the run's initial weights.
        general: Loss on general text. It is None in a file that was written before version 0.10.
    """

    samples: str
    round: int | None
    heldout: float
    training: float
    general: float | None = None


class ImprovementMeter:
    """A `ModelObserver` that compares the final model with the first one, on three fixed samples.

    Held-out rows show whether the model generalizes, but a small file has only a few. Training rows show whether it
    has learned the content, such as facts that no other row states. General text shows how much it has forgotten.

    Args:
        trainer: The trainer, whose model is evaluated.
        reader: The peer's own data. If it is unavailable, nothing is measured.
        tokenizer: The run's tokenizer.
        path: The file that stores the baseline.
    """

    def __init__(self, trainer: Trainer, reader: Mixture, tokenizer: Tokenizer, path: Path) -> None:
        self._trainer = trainer
        self._tokenizer = tokenizer
        self._path = path
        self.select(reader)

    def select(self, reader: Mixture) -> None:
        """Take the samples from a peer's data. The first losses on other samples no longer count."""
        length = self._trainer.data.sequence_length
        own = _read_samples(reader, length)
        self._hash = hashlib.sha256(b"".join(each.tobytes() for each in own)).hexdigest()[:16]
        self._samples = [*own, general_sample(self._tokenizer, length)] if own else []
        self._baseline = self._load()

    def observe_start(self, round: int | None, cancelled: Callable[[], bool]) -> None:
        """Make the present model the baseline, unless there is an earlier one, or a complete one of the same model."""
        if (old := self._baseline) and (round is not None or (old.round is None and old.general is not None)):
            return
        if losses := self._measure(cancelled):
            self._baseline = Baseline(self._hash, round, *losses)
            try:
                files.write_atomically(self._path, json.dumps(asdict(self._baseline)).encode())
            except OSError as error:
                logger.warning("the first losses on this peer's data will be lost at a restart: %s", error)

    def observe_end(self, round: int, cancelled: Callable[[], bool]) -> tuple[Improvement | None, str | None]:
        """Return the improvement, and a judgment of the model if the initial weights have been measured."""
        if (before := self._baseline) is None or not (losses := self._measure(cancelled)):
            return None, None
        heldout, training, general = losses
        heldout_tokens, training_tokens, general_tokens = map(count_labels, self._samples)
        event = Improvement(
            round=round,
            since_round=before.round,
            training_before=before.training,
            training_after=training,
            training_tokens=training_tokens,
            heldout_before=before.heldout,
            heldout_after=heldout,
            heldout_tokens=heldout_tokens,
            general_before=before.general,
            general_after=general,
            general_tokens=general_tokens,
        )
        if before.round is not None:
            return event, None
        if training <= with_margin(before.training, CLEAR_MARGIN) or heldout <= before.heldout:
            return event, ""
        return event, f"its loss on the training data is {training:.3f}, against {before.training:.3f} before training"

    def _load(self) -> Baseline | None:
        with suppress(OSError, ValueError, TypeError):
            if (saved := Baseline(**json.loads(self._path.read_bytes()))).samples == self._hash:
                return saved
        return None

    def _measure(self, cancelled: Callable[[], bool]) -> list[float]:
        """Return the loss on each sample, or nothing if that fails."""
        losses = []
        with activity("measuring the loss on this peer's data"):
            for windows in self._samples:
                if cancelled():
                    return []
                try:
                    losses.append(self._trainer.gradients.loss(windows))
                except OutOfMemory as error:
                    logger.warning("the loss on this peer's data cannot be measured: %s", error)
                    return []
        return losses if all(map(math.isfinite, losses)) else []


def _read_samples(reader: Mixture, length: int) -> list[Ints]:
    """Return held-out and training windows, each of shape (sequences, length + 1), or nothing if that fails."""
    count = count_sampled_windows(length)
    try:
        heldout = next(heldout_batches(reader.heldout(count * length + 1, length + 1), length, count, count))
        return [heldout, read_training_sample(reader, length)]
    except PeerError as error:
        logger.warning("the improvement on this peer's data cannot be measured: %s", error)
        return []
