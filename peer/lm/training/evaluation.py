"""Evaluate a single model, or compare the models of several peers by loss and divergence.

The text is split into windows of length + 1 tokens, with an overlap of one token between consecutive windows. Every
token is therefore predicted once, except for the first token and any tokens after the last complete window. For long
texts, only an evenly spaced sample of the windows is evaluated. In conversations, only the labeled tokens are scored.
"""

import gzip
import math
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import nn

from peer.errors import Cancelled, Unreachable
from peer.lm import EVALUATED_TOKENS
from peer.lm.data import source
from peer.lm.data.loader import Mixture, SourceLoader
from peer.lm.data.sampler import Ints, Tokens, heldout_batches
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.models.packing import UNLABELED, count_labels
from peer.lm.models.tokenizer import Tokenizer
from peer.lm.training.gradient_accumulation import MICRO_TOKENS, batch_loss
from peer.replica.state import Tensors, l2_norm
from peer.system import runtime

COMPARED_TOKENS, MIN_WINDOWS = 16384, 8
"""Number of tokens and minimum number of windows used to compare the peers' models."""

SAMPLED_TOKENS, MIN_SAMPLED_WINDOWS = 4096, 4
SAMPLE_WAIT_S = 30.0

GENERAL_LENGTH = 256
"""Maximum length of a passage of general text, in tokens."""


@dataclass(frozen=True)
class EvaluationResult:
    """Result of `evaluate`.

    Attributes:
        loss: Mean loss over the predicted tokens, in nats.
        tokens: Number of predicted tokens.
        of: Total number of labeled tokens in the data.
        bytes: Total size, in bytes, of the predicted tokens when encoded as UTF-8. Special tokens are excluded.
    """

    loss: float
    tokens: int
    of: int
    bytes: int

    @property
    def perplexity(self) -> float:
        """The perplexity, exp(loss), or infinity if the result would overflow."""
        return math.inf if self.loss >= 700 else math.exp(self.loss)

    @property
    def bits_per_byte(self) -> float:
        """Total loss in bits divided by the number of bytes, or NaN if there are no bytes."""
        return self.loss * self.tokens / math.log(2) / self.bytes if self.bytes else math.nan


def heldout_text(
    run: Manifest, tokenizer: Tokenizer, data: str | None, cache: Path | None, max_tokens: int = EVALUATED_TOKENS
) -> Tokens:
    """Return the validation tokens of a run, or the tokens of the source ``data`` if it is given.

    The result is a one-dimensional array. Streamed sources are truncated to ``max_tokens``.

    Raises:
        ConfigError: If the data is missing or unusable.
        Unreachable: If a remote source cannot be reached.
    """
    length = run.data.sequence_length
    loader = SourceLoader(tokenizer, length, run.shards, run.seed, cache)
    count = max(max_tokens, length) + 1
    return loader.open(run.data.corpus).heldout(count, length + 1) if data is None else loader.read(data, count)


def training_sample(run: Manifest, tokenizer: Tokenizer, cache: Path | None) -> Ints:
    """Return a fixed sample of a run's training windows, of shape (sequences, length + 1).

    Raises:
        PeerError: If the data is missing or unusable, or does not arrive within `SAMPLE_WAIT_S`.
    """
    names = {each.name for each in source.parse(run.data.corpus)}  # `heldout_text` describes them.
    loader = SourceLoader(tokenizer, run.data.sequence_length, run.shards, run.seed, cache, reported=names)
    with closing(loader.open(run.data.corpus)) as reader:
        return read_training_sample(reader, loader.length)


def read_training_sample(reader: Mixture, length: int) -> Ints:
    """Return the result of `training_sample` from sources that are open."""
    end_s = runtime.monotonic() + SAMPLE_WAIT_S
    try:
        windows = reader.sample(0, 0, count_sampled_windows(length), lambda: runtime.monotonic() > end_s)
    except Cancelled:
        raise Unreachable("the training data cannot be reached; try again later") from None
    return np.unique(windows, axis=0)  # Small data repeats.


def general_sample(tokenizer: Tokenizer, length: int) -> Ints:
    """Return evenly spaced passages of the bundled novel, on which a rising loss shows that a model has forgotten.

    The shape is (sequences, min(length, `GENERAL_LENGTH`) + 1). Each passage begins as a document does.
    """
    length = min(length, GENERAL_LENGTH)
    count = SAMPLED_TOKENS // length
    (path,) = source.find_files(source.BUILT_IN)
    words = gzip.decompress(path.read_bytes()).decode().split()  # The file's line breaks are not part of the prose.
    starts = ((2 * each + 1) * len(words) // (2 * count) for each in range(count))
    # Some tokenizers merge several words into one token.
    passages = (tokenizer.encode_beginning(" ".join(words[each : each + 4 * length])) for each in starts)
    return np.array([each[: length + 1] for each in passages if len(each) > length], np.int64)


def count_sampled_windows(length: int) -> int:
    """Return the number of windows in a sample of a peer's data."""
    return max(MIN_SAMPLED_WINDOWS, SAMPLED_TOKENS // length)


def evaluate(
    model: nn.Module,
    tokens: Tokens,
    tokenizer: Tokenizer,
    length: int,
    device: torch.device,
    max_tokens: int = EVALUATED_TOKENS,
) -> EvaluationResult:
    """Evaluate a model in float32 on a one-dimensional array of token ids.

    Up to ``max_tokens`` tokens are evaluated, in windows of ``length`` tokens.

    Raises:
        ConfigError: If there is no complete window.
    """
    batch_size = max(1, MICRO_TOKENS.get(device.type, MICRO_TOKENS["cpu"]) // length)
    windows = max(1, max_tokens // length)
    batches = list(heldout_batches(tokens, length, batch_size, windows))
    targets = np.concatenate(batches)[:, 1:]
    targets = targets[targets < UNLABELED]
    loss, labeled = mean_loss(model.to(device), batches, device), np.count_nonzero(tokens < np.uint32(UNLABELED))
    return EvaluationResult(loss, targets.size, int(labeled), int(tokenizer.sizes[targets].sum()))


def mean_loss(model: nn.Module, batches: Sequence[Ints], device: torch.device) -> float:
    """Return the mean loss in nats per token over batches of token ids with shape (sequences, length + 1)."""
    model.eval()
    total = sum(batch_loss(model, batch, Backend(device), len(batch)) * count_labels(batch) for batch in batches)
    return total / sum(map(count_labels, batches))


# ---------------------------------------------------------------- several peers


@dataclass(frozen=True)
class PeerLoss:
    """Validation losses in nats per token. A value is None if the corresponding weights are missing.

    Attributes:
        start: Loss of the initial weights.
        peers: Loss of each peer's weights.
        average: Loss of the averaged weights.
        divergence: See `WeightSpread`.
    """

    start: float
    peers: tuple[float | None, ...]
    average: float | None
    divergence: float | None


class WeightSpread:
    """Tracks the mean of several models and their spread around the mean, using Welford's online algorithm.

    Attributes:
        mean: Mean of the models added so far. This dictionary is empty until the first model is added.
    """

    def __init__(self) -> None:
        self.mean: Tensors = {}
        self._count = 0.0
        self._squares = 0.0  # sum of ‖w_i − w̄‖² over the models so far

    def add(self, weights: Tensors, count: float = 1.0) -> None:
        """Add a model with weight `count`. All models must have the same parameter names and shapes."""
        self._count += count
        if not self.mean:
            self.mean = {name: weight.detach().clone() for name, weight in weights.items()}
            return
        for name, weight in weights.items():
            difference = weight.detach() - self.mean[name]
            self.mean[name].add_(difference, alpha=count / self._count)
            self._squares += count * l2_norm(difference) ** 2 * (1 - count / self._count)

    def distance(self, weights: Tensors) -> float:
        """Return the relative distance of a model from the mean, ‖w − w̄‖ / min(‖w‖, ‖w̄‖).

        The result is infinite if the denominator is zero or not finite.
        """
        away = sum(l2_norm(weight.detach() - self.mean[name]) ** 2 for name, weight in weights.items())
        size = min(sum(l2_norm(each) ** 2 for each in model.values()) for model in (weights, self.mean))
        distance = math.sqrt(away / size) if 0 < size < math.inf else math.inf
        return math.inf if math.isnan(distance) else distance

    @property
    def divergence(self) -> float | None:
        """Relative root mean square distance from the mean, sqrt(mean_i ‖w_i − w̄‖²) / ‖w̄‖.

        The value is None if no model has been added, and 0 if all models are equal. A value of 0.01 means that the
        typical distance is 1% of the norm of the weights.
        """
        if not self.mean:
            return None
        size = math.sqrt(sum(l2_norm(mean) ** 2 for mean in self.mean.values()))
        return math.sqrt(self._squares / self._count) / size if size else 0.0


class HeldOutComparison:
    """Evaluates several models one at a time and also evaluates the model obtained by averaging their weights.

    Args:
        model: The model used for evaluation. Its parameters are overwritten.
        windows: Batches of token ids, each of shape (sequences, length + 1).
    """

    def __init__(self, model: nn.Module, windows: Sequence[Ints], device: torch.device) -> None:
        self.spread = WeightSpread()
        self._model = model
        self._windows = windows
        self._device = device
        self._last_loss: float | None = None

    def add(self, weights: Tensors, count: float = 1.0) -> float:
        """Add a model to the mean with weight `count` and return that model's loss."""
        self.spread.add(weights, count)
        return self._loss(weights)

    def average(self) -> float:
        """Return the loss of the averaged model. `add` must have been called at least once."""
        return self._loss(self.spread.mean)

    @torch.no_grad()
    def _loss(self, weights: Tensors) -> float:
        parameters = causal_lm.trained_parameters(self._model)
        unchanged = (torch.equal(weights[name].to(each.device), each) for name, each in parameters.items())
        if self._last_loss is None or not all(unchanged):
            for name, parameter in parameters.items():
                parameter.copy_(weights[name])
            self._last_loss = mean_loss(self._model, self._windows, self._device)
        return self._last_loss


def measure_losses(
    run: Manifest,
    heldout: Tokens,
    peers: Iterable[Tensors | None],
    device: torch.device | None = None,
    init: Path | None = None,
) -> PeerLoss:
    """Return the validation losses of the initial weights, each peer's weights, and the averaged weights.

    Args:
        run: The run's manifest.
        heldout: One-dimensional array of validation token ids.
        peers: Each peer's weights as CPU tensors, or None for a peer whose weights are missing. Only one model and the
            mean are kept in memory at a time.
        device: Device to evaluate on.
        init: Folder that contains the initial weights. Not needed if the weights are derived from the seed.

    Raises:
        ConfigError: If the text is too short.
    """
    device = device or torch.device("cpu")
    length = run.data.sequence_length
    windows = list(heldout_batches(heldout, length, run.data.batch, max(MIN_WINDOWS, COMPARED_TOKENS // length)))
    model = run.initial_model(init).to(device)
    start = mean_loss(model, windows, device)
    comparison = HeldOutComparison(model, windows, device)
    losses = tuple(None if weights is None else comparison.add(weights) for weights in peers)
    average = comparison.average() if comparison.spread.mean else None
    return PeerLoss(start, losses, average, comparison.spread.divergence)
