"""Scaling laws, which predict the loss of a language model from its size and its training tokens.

Neither law was fitted to peerloom's presets, and their losses refer to different data. They serve to compare model
sizes, and their disagreement indicates the uncertainty.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple


class ModelSize(NamedTuple):
    """The number of parameters of a model, and how many of them are embeddings."""

    parameters: float
    embeddings: float


@dataclass(frozen=True, kw_only=True)
class ScalingLaw:
    """A law of the form L = E + A / N^α + B / D^β, for N parameters and D tokens (Hoffmann et al., arXiv:2203.15556).

    Attributes:
        counts_embeddings: Whether N includes the embeddings.
    """

    name: str
    e: float
    a: float
    alpha: float
    b: float
    beta: float
    counts_embeddings: bool

    def loss(self, size: ModelSize, tokens: float) -> float:
        """Return the predicted loss in nats per token."""
        return float(self._min_loss(size) + self.b / tokens**self.beta)

    def tokens_for(self, size: ModelSize, loss: float) -> float:
        """Return the number of tokens with which a model reaches a loss, or infinity if it is too small for that."""
        excess = loss - self._min_loss(size)
        return float((self.b / excess) ** (1 / self.beta)) if excess > 0 else math.inf

    def _min_loss(self, size: ModelSize) -> float:
        parameters = size.parameters - (0 if self.counts_embeddings else size.embeddings)
        return float(self.e + self.a / parameters**self.alpha)


CHINCHILLA = ScalingLaw(
    name="Chinchilla's law as refitted in arXiv:2404.10102",
    e=1.8172,
    a=482.01,
    alpha=0.3478,
    b=2085.43,
    beta=0.3658,
    counts_embeddings=True,
)

MARIN = ScalingLaw(
    name="a fit to 18 of Marin's runs with Muon",
    e=1.828,
    a=2.558 * 1e6**0.18,
    alpha=0.18,
    b=0.730 * 1e9**0.24,
    beta=0.24,
    counts_embeddings=False,
)

LAWS = (CHINCHILLA, MARIN)

MIN_PARAMETERS = 100e6
MIN_TOKENS_PER_PARAMETER, MAX_TOKENS_PER_PARAMETER = 20, 320
"""The range of the runs to which `MARIN` was fitted."""


def is_extrapolated(size: ModelSize, tokens: float) -> bool:
    """Return whether a run lies outside the range in which both laws were fitted."""
    is_usual = MIN_TOKENS_PER_PARAMETER <= tokens / size.parameters <= MAX_TOKENS_PER_PARAMETER
    return size.parameters < MIN_PARAMETERS or not is_usual


def compute_saving(size: ModelSize, tokens: float, other: ModelSize) -> float:
    """Return the factor by which another model needs less compute for the same loss, by the less favorable law."""
    needed = max(law.tokens_for(other, law.loss(size, tokens)) for law in LAWS)
    return size.parameters * tokens / (other.parameters * needed)
