"""Slices partition the model, and are exchanged in turn."""

import math
import random
from itertools import chain

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.codec import CODECS
from peer.averaging.slices import MAX_PIECE, MAX_SLICES, SliceOrder, partition
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from tests.support.tensors import Pair, dense, normal

any_shapes = st.dictionaries(st.sampled_from("abcde"), st.lists(st.integers(0, 48), max_size=3), min_size=1)


def assert_partition(shapes: dict[str, list[int]]) -> None:
    counts = {name: torch.zeros(shape, dtype=torch.uint8) for name, shape in shapes.items()}
    for pieces in partition(shapes):
        assert pieces
        for piece in pieces:
            assert 0 < piece.size == piece.view(counts[piece.name]).numel() <= MAX_PIECE
            piece.view(counts[piece.name]).add_(1)
    assert all((each == 1).all() for each in counts.values())


@given(any_shapes)
def test_every_element_is_in_exactly_one_slice(shapes: dict[str, list[int]]) -> None:
    assert_partition(shapes)


@pytest.mark.parametrize("shape", [[96, 64], [300, 32], [5000], [24, 17, 3, 3]])
def test_a_piece_views_its_rows_and_columns(shape: list[int]) -> None:
    tensor = normal(2, *shape, seed=0)[1]  # It does not begin at the start of its storage.
    matrix = tensor.reshape(shape[0] if shape[1:] else 1, -1)
    for piece in chain(*partition({"w": shape})):
        assert torch.equal(piece.view(tensor), matrix[list(piece.rows)][:, list(piece.columns)])


@pytest.mark.parametrize("shape", [[41_950, 201], [2_201, 2_003], [3, 2**21 + 5], [2**21 + 5, 3], [2**22 + 99]])
def test_a_large_tensor_is_split_into_pieces_of_bounded_size(shape: list[int]) -> None:
    assert math.prod(shape) > MAX_SLICES * MAX_PIECE
    assert_partition({"w": shape})


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize(
    "shape", [(256, 256), (128, 512), (512, 128), (4099, 64), (203, 317), (317, 203), (16, 4096), (128, 32, 3, 3)]
)
def test_the_delta_of_a_slice_has_low_rank(shape: tuple[int, ...], codec: str) -> None:
    a, b = {"w": normal(*shape, seed=1)}, {"w": normal(*shape, seed=2)}
    for index in (0, MAX_SLICES - 1):
        delta = dense(Pair(a, b, codec, [index]).run().deltas[0], a)["w"].flatten(1)
        assert 0 < torch.linalg.matrix_rank(delta) <= min(delta.shape) / 4


def test_the_slices_of_the_default_model_touch_each_cache_line_once() -> None:
    model = causal_lm.build_on_meta(Manifest.preset("gpt-125m").config)
    shapes = {name: weight.shape for name, weight in model.named_parameters()}
    for piece in chain.from_iterable(partition(shapes)):
        assert piece.columns.step == 1 and piece.columns.start % 16 == len(piece.columns) % 16 == 0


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
    order = SliceOrder(5, random.Random(0))
    order.record("ann", [3, 0])
    order.record("ben", [1])
    assert order.for_partner("cat", excluded={4}) == [2, 3, 0, 1]


@pytest.mark.parametrize("partners", [1, 2, 3, 4, 8])
@pytest.mark.parametrize("size", [1, 2, 8])
def test_partners_that_take_turns_each_get_every_slice_in_every_sweep(partners: int, size: int) -> None:
    order = SliceOrder(MAX_SLICES, random.Random(0))
    for _ in range(3):
        received: dict[str, list[int]] = {str(number): [] for number in range(partners)}
        for partner in MAX_SLICES // size * list(received):
            slices = order.for_partner(partner, jitter=3.0)[:size]
            order.record(partner, slices)
            received[partner] += slices
        assert all(sorted(each) == list(range(MAX_SLICES)) for each in received.values())
