"""Validation loss: one measurement, and the alarms that follow from a series of them."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Validation:
    """One measurement of the validation loss.

    Attributes:
        loss: Mean cross-entropy in nats per token; finite.
        round: Outer steps done when it was measured.
        dataset: Hash of the validation set. Losses are comparable only if their datasets are equal.
    """

    loss: float
    round: int
    dataset: str
