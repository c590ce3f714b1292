"""How long a peer idles between its steps if each peer has different data.

Such a run ends when its token budget is spent, whoever has spent it. Without throttling, fast peers would spend it
before the swarm has mixed, or before a slow peer has been through its data.

The idle time follows from the duration of a sweep. Whatever schedules exchanges must therefore use the duration of a
step without it (`ReplicaStatus.busy_s`), or else steps and sweeps would prolong each other without limit.
"""

from peer.replica.step_timer import StepTimer

MAX_LEAD = 1.25
"""Maximum number of steps that a peer takes for each step of its slowest partner.

The speed that a partner reports includes its own idle time. With a lead above 1, peers speed up again after the slowest
one has left.
"""

MAX_SLOWDOWN = 4.0
"""Largest factor by which a slow partner, or one that claims to be slow, prolongs this peer's steps."""

MIN_SWEEP_S = 1.0
"""Lower bound on the duration of a sweep in `min_step_s`, which also applies while a peer knows of no partner.

Peers take seconds to learn of each other and of their progress. In that time, a GPU could get many rounds ahead.
"""


def min_step_s(max_steps_per_sweep: float, busy_s: float, sweep_s: float, slowest_step_s: float) -> float:
    """Return the shortest mean time between the starts of two steps.

    Args:
        max_steps_per_sweep: See `ExchangeConfig`.
        busy_s: Mean duration of a step without the idle time.
        sweep_s: Time in which this peer exchanges the whole model once, or 0 if it does not exchange.
        slowest_step_s: The longest mean time between two steps that a partner reports, or 0.
    """
    mixing_s = max(MIN_SWEEP_S, sweep_s) / max_steps_per_sweep
    return max(mixing_s, min(slowest_step_s / MAX_LEAD, MAX_SLOWDOWN * max(busy_s, mixing_s)))


class StepThrottle:
    """A token bucket for steps. A loop that regularly waits, as for a rollout, may then take the steps that it missed.

    Args:
        round_s: See `StepTimer`.
    """

    def __init__(self, round_s: float | None) -> None:
        self._timer = StepTimer(round_s)

    @property
    def busy_s(self) -> float:
        """Mean duration of the recent steps without the idle time, or 0 before the first step."""
        return self._timer.recent.step_s

    def record_step(self, busy_s: float) -> None:
        """Record the duration of a step without the idle time."""
        self._timer.record(busy_s)

    def find_due_s(self, due_s: float, now_s: float) -> float:
        """Return the time at which a step that begins now counts as begun, given the time at which it was due."""
        return min(now_s, max(due_s, now_s - self._timer.recent.longest_s))
