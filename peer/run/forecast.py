"""An estimate of how many machines a swarm is worth.

The *speed-up* is the time that the swarm's fastest machine would need on its own to reach the swarm's final loss,
divided by the duration of the run. It depends on the peers' speeds v, relative to the fastest, and on the number of
*sweeps* that each peer completes during the run, where a sweep is one exchange of the whole model:

    speed-up = Σ v / (1 + c (W − 1)^0.85 u / √S)        W = Σ √v,  u = W / Σ v,  S = sweeps² / (sweeps + 64)

To use all of its work, a swarm has to take steps that grow with W and with u, which is 1 for equal peers
(`peer.replica.outer_rule`). Between exchanges, the peers drift apart like a random walk, so the steps that it can
afford grow with √sweeps. The ratio of the two is what the swarm loses. S discounts the sweeps that work needs to reach
all peers in the first place.

The numbers are fitted to runs of small models. See "The forecast" in docs/results.md for the errors.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass, replace

MIXING_COST, SIZE_EXPONENT = 2.4, 0.85
"""The factor c, and the power of W − 1."""

SPREADING_SWEEPS = 64.0
"""A run with this many sweeps profits from only half of them."""

DELAY_STEPS = 0.5
"""Number of a peer's steps that are added to the duration of its sweeps, because a delta waits for the next step."""

AUXILIARY_SWEEPS = 2.3
"""Factor by which an auxiliary peer multiplies the sweeps that an upload pays for. Most cost 1 bit instead of 2.5."""

DOWNLOAD_SWEEPS = 6.0
"""Size of the state that a returning peer downloads, in sweeps: 15.5 instead of 2.55 bits per weight."""

TOLERATED_LOSS = 0.1
"""The loss that a peer accepts to save traffic, relative to its useful work. Twice the upload would then gain 3%."""

FIBER_RATIO = 8.0
"""A member with this many times a peer's upload serves it about as well as an auxiliary peer does."""


@dataclass(frozen=True)
class Machine:
    """One or more peers of the same kind.

    Attributes:
        speed: Work per second of each peer. It must be positive.
        sweep_s: Time in which each peer exchanges the whole model once, in seconds. It must be positive.
        count: Number of such peers. It is not whole if they come and go, or stand for others in a sample.
        step_s: Duration of each peer's inner steps, in seconds.
    """

    speed: float
    sweep_s: float
    count: float = 1.0
    step_s: float = 0.0


@dataclass(frozen=True)
class Forecast:
    """The estimated speed-up of a swarm, and how it would change in a run with the same limits.

    Attributes:
        speedup: The speed-up of the swarm as it is.
        speedup_with_more_peers: The speed-up with twice as many peers of each kind. It can be lower, because they use
            up a budget of work in half the time, and therefore with half the sweeps.
        speedup_with_more_upload: The speed-up if each peer could upload twice as much.
    """

    speedup: float
    speedup_with_more_peers: float
    speedup_with_more_upload: float

    @classmethod
    def of(cls, machines: Sequence[Machine], max_s: float, max_work: float = math.inf) -> Forecast:
        """Return the forecast for a run that ends after `max_s` seconds, or when the swarm has done `max_work`."""
        more_peers = [replace(each, count=2 * each.count) for each in machines]
        more_upload = [replace(each, sweep_s=each.sweep_s / 2) for each in machines]
        swarms = (machines, more_peers, more_upload)
        return cls(*(estimate_speedup(each, run_seconds(each, max_s, max_work)) for each in swarms))

    @property
    def advice(self) -> str:
        """A sentence to append if the swarm is worth less than one machine, or else an empty string."""
        if self.speedup >= 1:
            return ""
        return (
            ". The estimate is low until the peers have measured their bandwidth. If it stays below 1, extend the run, "
            "or raise --max-upload and --share"
        )

    def __str__(self) -> str:
        now, more_peers, more_upload = (f"{each:,.0f}" if each >= 10 else f"{each:.1f}" for each in astuple(self))
        return (
            f"the swarm is worth about {now} of its fastest machine, and would be worth {more_peers} with twice the "
            f"peers or {more_upload} with twice the upload (an estimate from small models)"
        )


def with_pull(machine: Machine, pull: float) -> Machine:
    """Return a machine that mixes as well with equal partners as the given one does with a mean pull of `pull`.

    A stronger pull shortens the life of a peer's noise, and the lag of its momentum, in proportion.
    """
    return replace(machine, sweep_s=machine.sweep_s / max(1.0, 2 * pull))


def with_auxiliary(machines: Sequence[Machine], weight: float, run_s: float, min_sweep_s: float = 0.0) -> list[Machine]:
    """Return the machines as they mix with an auxiliary peer, which first has to download the model from them.

    Args:
        machines: The machines without it.
        weight: Its work weight, in the units of `total_weight`.
        run_s: The duration of the run.
        min_sweep_s: The duration of a sweep at which a peer's upload stops being the limit.
    """
    fastest = max(each.speed for each in machines)
    absence = min(1.0, DOWNLOAD_SWEEPS * min(each.sweep_s for each in machines) / run_s)

    def upload(group: Iterable[Machine]) -> float:
        return sum(each.count / each.sweep_s for each in group)

    def speed_up(machine: Machine) -> Machine:
        fiber = upload(each for each in machines if FIBER_RATIO * each.sweep_s <= machine.sweep_s)
        thin = upload(each for each in machines if FIBER_RATIO * each.sweep_s > machine.sweep_s)
        share = (1 - absence) * max(0.0, 1 - fiber / thin)  # of the run, during which the auxiliary peer helps
        pull = weight / (weight + math.sqrt(machine.speed / fastest))
        served_s = with_pull(machine, pull).sweep_s / AUXILIARY_SWEEPS
        sweep_s = share * served_s + (1 - share) * machine.sweep_s
        return replace(machine, sweep_s=max(sweep_s, min(machine.sweep_s, min_sweep_s)))

    return list(map(speed_up, machines))


def with_downloads(machine: Machine, shift_s: float) -> Machine:
    """Return a machine that comes for `shift_s` seconds at a time, without the time in which it catches up."""
    return replace(machine, count=machine.count * shift_s / (shift_s + DOWNLOAD_SWEEPS * machine.sweep_s))


def run_seconds(machines: Sequence[Machine], max_s: float, max_work: float = math.inf) -> float:
    """Return the time until the first of a run's two limits is reached."""
    return min(max_s, max_work / sum(each.count * each.speed for each in machines))


def estimate_speedup(machines: Sequence[Machine], run_s: float) -> float:
    """Return the estimated speed-up, which is below 1 if the peers exchange too rarely to help each other."""
    fastest = max(each.speed for each in machines)
    cost = _mixing_cost(machines, total_weight(machines) - 1)

    def efficiency(machine: Machine) -> float:
        sweeps = run_s / (machine.sweep_s + DELAY_STEPS * machine.step_s)
        return 1 / (1 + cost * math.sqrt(sweeps + SPREADING_SWEEPS) / sweeps)

    return sum(each.count * each.speed / fastest * efficiency(each) for each in machines)


def useful_sweep_s(machines: Sequence[Machine], run_s: float) -> float:
    """Return the duration of a sweep at which a peer loses only `TOLERATED_LOSS` of its work to slow mixing."""
    return run_s / (_mixing_cost(machines, max(1.0, total_weight(machines) - 1)) / TOLERATED_LOSS) ** 2


def total_weight(machines: Sequence[Machine]) -> float:
    """Return W in units of the fastest machine that is online."""
    return max(1.0, sum(each.count * math.sqrt(each.speed) for each in machines) / _unit_weight(machines))


def _mixing_cost(machines: Sequence[Machine], others_weight: float) -> float:
    total_speed = max(1.0, sum(each.count * each.speed for each in machines) / _unit_weight(machines) ** 2)
    return MIXING_COST * math.pow(others_weight, SIZE_EXPONENT) * total_weight(machines) / total_speed


def _unit_weight(machines: Sequence[Machine]) -> float:
    """Return √speed of the fastest machine that is online. Slower ones stand in while a faster one is away."""
    unit, missing = 0.0, 1.0
    for machine in sorted(machines, key=lambda each: -each.speed):
        unit += min(missing, machine.count) * math.sqrt(machine.speed)
        missing = max(0.0, missing - machine.count)
    return unit
