"""A measurement of the validation loss, and the margin within which two of them count as equal."""

from dataclasses import dataclass

TOLERANCE = 0.05
"""Relative margin above the best validation loss within which no alarm is raised."""

SPIKE = 0.2
"""Relative increase in validation loss that counts as a spike.

For a peer's alarm, the baseline is the lower of the previous two measurements. If the training loss is at or above the
best validation loss, the best validation loss is used as the baseline instead. If the training loss is well
below it and has fallen further, the increase is sudden overfitting.
"""

PRIVATE_PREFIX = "own-"
"""Begins the `Validation.dataset` of a member that lacks the run's corpus, and validates on its own data instead."""


def with_margin(loss: float, margin: float) -> float:
    """Add a relative margin to a loss and return the result.

    For losses below 1, the margin is absolute because small losses have large relative fluctuations.
    """
    return loss + margin * max(1.0, abs(loss))


@dataclass(frozen=True)
class Validation:
    """One measurement of the validation loss.

    Attributes:
        loss: Mean loss. For language models, this is the cross-entropy in nats per token.
        round: Round in which the loss was measured.
        dataset: Hash of the validation set. Losses are comparable only if they were measured on the same validation
            set.
    """

    loss: float
    round: int
    dataset: str

    @property
    def is_private(self) -> bool:
        """Whether the loss is on other data than the run's, and therefore no part of the run's history."""
        return self.dataset.startswith(PRIVATE_PREFIX)
