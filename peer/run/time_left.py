"""How far a run has come and how fast it advances, from which its end is estimated."""

import math
from dataclasses import dataclass


@dataclass(frozen=True)
class ProgressRate:
    """The progress of a run as one peer experiences it. Work is measured in `Run.unit`.

    Attributes:
        round: Number of completed rounds, which may include a fraction.
        work: Work that all peers have done.
        round_s: Duration of a round in seconds.
        work_per_s: Throughput of all peers.
    """

    round: float
    work: int
    round_s: float
    work_per_s: float

    def seconds_left(self, rounds: int, budget: int | None) -> float:
        """Return the time until the last round is complete or the budget is spent, whichever comes first."""
        by_budget_s = (budget - self.work) / self.work_per_s if budget and self.work_per_s else math.inf
        return max(0.0, min((rounds - self.round) * self.round_s, by_budget_s))

    def final_work(self, rounds: int, budget: int | None) -> int:
        """Return the work that all peers will have done at the end."""
        return self.work + round(self.seconds_left(rounds, budget) * self.work_per_s)
