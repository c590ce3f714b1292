"""`find_agreement` bounds the influence of a minority, tested on points in the plane."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from peer.lm.agreement import MIN_DISTANCE, average, find_agreement, relative_distance

HONEST = st.tuples(st.floats(-0.1, 0.1), st.floats(-0.1, 0.1))
ANYWHERE = st.tuples(st.floats(-1, 1), st.floats(-1, 1))


@given(st.lists(HONEST, min_size=1, max_size=6), st.data())
def test_a_majority_agrees_within_three_diameters_of_the_honest_models(
    honest: list[tuple[float, float]], data: st.DataObject
) -> None:
    points = data.draw(st.permutations(honest + data.draw(st.lists(ANYWHERE, max_size=len(honest) - 1))))
    losses = [data.draw(st.floats(0, 10)) for _ in points]
    found = find_agreement([[math.dist(one, other) for other in points] for one in points], losses)
    diameter = max(math.dist(one, other) for one in honest for other in honest)
    assert 2 * len(found) > len(points)
    assert all(
        min(math.dist(points[index], each) for each in honest) <= 3 * diameter + MIN_DISTANCE + 1e-12 for index in found
    )
    assert losses[found[0]] == min(losses[index] for index in found)


@pytest.mark.parametrize(
    ("points", "expected"),
    [
        ([], []),
        ([0, 5], [1]),
        ([0, 0.1, 5, 10], [1, 0]),
        ([0, 0, 1e-6], [1, 0]),
        ([0, 0.01, 0.02], [2, 1, 0]),
        ([0, 0, 1e-9], [2, 1, 0]),
    ],
)
def test_the_largest_group_wins_and_the_loss_breaks_ties(points: list[float], expected: list[int]) -> None:
    distances = [[abs(one - other) for other in points] for one in points]
    assert find_agreement(distances, [-index for index in range(len(points))]) == expected


def test_infinite_masks_must_be_equal_and_are_preserved() -> None:
    one = {"weight": torch.tensor([3.0, 4.0]), "mask": torch.tensor([0.0, -math.inf])}
    other = one | {"weight": torch.tensor([3.0, 5.0])}
    assert relative_distance(one, other) == pytest.approx(1 / 5)
    assert relative_distance(one, one | {"mask": torch.zeros(2)}) == math.inf
    torch.testing.assert_close(average([one, other]), one | {"weight": torch.tensor([3.0, 4.5])})
