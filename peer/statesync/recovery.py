"""Selection of the state from which a peer continues after its weights have become non-finite."""

from __future__ import annotations


class RecoveryPolicy:
    """Selects the state to restore when the weights of a peer become non-finite.

    Older states are tried after repeated failures.
    """

    SOURCES = ("anchor", "latest", "best", "donor")
    HEALTHY_ROUNDS = 10
    """Number of rounds without a failure after which training is considered to have recovered."""

    def __init__(self) -> None:
        self._failures = self._failed_round = 0

    def record_failure(self, round: int) -> tuple[str, ...]:
        """Record a failure at the given round and return the recovery sources to try, in order.

        The result is empty if all sources have been tried.
        """
        if round >= self._failed_round + self.HEALTHY_ROUNDS:
            self._failures = 0
        self._failures, self._failed_round = self._failures + 1, max(round, self._failed_round)
        return self.SOURCES[self._failures - 1 :]
