"""How long a peer idles between its steps if each peer has different data.

Such a run ends when its token budget is spent, whoever has spent it. Without throttling, fast peers would spend it
before the swarm has mixed, or before a slow peer has been through its data.

The idle time follows from the duration of a sweep. Whatever schedules exchanges must therefore use the duration of a
step without it (`ReplicaStatus.busy_s`), or else steps and sweeps would prolong each other without limit.
"""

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
    """Return the shortest time between the starts of two steps.

    Args:
        max_steps_per_sweep: See `ExchangeConfig`.
        busy_s: Duration of a step without the idle time.
        sweep_s: Time in which this peer exchanges the whole model once, or 0 if it does not exchange.
        slowest_step_s: The longest time between two steps that a partner reports, or 0.
    """
    own_s = max(busy_s, max(MIN_SWEEP_S, sweep_s) / max_steps_per_sweep)
    return max(own_s, min(slowest_step_s / MAX_LEAD, MAX_SLOWDOWN * own_s))
