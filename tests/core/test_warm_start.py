"""Rank allocation from warm starts, tested against the optimal allocation and real exchanges."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from peer.core.compression import ModelDelta, parse_codec, tensor_slice, tensor_slices
from peer.core.state import Tensors
from peer.core.warm_start import (
    MAX_GROWTH,
    Allocation,
    WarmStart,
    WarmStarts,
    initial_bases,
    initial_warm_starts,
    updated_warm_starts,
)
from peer.errors import ProtocolError
from tests.support.tensors import exchange

Shapes = dict[str, tuple[int, ...]]


def known(energy: list[float]) -> WarmStart:
    return WarmStart(energy=torch.tensor(energy))


def budget(shapes: Shapes, spec: str) -> int:
    """Return the bytes for all matrices at the codec's rank plus a quarter of each vector; at least rank 1."""
    cut = tensor_slices(shapes, parse_codec(spec))
    least = [sum(tensor_slice(name, shape, parse_codec(spec), 1).leg_bytes) for name, shape in shapes.items()]
    return max(int(sum(sum(each.leg_bytes) * (1 if len(each.shape) > 1 else 0.25) for each in cut)), *least)


def exchange_model(
    allocation: Allocation, ranks: list[int], warm_starts: WarmStarts, ours: Tensors, theirs: Tensors
) -> ModelDelta:
    parts = allocation.parts(ranks)
    deltas = [exchange(part, allocation.codec, ours[part.name], theirs[part.name], warm_starts)[0] for part in parts]
    return ModelDelta(tuple(deltas))


def test_the_first_exchange_gives_every_matrix_the_same_rank() -> None:
    shapes: Shapes = {"a": (96, 64), "b": (64, 128), "c": (80, 80)}
    assert Allocation(shapes, parse_codec("rank3-int4")).ranks(initial_warm_starts(shapes), {}) == [3, 3, 3]


@pytest.mark.parametrize("spec", ["none", "int4"])
def test_full_codec_sends_all_tensors_uncompressed_and_has_no_ranks(spec: str) -> None:
    shapes: Shapes = {"a": (96, 64), "bias": (64,)}
    allocation = Allocation(shapes, parse_codec(spec))
    ranks = allocation.ranks(initial_warm_starts(shapes), {})
    assert ranks == []
    assert allocation.parts(ranks) == tensor_slices(shapes, parse_codec(spec))


@given(st.data())
def test_budget_is_respected_and_fully_used(data: st.DataObject) -> None:
    side, energies = st.integers(1, 90), st.lists(st.floats(0, 1e3), min_size=1, max_size=9)
    dimensions = data.draw(st.lists(st.lists(side, min_size=1, max_size=2), min_size=1, max_size=6))
    shapes: Shapes = {f"t{number}": tuple(each) for number, each in enumerate(dimensions)}
    spec = data.draw(st.sampled_from(["rank1-int4", "rank4-int4", "rank4", "rank16-int8"]))
    allocation = Allocation(shapes, parse_codec(spec))
    warm_starts = {
        name: known(sorted(data.draw(energies), reverse=True)) if data.draw(st.booleans()) else WarmStart()
        for name in shapes
    }
    ranks = allocation.ranks(warm_starts, {name: data.draw(st.floats(1e-6, 1e3)) for name in shapes})
    spent = sum(sum(part.leg_bytes) for part in allocation.parts(ranks))
    whole = budget(shapes, spec)
    assert spent <= whole
    for rank, (name, warm_start) in zip(ranks, warm_starts.items(), strict=True):
        if rank == 0:  # there was no room for it
            assert spent + sum(tensor_slice(name, shapes[name], parse_codec(spec), 1).leg_bytes) > whole
        seen = (parse_codec(spec).rank or 0) if warm_start.energy is None else len(warm_start.energy)
        assert rank <= seen + max(1, seen // MAX_GROWTH)


def test_directions_of_equal_size_are_chosen_by_their_expected_gain() -> None:
    """The result matches sorting all directions, which is optimal when their sizes are equal."""
    draw = torch.Generator().manual_seed(3)
    shapes: Shapes = {f"w{number}": (96, 64) for number in range(6)}
    energies = {name: sorted((torch.rand(12, generator=draw) ** 4).tolist(), reverse=True) for name in shapes}
    sensitivity = {name: 0.1 + 3 * number for number, name in enumerate(shapes)}
    ranks = Allocation(shapes, parse_codec("rank4-int8")).ranks({n: known(e) for n, e in energies.items()}, sensitivity)
    worths = sorted(((sensitivity[n] * e, n) for n in shapes for e in energies[n]), reverse=True)[: 6 * 4]
    assert sum(ranks) in (24, 23)  # the size of a direction can grow by a few bytes
    chosen = [sum(name == other for _, other in worths[: sum(ranks)]) for name in shapes]
    assert sum(abs(a - b) for a, b in zip(ranks, chosen, strict=True)) <= 1
    assert ranks != [4] * 6


def test_rank_grows_only_slightly_beyond_the_warm_start() -> None:
    shapes: Shapes = {"loud": (96, 64), "quiet": (96, 64)}
    warm_starts = {"loud": known([1e6] * 8), "quiet": known([1e-6] * 2)}
    ranks = Allocation(shapes, parse_codec("rank30-int4")).ranks(warm_starts, {})
    assert ranks == [8 + 8 // MAX_GROWTH, 3]


def test_a_model_of_one_vector_can_be_exchanged() -> None:
    shapes: Shapes = {"v": (96,)}
    allocation = Allocation(shapes, parse_codec("rank4-int4"))
    assert allocation.ranks(initial_warm_starts(shapes), {}) == [1]
    assert [part.name for part in allocation.parts([1])] == ["v"]


def test_invalid_ranks_do_not_exhaust_memory() -> None:
    allocation = Allocation({"w": (96, 64), "v": (96,)}, parse_codec("rank4-int4"))
    for number in range(1000):
        with pytest.raises(ProtocolError):
            allocation.parts([10**6 + number, 10**6 + number])
    assert len(allocation._slices) <= 64 + 1


def test_bytes_are_allocated_to_the_tensors_that_differ() -> None:
    """Two matrices differ in eight directions, and two are equal."""
    draw = torch.Generator().manual_seed(0)
    shapes: Shapes = {f"w{number}": (96, 64) for number in range(4)}
    ours = {name: torch.randn(shape, generator=draw) for name, shape in shapes.items()}
    theirs = {name: tensor.clone() for name, tensor in ours.items()}
    for name in ("w1", "w2"):
        theirs[name] += 0.1 * torch.randn(96, 8, generator=draw) @ torch.randn(8, 64, generator=draw)
    distance = math.sqrt(sum(float((ours[name] - theirs[name]).square().sum()) for name in shapes))
    allocation, found = Allocation(shapes, parse_codec("rank4-int8")), {}
    for choose in ("evenly", "by energy"):
        warm_starts = initial_warm_starts(shapes)
        for _ in range(20):
            ranks = [4] * 4 if choose == "evenly" else allocation.ranks(warm_starts, {})
            delta = exchange_model(allocation, ranks, warm_starts, ours, theirs)
            warm_starts = updated_warm_starts(delta, warm_starts)
        found[choose] = delta.norm() ** 2 / distance**2
    assert found["evenly"] < 0.75
    assert found["by energy"] > 0.98


def captured(basis: torch.Tensor | None, difference: torch.Tensor) -> float:
    """Return the share of a difference's energy in the directions that a basis spans."""
    assert basis is not None
    return float((difference @ basis).square().sum() / difference.square().sum())


def test_first_basis_follows_the_initiators_momentum() -> None:
    """The best four directions are the difference's leading singular vectors."""
    draw = torch.Generator().manual_seed(2)
    moved = torch.randn(96, 64, generator=draw) @ torch.diag(torch.arange(1.0, 65) ** -1)
    difference = moved + 0.1 * torch.randn(96, 64, generator=draw)  # the partner has also moved, in other directions
    part, starts = tensor_slice("w", (96, 64), parse_codec("rank4"), 4), initial_warm_starts("w")
    best = float(torch.linalg.svdvals(difference)[:4].square().sum() / difference.square().sum())
    (blind,) = initial_bases([part], starts, 0)
    (turned,) = initial_bases([part], starts, 0, lambda _, function: function(moved))
    assert captured(blind.basis, difference) < 0.3 * best
    assert captured(turned.basis, difference) > 0.8 * best


@pytest.mark.parametrize("momentum", ["zero", "elsewhere"])
def test_momentum_does_not_hide_a_known_difference(momentum: str) -> None:
    """A returning peer differs from the others in directions that no longer have momentum."""
    draw = torch.Generator().manual_seed(3)
    known = torch.linalg.qr(torch.randn(64, 2, generator=draw))[0]
    moved = torch.zeros(96, 64)
    if momentum == "elsewhere":
        moved = torch.randn(96, 64, generator=draw) @ (torch.eye(64) - known @ known.T)
    part = tensor_slice("w", (96, 64), parse_codec("rank2"), 2)
    starts = {"w": WarmStart(basis=known, energy=torch.ones(2), std=torch.ones(2))}
    (turned,) = initial_bases([part], starts, 0, lambda _, function: function(moved))
    assert captured(turned.basis, torch.randn(96, 2, generator=draw) @ known.T) > 0.99


def test_long_skipped_tensor_is_exchanged_again() -> None:
    """A matrix that is equal on both sides gets rank 0, and a positive rank once it starts to differ."""
    draw = torch.Generator().manual_seed(1)
    shapes: Shapes = {"a": (96, 64), "b": (96, 64)}
    ours = {name: torch.randn(shape, generator=draw) for name, shape in shapes.items()}
    theirs = {"a": ours["a"] + 0.1 * torch.randn(96, 64, generator=draw), "b": ours["b"] + 1e-4}
    allocation, warm_starts = Allocation(shapes, parse_codec("rank2-int4")), initial_warm_starts(shapes)
    history = []
    for number in range(60):
        if number == 20:
            theirs["b"] = ours["b"] + 0.3 * torch.randn(96, 64, generator=draw)
        history.append(allocation.ranks(warm_starts, {}))
        delta = exchange_model(allocation, history[-1], warm_starts, ours, theirs)
        warm_starts = updated_warm_starts(delta, warm_starts)
    assert [ranks[1] for ranks in history[10:20]].count(0) >= 5
    assert all(ranks[1] >= 2 for ranks in history[50:])


@pytest.mark.parametrize(
    ("spec", "ranks", "why"),
    [
        ("rank4-int4", [4, 4], "2 ranks for 3 tensors"),
        ("rank4-int4", [0, 0, 0], "need 0 bytes"),
        ("rank4-int4", [9, 9, 1], "allowed range is 1 to"),
        ("rank4-int4", [2**32 - 1, 0, 0], "allowed range is 1 to"),
        ("none", [1, 1, 1], "not a low-rank codec"),
    ],
)
def test_ranks_that_do_not_fit_the_model_or_the_budget_are_refused(spec: str, ranks: list[int], why: str) -> None:
    shapes: Shapes = {"a": (96, 64), "b": (64, 128), "bias": (96,)}
    with pytest.raises(ProtocolError, match=why):
        Allocation(shapes, parse_codec(spec)).parts(ranks)


def test_neither_side_computes_a_large_embedding_at_full_rank() -> None:
    allocation = Allocation({"embedding": (50304, 768)}, parse_codec("rank-int4"))
    assert allocation.ranks({"embedding": known([1.0] * 768)}, {}, 10**9) == [292]
    assert [part.rank for part in allocation.parts([768], 10**9)] == [292]
