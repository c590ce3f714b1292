"""What an auxiliary peer concludes from its members' offers."""

from __future__ import annotations

import math
import random

import pytest

from peer.averaging.neighbors import DEGREE
from peer.averaging.reports import MIN_LAG_S, Report, find_suspects, median_report
from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import Offer

MEMBERS = [f"p{index}" for index in range(32)]
HOSTILE, HONEST = MEMBERS[:8], MEMBERS[8:]


def true_accusations(rng: random.Random) -> dict[str, list[str]]:
    """Return accusations in which each hostile member is named by the seven honest ones that have it as a neighbor."""
    accusers = {name: rng.sample(HONEST, 7) for name in HOSTILE}
    return {name: [each for each in HOSTILE if name in accusers[each]] for name in HONEST}


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("slander", ["none", "spread", "concentrated"])
def test_a_hostile_quarter_is_found_whomever_it_slanders(seed: int, slander: str) -> None:
    rng = random.Random(seed)
    victims = {"none": [], "spread": HONEST, "concentrated": HONEST[:DEGREE]}[slander]
    lies = {name: rng.sample(victims, min(DEGREE, len(victims))) for name in HOSTILE}
    suspects = find_suspects(true_accusations(rng) | lies, len(MEMBERS))
    assert suspects >= set(HOSTILE)
    assert len(suspects) <= len(HOSTILE) + 1  # A member whose neighbors are mostly hostile looks like a slanderer.


def test_members_that_only_slander_get_no_more_members_declined_than_they_are() -> None:
    for count in range(1, DEGREE + 1):
        suspects = find_suspects({name: HONEST[:count] if name in HOSTILE else [] for name in MEMBERS}, len(MEMBERS))
        assert len(suspects) <= len(HOSTILE)


def test_accusing_members_that_have_left_makes_nobody_a_suspect() -> None:
    assert not find_suspects({"ann": HOSTILE, "ben": HOSTILE}, 2) & {"ann", "ben"}


def test_a_single_conflict_decides_nothing() -> None:
    assert find_suspects({"ann": ["ben"], "ben": ["ann"]}, 2) == set()
    assert find_suspects({"ann": ["cat"], "ben": ["cat"]}, 3) == {"cat"}


def test_a_minority_cannot_move_the_median_report_beyond_the_others() -> None:
    honest = [Report(10 + index, False, 30.0 + index) for index in range(3)]
    for lie in (Report(0, True, 1e-3), Report(10**9, True, 1e9)):
        found = median_report([*honest, lie, lie])
        assert found.round in (10, 11, 12)
        assert found.lag_s in (30, 31, 32) and not found.is_done


@pytest.mark.parametrize("value", [math.nan, -math.inf, math.inf, -1.0, 0.0])
def test_any_offer_gives_a_report_within_bounds(value: float) -> None:
    report = Report.of(Offer(lag_s=value, accused=[str(each) for each in range(999)]), StateSummary())
    assert MIN_LAG_S <= report.lag_s < math.inf
    assert len(report.accused) == DEGREE
