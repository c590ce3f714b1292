"""Each partner has one vote, for as long as it keeps exchanging."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.partner_median import MAX_AGE, PartnerMedian

HONEST = {"ben": 1.0, "cat": 1.1, "dan": 1.2, "fay": 1.3}


@given(st.lists(st.tuples(st.sampled_from(["eve", "mallory", "trudy"]), st.floats(0, 1e30)), max_size=50))
def test_a_minority_cannot_move_the_median_beyond_the_others(votes: list[tuple[str, float]]) -> None:
    median = PartnerMedian()
    for vote in [*HONEST.items(), *votes]:
        median.add(*vote)
    assert median.value is not None and min(HONEST.values()) <= median.value <= max(HONEST.values())


def test_partners_that_have_left_stop_counting() -> None:
    median = PartnerMedian()
    for vote in [*HONEST.items(), *[("gus", 5.0)] * MAX_AGE]:
        median.add(*vote)
    assert median.value == 5
