"""The robust average bounds the influence of a minority, tested on points in the plane."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from peer.lm.export.agreement import MIN_DISTANCE, average, find_agreement, median_shares, relative_distance

HONEST = st.tuples(st.floats(-0.1, 0.1), st.floats(-0.1, 0.1))
ANYWHERE = st.tuples(st.floats(-1, 1), st.floats(-1, 1))


@given(st.lists(HONEST, min_size=1, max_size=6), st.data())
def test_a_majority_agrees_within_three_diameters_of_the_honest_models(
    honest: list[tuple[float, float]], data: st.DataObject
) -> None:
    points = data.draw(st.permutations(honest + data.draw(st.lists(ANYWHERE, max_size=len(honest) - 1))))
    found = find_agreement([[math.dist(one, other) for other in points] for one in points])
    diameter = max(math.dist(one, other) for one in honest for other in honest)
    assert 2 * len(found) > len(points)
    assert all(
        min(math.dist(points[index], each) for each in honest) <= 3 * diameter + MIN_DISTANCE + 1e-12 for index in found
    )


@given(ANYWHERE)
def test_one_of_three_peers_moves_the_result_by_at_most_half_the_distance_between_the_others(
    eve: tuple[float, float],
) -> None:
    points = torch.tensor([eve, (-0.1, 0.0), (0.1, 0.0)], dtype=torch.float64)
    points = points[find_agreement(torch.cdist(points, points).tolist())]
    shares = median_shares(torch.cdist(points, points).tolist())
    x, y = average([{"weight": each} for each in points], shares)["weight"].tolist()
    # Three models give their Fermat point. If Eve is closer to one honest model than the other is, two may remain.
    limit = 1.02 * 0.1 * math.tan(math.radians(30)) if len(points) == 3 else 0.1 + 1e-9
    assert math.hypot(max(0.0, abs(x) - 0.1), y) <= limit


@pytest.mark.parametrize(
    ("points", "expected"),
    [
        ([], []),
        ([0, 5], [0]),
        ([0, 0.1, 5, 10], [0, 1]),
        ([0, 0, 1e-6], [0, 1]),
        ([0, 0.01, 0.02], [0, 1, 2]),
        ([0, 0, 1e-9], [0, 1, 2]),
    ],
)
def test_the_largest_group_wins_and_the_order_breaks_ties(points: list[float], expected: list[int]) -> None:
    distances = [[abs(one - other) for other in points] for one in points]
    assert find_agreement(distances) == expected


def test_infinite_masks_must_be_equal_and_are_preserved() -> None:
    one = {"weight": torch.tensor([3.0, 4.0]), "mask": torch.tensor([0.0, -math.inf])}
    other = one | {"weight": torch.tensor([3.0, 5.0])}
    assert relative_distance(one, other) == pytest.approx(1 / 5)
    assert relative_distance(one, one | {"mask": torch.zeros(2)}) == math.inf
    torch.testing.assert_close(average([one, other], [0.5, 0.5]), one | {"weight": torch.tensor([3.0, 4.5])})
