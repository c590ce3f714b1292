"""Random fault schedules for `benchmarks/storm.py`, determined by a seed."""

import random
from dataclasses import dataclass
from typing import Literal, get_args

Kind = Literal["kill", "freeze", "reset", "partition", "bootstrap", "disk", "newcomer"]
"""Fault kinds: SIGKILL and a later restart; SIGSTOP, then SIGCONT; a reset of all TCP connections; a network
partition; SIGKILL and a restart of the bootstrap node; a temporarily full disk; and the permanent replacement
of a peer with a new one on the same host."""

KINDS: tuple[Kind, ...] = get_args(Kind)
SHORTEST_S, LONGEST_S = 5.0, 60.0


@dataclass(frozen=True)
class Fault:
    """A fault that starts at `at_s` and is repaired after `lasts_s`. `whom`, in [0, 1), selects the peer."""

    at_s: float
    kind: Kind
    lasts_s: float
    whom: float


def forecast(seed: int, seconds: float, every_s: float) -> list[Fault]:
    """Return faults, `every_s` apart on average, sorted by time.

    All kinds are equally frequent, in random order; none lasts longer than a fifth of the total duration.
    """
    chance, found, at_s, deck = random.Random(seed), list[Fault](), 0.0, list[Kind]()
    while (at_s := at_s + chance.expovariate(1 / every_s)) < seconds:
        if not deck:
            deck = chance.sample(KINDS, len(KINDS))
        lasts_s = min(chance.uniform(SHORTEST_S, LONGEST_S), seconds / 5)
        found.append(Fault(at_s, deck.pop(), lasts_s, chance.random()))
    return found
