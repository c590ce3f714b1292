"""The duration and the forecast of a run that has not started, from a description of its machines."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from peer.averaging.auxiliary import LIMITED_SHARE
from peer.averaging.codec import ONE_BIT_RATIO
from peer.averaging.delta import SlicedModel
from peer.averaging.pacing import SERVER_BITS_PER_S, BandwidthBudget
from peer.errors import ConfigError
from peer.lm.machines import DAY_S, MachineGroup, online_share
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.replica.auxiliary import auxiliary_weight
from peer.replica.state import shapes_of
from peer.run.access import MAX_AUXILIARIES
from peer.run.forecast import (
    Forecast,
    Machine,
    estimate_speedup,
    run_seconds,
    total_weight,
    with_auxiliary,
    with_downloads,
)
from peer.system.units import counted, rate, size

MIN_AUXILIARY_GAIN = 1.2
"""A smaller gain is within the error of the forecast, and so no reason to rent a server."""

WEIGHTS_PER_CORE_S = 24e6
"""Number of weights that one core of an auxiliary peer averages per second, as measured by benchmarks/auxiliary.py."""


@dataclass(frozen=True)
class AuxiliaryPlan:
    """What an auxiliary peer would add to a run, and what its server would need.

    Attributes:
        speedup: The speed-up of the swarm with it.
        is_useful: Whether that is more than `MIN_AUXILIARY_GAIN` times the speed-up without it.
        received_bits_per_s: What the members upload to it. It sends four times as much, with as many weights.
        online: The fraction of each day during which any member trains.
        keeps_model: Whether the model has to pass from one shift to the next, because no member stays throughout.
    """

    speedup: float
    is_useful: bool
    received_bits_per_s: float
    online: float
    keeps_model: bool

    def __str__(self) -> str:
        if not (self.is_useful or self.keeps_model):
            return f"an auxiliary peer would add little: with it, the worth is about {self.speedup:.1f}"
        sent_bits_per_s = ONE_BIT_RATIO * self.received_bits_per_s
        daily_bytes = (sent_bits_per_s + self.received_bits_per_s) / 8 * self.online * DAY_S
        cores = math.ceil(self.received_bits_per_s / WEIGHTS_PER_CORE_S)
        server = (
            f"a server with {counted(cores, 'core')}, {rate(sent_bits_per_s)} of upload "
            f"and {size(round(daily_bytes))} of traffic per day"
        )
        if sent_bits_per_s > SERVER_BITS_PER_S:
            server += f"; raise its --max-upload, or divide this among up to {MAX_AUXILIARIES} servers"
        handover = "is needed to keep the model between shifts, or else work is lost"
        if not self.is_useful:
            return f"an auxiliary peer (peer run appoint) {handover}; it uses at most {server}"
        gains = [handover] * self.keeps_model + [f"would raise the worth to {self.speedup:.1f}, on {server}"]
        return f"an auxiliary peer (peer run appoint) {'; it also '.join(gains)}"


@dataclass(frozen=True)
class Plan:
    """What a run is expected to achieve.

    Attributes:
        seconds: Duration of the run.
        tokens: Number of tokens that all peers train on.
        peers: Number of peers.
        max_speedup: The total speed in units of the fastest machine.
        sweeps: The lowest and the highest number of times that a peer exchanges the whole model.
        is_token_limited: Whether the run ends at its token budget, rather than at its last round.
        does_fastest_stay: Whether the fastest machine trains whenever the run proceeds.
    """

    seconds: float
    tokens: float
    peers: int
    max_speedup: float
    sweeps: tuple[float, float]
    is_token_limited: bool
    does_fastest_stay: bool
    forecast: Forecast
    auxiliary: AuxiliaryPlan

    @property
    def advice(self) -> list[str]:
        """What the organizer can change to get more out of the machines."""
        if self.peers == 1:
            return []
        advice = ["a run that lasts twice as long helps as much as twice the upload"]
        if self.is_token_limited:
            advice = ["twice the tokens help as much as twice the upload; more peers shorten the run"]
        if not self.does_fastest_stay:
            advice.insert(0, "here, the fastest machine is assumed to stay on for the whole run, beyond its own hours")
        elif self.forecast.speedup < 1:
            advice.append("the fastest machine would do better alone, unless the run has a longer --duration")
        return [*advice, str(self.auxiliary)]


def plan_run(run: Manifest, groups: Sequence[MachineGroup], in_shifts: bool = False) -> Plan:
    """Return the plan of a run with the default limits on the peers' upload.

    The run proceeds while any peer is online. A peer that is online for half of that time counts as half a peer.

    Args:
        run: The run.
        groups: At least one group of machines.
        in_shifts: Whether their hours are spread evenly over the day. Otherwise, they overlap as much as possible.

    Raises:
        ConfigError: If the run trains adapters or has no exchanges.
    """
    if run.lora or not run.exchange.per_round:
        raise ConfigError(
            "the forecast only applies to runs that train and exchange a whole model; "
            "for LoRA adapters, see the results in docs/fine-tuning.md"
        )
    shapes = shapes_of(causal_lm.trained_parameters(causal_lm.build_on_meta(run.config)))
    model = SlicedModel(shapes, run.exchange.codec)
    online = online_share(groups, in_shifts)
    online_machines = [machine_of(each, model, run.tokens_per_step, online) for each in groups]
    shares = [each.online / online for each in groups]
    machines = [replace(each, count=share * each.count) for each, share in zip(online_machines, shares, strict=True)]
    speeds = [each.speed for each in machines]
    total_speed = sum(each.count * each.speed for each in machines)
    round_s = run.round_seconds or (run.inner_steps or 1) * run.tokens_per_step / max(speeds)
    max_s, max_tokens = run.rounds * round_s, run.tokens or math.inf
    seconds = run_seconds(machines, max_s, max_tokens)
    sweeps = [share * seconds / each.sweep_s for each, share in zip(machines, shares, strict=True)]
    forecast = Forecast.of(machines, max_s, max_tokens)
    min_sweep_s = 2 * round_s / run.exchange.per_round
    weight = auxiliary_weight(total_weight(machines), 1.0)
    speedup = estimate_speedup(with_auxiliary(machines, weight, seconds, min_sweep_s), seconds)
    sweep_bits = 8 * model.slice_bytes * model.count
    thin_bits_per_s = sum(each.count * sweep_bits / each.sweep_s for each in machines if each.sweep_s > min_sweep_s)
    auxiliary = AuxiliaryPlan(
        speedup=speedup,
        is_useful=speedup > MIN_AUXILIARY_GAIN * forecast.speedup,
        received_bits_per_s=LIMITED_SHARE * thin_bits_per_s,
        online=online,
        keeps_model=max(shares) < 1,
    )
    return Plan(
        seconds=seconds,
        tokens=seconds * total_speed,
        peers=sum(each.count for each in groups),
        max_speedup=total_speed / max(speeds),
        sweeps=(min(sweeps), max(sweeps)),
        is_token_limited=seconds < max_s,
        does_fastest_stay=(max(speeds), 1) in zip(speeds, shares, strict=True),
        forecast=forecast,
        auxiliary=auxiliary,
    )


def machine_of(group: MachineGroup, model: SlicedModel, tokens_per_step: int, online: float = 0.0) -> Machine:
    """Return how fast a group of machines trains and exchanges a model while it is online.

    The group catches up once a day if the run, which proceeds for the fraction `online` of the day, goes on without it.
    """
    sweep_s = 8 * model.slice_bytes * model.count / BandwidthBudget().allowance(group.up_bits_per_s)
    speed = group.speed(sum(model.sizes.values()), tokens_per_step)
    machine = Machine(speed, sweep_s, group.count, tokens_per_step / speed)
    return with_downloads(machine, group.online * DAY_S) if group.online < online else machine
