"""Notice a partner whose deltas keep being refused as too far, although many of them pass in between.

A script that damages its weights a little in every step is pulled back by each exchange that succeeds, so it is rarely
refused several times in a row. The streak is a CUSUM statistic. It only informs the organizer, and refuses nothing.
"""

from dataclasses import dataclass

TOLERATED_SHARE = 0.1
"""Share of a partner's deltas that may be refused for good without a streak."""

MIN_EXCESS, MAX_EXCESS = 4.0, 8.0
"""Number of refusals beyond that share from which a streak counts, and the most that it remembers."""

MIN_ROUNDS = 8
"""Number of rounds with a refusal. A member that returns with old weights catches up or downloads the model sooner."""


@dataclass
class RefusalStreak:
    """The refusals of one partner since they were last within `TOLERATED_SHARE`.

    Attributes:
        excess: The number of refusals beyond that share.
        rounds: The number of rounds with a refusal, from `first_round` to `last_round`.
    """

    excess: float = 0.0
    rounds: int = 0
    first_round: int = 0
    last_round: int = 0

    def add(self, is_refused: bool, round: int) -> None:
        """Record what has become of a delta."""
        if is_refused:
            if not self.excess or round < self.last_round:
                self.rounds = 1
                self.first_round = round
            elif round > self.last_round:
                self.rounds += 1
            self.last_round = round
        self.excess = min(MAX_EXCESS, max(0.0, self.excess + is_refused - TOLERATED_SHARE))

    @property
    def is_persistent(self) -> bool:
        """Whether neither chance nor a return explains the refusals."""
        return self.rounds >= MIN_ROUNDS and self.excess >= MIN_EXCESS
