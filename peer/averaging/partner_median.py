"""A running median in which each partner has one vote, however often it exchanges."""

from __future__ import annotations

from statistics import median_low

MAX_PARTNERS = 9
"""Number of recent partners that vote."""

MAX_AGE = 64
"""Number of later measurements after which a vote expires, so that former partners stop counting."""


class PartnerMedian:
    """The median of the latest measurement from each recent partner.

    A faulty minority cannot move it outside the range of the other partners' measurements.

    Attributes:
        value: The lower median, or None before the first measurement.
    """

    def __init__(self) -> None:
        self.value: float | None = None
        self._count = 0
        self._votes: dict[str, tuple[int, float]] = {}  # the count at each partner's latest vote, oldest first

    def add(self, partner: str, measurement: float) -> None:
        """Replace a partner's vote."""
        self._count += 1
        self._votes.pop(partner, None)
        self._votes[partner] = self._count, measurement
        recent = list(self._votes.items())[-MAX_PARTNERS:]
        self._votes = {name: vote for name, vote in recent if vote[0] > self._count - MAX_AGE}
        self.value = median_low(value for _, value in self._votes.values())
