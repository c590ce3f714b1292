"""Measures the speed of a training loop whose steps may be uneven.

The duration of one step says little about the speed. The host of a GPU enqueues many steps at once, and then waits in
``loss.item()``. Reinforcement learning alternates between a rollout and many short steps. The speed is therefore a mean
over a window. Only the single longest delay in that window is left out, because it may be a pause that does not recur.
"""

from typing import NamedTuple

SPANS = 32
"""Number of spans in the window. A span consists of consecutive steps, so a long delay displaces only one of them."""

MIN_SPAN_S = 1.0
SPANS_PER_ROUND = 16


class StepTimes(NamedTuple):
    """The totals of some consecutive steps.

    Attributes:
        steps: Their number.
        work: Their amount of data, in `Run.unit`.
        seconds: Their duration.
        longest_s: The duration of the longest one.
    """

    steps: int = 0
    work: int = 0
    seconds: float = 0.0
    longest_s: float = 0.0

    @property
    def step_s(self) -> float:
        """Mean duration of a step in seconds, or 0 if there is none."""
        return self.seconds / max(1, self.steps)

    @property
    def step_work(self) -> float:
        """Mean amount of data in a step, or 0 if there is none."""
        return self.work / max(1, self.steps)

    @property
    def work_per_s(self) -> float:
        """The throughput, or 0 if there is no step."""
        return self.work / self.seconds if self.steps else 0.0

    def extend(self, other: StepTimes) -> StepTimes:
        """Return the totals of these steps and other ones."""
        return StepTimes(
            self.steps + other.steps,
            self.work + other.work,
            self.seconds + other.seconds,
            max(self.longest_s, other.longest_s),
        )


class StepTimer:
    """Records the durations of the steps of a training loop. One thread records them, and any thread may read.

    Args:
        round_s: Duration of a round if it is fixed. The window covers at least two rounds.

    Attributes:
        recent: The steps in the window. The longest one counts only for as long as the second longest, or for one span.
        count: Number of steps that have been recorded.
    """

    def __init__(self, round_s: float | None) -> None:
        self.recent = StepTimes()
        self.count = 0
        self._span_s = max(MIN_SPAN_S, (round_s or 0.0) / SPANS_PER_ROUND)
        self._spans: list[StepTimes] = []

    def record(self, seconds: float, work: int = 0) -> None:
        """Add a step. The first one includes whatever the loop has done before it, so it only counts until the next."""
        seconds = max(1e-6, seconds)
        step = StepTimes(1, work, seconds, seconds)
        self.count += 1
        if self.count == 1:
            self.recent = step
            return
        spans = self._spans
        if spans and spans[-1].seconds < self._span_s:
            spans[-1] = spans[-1].extend(step)
        else:
            spans[:] = [*spans[1 - SPANS :], step]
        steps, works, durations, delays = zip(*spans, strict=True)
        *shorter, longest_s = sorted(delays)
        recurring_s = min(longest_s, max(self._span_s, shorter[-1] if shorter else self.recent.longest_s))
        self.recent = StepTimes(sum(steps), sum(works), sum(durations) - longest_s + recurring_s, recurring_s)
