"""Delta compression, tested against singular values, projections and exact differences."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from peer.core.compression import (
    INITIAL_RANGE,
    Codec,
    ModelDelta,
    Rounding,
    TensorDelta,
    TensorSlice,
    decode_reference,
    encode_leg1,
    encode_leg2,
    encode_leg3,
    encode_reference,
    parse_codec,
    reconstruct_delta,
    tensor_slices,
)
from peer.core.quantization import Format, encode
from peer.core.warm_start import WarmStarts, initial_bases, initial_warm_starts, updated_warm_starts
from peer.errors import ConfigError, ProtocolError
from tests.support.tensors import COUNT, exchange, normal, reader

SPECS = ["none", "int8", "int4", "rank4", "rank4-int8", "rank4-int4"]


def exchange_repeatedly(
    part: TensorSlice, codec: Codec, x_a: Tensor, x_b: Tensor, exchanges: int = 6
) -> tuple[TensorDelta, WarmStarts]:
    """Exchange the same difference repeatedly, and return the last delta and the resulting warm starts."""
    warm_starts = initial_warm_starts("w")
    for _ in range(exchanges):
        delta, _ = exchange(part, codec, x_a, x_b, warm_starts)
        warm_starts = updated_warm_starts(ModelDelta((delta,)), warm_starts)
    return delta, warm_starts


def dense(delta: TensorDelta) -> Tensor:
    x = torch.zeros(delta.part.shape)
    delta.add_(x, 1.0)
    return x


def pair(shape: tuple[int, ...], apart: float, seed: int = 0) -> tuple[Tensor, Tensor]:
    """Two models whose difference has relative norm `apart` and a decaying spectrum."""
    g = torch.Generator().manual_seed(seed)
    x = torch.randn(shape, generator=g)
    d = torch.randn(shape, generator=g)
    if d.ndim == 2:
        u, s, v = torch.linalg.svd(d, full_matrices=False)
        d = u @ torch.diag(s * torch.exp(-torch.arange(len(s)) / 3)) @ v
    return x, x + d * (apart * x.norm() / d.norm())


def test_an_unknown_codec_is_refused_with_the_valid_forms() -> None:
    for spec in ("ranks", "rank0-int8", "int5", "rank4-int16", "bf16", "RANK4", "rank99999", ""):
        with pytest.raises(ConfigError, match="rankR"):
            parse_codec(spec)


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("shape", [(48, 32), (32, 48), (40,), (1,), (128, 3, 5), (0, 4)])
def test_both_sides_hold_the_same_delta(spec: str, shape: tuple[int, ...]) -> None:
    codec = parse_codec(spec)
    (part,) = tensor_slices({"w": shape}, codec)
    x_a, x_b = pair(shape, 0.1)
    warm_starts = initial_warm_starts("w")
    for _ in range(3):
        ours, theirs = exchange(part, codec, x_a, x_b, warm_starts)
        assert torch.equal(dense(ours), dense(theirs))
        warm_starts = updated_warm_starts(ModelDelta((ours,)), warm_starts)
    assert ModelDelta((ours,)).norm() == pytest.approx(float(dense(ours).norm()), rel=1e-5)
    if len(x_a) > 40:
        assert dense(ours).norm() > 0.1 * (x_a - x_b).norm()


@pytest.mark.parametrize("spec", SPECS)
def test_both_sides_agree_across_dtypes_and_thread_counts(spec: str) -> None:
    codec = parse_codec(spec)
    (part,) = tensor_slices({"w": (96, 64)}, codec)
    x_a, x_b = pair((96, 64), 0.1)
    threads = torch.get_num_threads()
    try:
        (start,) = initial_bases([part], initial_warm_starts("w"), 0)
        leg1 = encode_leg1(part, codec, reader(x_a), start)
        torch.set_num_threads(2)
        leg2, partial = encode_leg2(part, codec, reader(x_b.bfloat16()), bytearray(leg1))
        torch.set_num_threads(1)
        leg3, delta = encode_leg3(part, codec, reader(x_a), bytearray(leg2))
        torch.set_num_threads(2)
        theirs = dense(reconstruct_delta(part, codec, partial, bytearray(leg3)))
    finally:
        torch.set_num_threads(threads)
    ours = dense(delta)
    assert (ours - theirs).norm() <= 1e-6 * ours.norm()
    half = x_b.bfloat16().clone()
    delta.add_(half, 0.5)
    assert torch.allclose(half.float(), x_b.bfloat16().float() + 0.5 * ours, rtol=2**-7, atol=1e-3)


@pytest.mark.parametrize(("spec", "tolerance"), [("rank32", 2e-6), ("none", 2e-6), ("int8", 0.01), ("int4", 0.17)])
@pytest.mark.parametrize("shape", [(48, 32), (32, 48), (32, 32)])
def test_at_full_rank_the_delta_is_the_whole_difference(spec: str, tolerance: float, shape: tuple[int, ...]) -> None:
    codec = parse_codec(spec)
    rows, columns, rank = max(shape), min(shape), codec.rank or 0
    full = (4 * (rows + columns) * rank, 4 * (rows + columns) * rank + 2 * rank, 4 * columns * rank)
    part = (
        TensorSlice("w", shape, rows, columns, shape[1] > shape[0], rank, full)
        if rank
        else tensor_slices({"w": shape}, codec)[0]
    )
    x_a, x_b = pair(shape, 0.5)
    delta, _ = exchange_repeatedly(part, codec, x_a, x_b)
    assert (dense(delta) - (x_a - x_b)).norm() <= tolerance * (x_a - x_b).norm()
    delta.add_(x_a, -0.5)
    delta.add_(x_b, +0.5)
    assert (x_a - x_b).norm() <= tolerance * pair(shape, 0.5)[0].norm()


@pytest.mark.parametrize(("spec", "most"), [("rank200-int8", 0.06), ("rank200-int4", 0.42)])
def test_rank_above_that_of_the_difference_is_harmless(spec: str, most: float) -> None:
    """The extra columns of P are noise and lose orthogonality when rounded, but the delta is still a projection."""
    codec, shape, g = parse_codec(spec), (4096, 256), torch.Generator().manual_seed(0)
    (part,) = tensor_slices({"w": shape}, codec)
    x_a = torch.randn(shape, generator=g)
    d = torch.randn(shape[0], 3, generator=g) @ torch.randn(3, shape[1], generator=g)
    x_b = x_a + d * (0.01 * x_a.norm() / d.norm())
    warm_starts = initial_warm_starts("w")
    for number in range(6):
        delta, _ = exchange(part, codec, x_a, x_b, warm_starts)
        warm_starts = updated_warm_starts(ModelDelta((delta,)), warm_starts)
        left = float((dense(delta) - (x_a - x_b)).norm() / (x_a - x_b).norm())
        assert left < (1.0 if number == 0 else most)


@pytest.mark.parametrize(("spec", "rounding"), [("rank8", 0.0), ("rank8-int8", 0.03), ("rank8-int4", 0.35)])
@pytest.mark.parametrize("apart", [1e-3, 0.3])
def test_warm_start_converges_to_the_best_low_rank_approximation(spec: str, rounding: float, apart: float) -> None:
    """Power iteration on a fixed difference converges to the best rank-8 approximation (Eckart–Young).

    Quantization limits the accuracy regardless of the models' distance: 4 bits leave an error of 25 % in P and 11 % in
    Z, and P̂ in 4 bits is off by 11 %, so P̂P̂ᵀ is off by √2 times that.
    """
    codec = parse_codec(spec)
    (part,) = tensor_slices({"w": (96, 64)}, codec)
    x_a, x_b = pair((96, 64), apart)
    delta, _ = exchange_repeatedly(part, codec, x_a, x_b, 8)
    values = torch.linalg.svdvals(x_a - x_b)
    best = float(values[8:].norm() / values.norm())
    reached = float((x_a - x_b - dense(delta)).norm() / values.norm())
    assert reached <= best * 1.05 + rounding


@pytest.mark.parametrize(("spec", "left_over"), [("none", 1e-3), ("int8", 0.012), ("int4", 0.13), ("rank4-int4", 0.13)])
@pytest.mark.parametrize("apart", [1e-4, 1e-2, 1.0])
def test_quantization_error_is_relative_to_the_model_difference(spec: str, left_over: float, apart: float) -> None:
    """For uncompressed tensors and vectors, the error scales with the difference, not with the weights."""
    codec = parse_codec(spec)
    (part,) = tensor_slices({"w": (4096,)}, codec)
    x_a, x_b = pair((4096,), apart)
    before = (x_a - x_b).norm()
    delta, _ = exchange_repeatedly(part, codec, x_a, x_b, 24)
    delta.add_(x_a, -0.5)
    delta.add_(x_b, +0.5)
    assert (x_a - x_b).norm() <= left_over * before


@pytest.mark.parametrize(("spec", "left_over"), [("int4", 0.13), ("int8", 0.02), ("rank4-int4", 0.75)])
@pytest.mark.parametrize(("expected", "found"), [(1e-4, 0.1), (0.1, 1e-4)])
def test_grid_scale_recovers_from_a_wrong_estimate(spec: str, left_over: float, expected: float, found: float) -> None:
    codec = parse_codec(spec)
    shape = (96, 64) if codec.rank else (4096,)
    (part,) = tensor_slices({"w": shape}, codec)
    _, warm_starts = exchange_repeatedly(part, codec, *pair(shape, expected), 12)
    x_a, x_b = pair(shape, found)
    for _ in range(24):
        delta, _ = exchange(part, codec, x_a, x_b, warm_starts)
        assert dense(delta).norm() < 2 * max(expected, found) * x_a.norm()
        warm_starts = updated_warm_starts(ModelDelta((delta,)), warm_starts)
    assert (dense(delta) - (x_a - x_b)).norm() < left_over * (x_a - x_b).norm()


def test_tensor_that_is_zero_on_the_initiator_is_recovered() -> None:
    codec = parse_codec("int4")
    (part,) = tensor_slices({"w": (64,)}, codec)
    zero, other = torch.zeros(64), pair((64,), 0.1)[0] * 1e-3
    _, warm_starts = exchange_repeatedly(part, codec, other, zero)
    delta, _ = exchange(part, codec, zero, other, warm_starts)
    assert (dense(delta) + other).norm() < 0.2 * other.norm()


def test_identical_models_exchange_nothing_and_keep_the_basis() -> None:
    codec = parse_codec("rank4-int4")
    (part,) = tensor_slices({"w": (48, 32)}, codec)
    x, y = pair((48, 32), 0.1)
    _, warm_starts = exchange_repeatedly(part, codec, x, y)
    delta, _ = exchange(part, codec, x, x.clone(), warm_starts)
    assert dense(delta).norm() == 0
    assert updated_warm_starts(ModelDelta((delta,)), warm_starts)["w"].basis is warm_starts["w"].basis


def test_tensor_is_sent_in_full_when_that_takes_fewer_bytes() -> None:
    codec = parse_codec("rank16-int8")
    parts = tensor_slices({"big": (768, 768), "small": (32, 16), "bias": (768,)}, codec)
    assert {part.name: part.rank for part in parts} == {"big": 16, "small": 0, "bias": 0}


# ---------------------------------------------------------------- references


@pytest.mark.parametrize("bad", [0.0, -1.0, float("nan"), float("inf")])
def test_invalid_grid_steps_are_refused(bad: float) -> None:
    sent = bytearray(torch.tensor([1.0, bad]).bfloat16().view(torch.uint8).numpy().tobytes())
    with pytest.raises(ProtocolError):
        decode_reference(memoryview(sent + bytes(10)), torch.ones(2, 5), Rounding(8, 0.1))


def test_without_a_warm_start_the_grid_covers_the_difference_of_any_two_models() -> None:
    own = torch.stack([normal(COUNT), 5 * normal(COUNT), torch.zeros(COUNT)])
    theirs = torch.stack([normal(COUNT, seed=2), 5 * normal(COUNT, seed=3), torch.zeros(COUNT)])
    for std in (None, torch.zeros(3)):
        found = decode_reference(memoryview(encode_reference(theirs, std, Rounding(8, 0.1))), own, Rounding(8, 0.1))
        assert float((found - (theirs - own)).norm() / (theirs - own).norm()) < INITIAL_RANGE / 2**7 / 2


def test_a_warm_start_makes_the_grid_as_fine_as_the_difference() -> None:
    own, d = normal(1, COUNT), 1e-4 * normal(1, COUNT, seed=3)
    reference = encode_reference(own + d, torch.tensor([1e-4]), Rounding(8, 0.125))
    assert float((decode_reference(memoryview(reference), own, Rounding(8, 0.125)) - d).norm() / d.norm()) < 0.06


def test_without_rounding_the_difference_is_exact() -> None:
    own, theirs = normal(2, 5), normal(2, 5, seed=1)
    reference = encode_reference(theirs, None, None)
    assert reference == encode(theirs, Format.FP32)
    assert torch.equal(decode_reference(memoryview(reference), own, None), theirs - own)
