"""Slices partition the model, and are exchanged in turn."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.slices import MAX_PIECE, MAX_SLICES, SliceOrder, partition

any_shapes = st.dictionaries(st.sampled_from("abcde"), st.lists(st.integers(0, 48), max_size=3), min_size=1)


def assert_partition(shapes: dict[str, list[int]]) -> None:
    counts = {name: torch.zeros(shape, dtype=torch.uint8) for name, shape in shapes.items()}
    for pieces in partition(shapes):
        assert pieces
        for piece in pieces:
            assert 0 < piece.size == len(piece.view(counts)) <= MAX_PIECE
            piece.view(counts).add_(1)
    assert all((each == 1).all() for each in counts.values())


@given(any_shapes)
def test_every_element_is_in_exactly_one_slice(shapes: dict[str, list[int]]) -> None:
    assert_partition(shapes)


def test_a_large_tensor_is_split_into_pieces_of_bounded_size() -> None:
    assert_partition({"embedding": [MAX_SLICES * MAX_PIECE // 100 + 7, 201]})


@given(any_shapes)
def test_the_partition_does_not_depend_on_the_order_of_the_tensors(shapes: dict[str, list[int]]) -> None:
    assert partition(shapes) == partition(dict(reversed(shapes.items())))


def test_the_slices_of_a_transformer_have_similar_sizes() -> None:
    layer = {"attention": (256, 256), "mlp": (256, 1024), "norm": (256,)}
    shapes = {f"{number}.{name}": shape for number in range(4) for name, shape in layer.items()}
    sizes = [sum(piece.size for piece in pieces) for pieces in partition(shapes)]
    assert len(sizes) == MAX_SLICES
    assert max(sizes) == pytest.approx(min(sizes), rel=0.01)


def test_the_least_recently_exchanged_slices_come_first() -> None:
    order = SliceOrder(5)
    order.record([3, 0])
    order.record([1])
    assert order.stalest(excluded={4}) == [2, 3, 0, 1]
