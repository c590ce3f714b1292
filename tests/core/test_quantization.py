"""Blockwise and modulo quantization, tested against their definitions and documented error bounds."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from peer.core.quantization import (
    Format,
    decode,
    decode_difference,
    encode,
    encode_remainders,
    encoded_bytes,
    packed_bytes,
    shrinkage_factor,
)
from peer.errors import ProtocolError
from tests.support.tensors import COUNT, normal


def estimate(theirs: Tensor, own: Tensor, step: float, bits: int) -> Tensor:
    steps = torch.full((len(own),), step)
    return decode_difference(encode_remainders(theirs, steps, bits), own, steps, bits)


# ---------------------------------------------------------------- blockwise quantization


@pytest.mark.parametrize("format", list(Format))
@given(count=st.integers(1, 300), scale=st.floats(1e-6, 1e6), seed=st.integers(0, 9))
def test_block_quantization_error_is_at_most_half_a_step(format: Format, count: int, scale: float, seed: int) -> None:
    x = torch.randn(count, generator=torch.Generator().manual_seed(seed)) * scale
    raw = encode(x, format)
    assert len(raw) == encoded_bytes(format, count)
    y = decode(bytearray(raw), format, (count,))
    if format is Format.FP32:
        assert torch.equal(x, y)
        return
    if format is Format.BF16:
        assert torch.equal(x.bfloat16().float(), y)
        return
    levels = {Format.INT8: 127, Format.INT4: 7}[format]
    for block in range(0, count, 64):
        piece = x[block : block + 64]
        bound = piece.abs().max() / levels * (1 + 2**-6) / 2 * 1.0001
        assert (piece - y[block : block + 64]).abs().max() <= bound


@pytest.mark.parametrize(("format", "error"), [(Format.INT8, 0.0066), (Format.INT4, 0.12)])
def test_rounding_error_matches_the_docstring(format: Format, error: float) -> None:
    x = torch.randn(64 * 2000, generator=torch.Generator().manual_seed(1))
    rms = float((decode(bytearray(encode(x, format)), format, tuple(x.shape)) - x).norm() / x.norm())
    assert error / 1.3 < rms < error


@pytest.mark.parametrize("format", list(Format))
@pytest.mark.parametrize("bad", [float("nan"), float("inf"), float("-inf")])
def test_non_finite_values_are_never_encoded(format: Format, bad: float) -> None:
    with pytest.raises(ProtocolError, match="non-finite"):
        encode(torch.tensor([1.0, bad]), format)


@pytest.mark.parametrize("format", list(Format))
def test_non_finite_values_are_never_decoded(format: Format) -> None:
    raw = bytearray(encode(torch.ones(8), format))
    raw[0:4] = b"\xff\xff\xff\xff"
    if format is Format.FP32 or format is Format.BF16:
        raw[0:4] = b"\xff\xff\xff\x7f"
    with pytest.raises(ProtocolError, match="non-finite"):
        decode(raw, format, (8,))
    with pytest.raises(ProtocolError, match="malformed"):
        decode(raw[:-1], format, (8,))


@pytest.mark.parametrize("format", [Format.INT8, Format.INT4])
@pytest.mark.parametrize("sign", [0x00, 0x80])
def test_overflowing_scale_is_never_decoded(format: Format, sign: int) -> None:
    raw = bytearray(encode(torch.ones(64), format))
    raw[0:2] = bytes((0x7F, 0x7F | sign))  # 3.4e38
    with pytest.raises(ProtocolError, match="the received values contain NaN or infinity"):
        decode(raw, format, (64,))


# ---------------------------------------------------------------- modulo quantization


@pytest.mark.parametrize("bits", [4, 8, 16])
@given(apart=st.integers(-300, 300), place=st.integers(-(10**5), 10**5), count=st.integers(1, 40))
def test_a_difference_of_whole_steps_is_exact_modulo_the_range(bits: int, apart: int, place: int, count: int) -> None:
    """For values on the grid, c is the difference in steps, wrapped into its range."""
    own = torch.full((2, count), float(place))
    half = 2 ** (bits - 1)
    c = (apart + half) % (2 * half) - half
    expected = c * float(shrinkage_factor(torch.full((1, 1), c)))
    torch.testing.assert_close(estimate(own + apart, own, 1.0, bits), torch.full((2, count), expected))


def test_difference_far_below_the_step_is_unbiased() -> None:
    """The mean is taken over positions between two grid points, before shrinkage."""
    own = 1000 * normal(1, COUNT)
    for apart in (0.1, 0.5, 0.9):
        found = estimate(own + apart, own, 1.0, 8)
        c = torch.round(found / found.max())
        error = math.sqrt(apart * (1 - apart) / COUNT)
        assert float(c.double().mean()) == pytest.approx(apart, abs=5 * error)


@pytest.mark.parametrize(
    ("bits", "step", "left"), [(4, 0.5, 0.055), (4, 0.9, 0.14), (8, 0.125, 0.003), (16, 2**-6, 5e-5)]
)
def test_the_mean_squared_error_of_normally_distributed_differences(bits: int, step: float, left: float) -> None:
    own, d = 30 * normal(1, COUNT), normal(1, COUNT, seed=3)
    error = (d - estimate(own + d, own, step, bits)).square().mean()
    assert left / 1.5 < float(error) < left


@pytest.mark.parametrize("step", [0.3, 1.0, 5.0, 50.0, 1e4])
def test_a_grid_that_is_too_wide_is_no_worse_than_no_estimate(step: float) -> None:
    own, d = 1e5 * normal(1, COUNT), normal(1, COUNT, seed=3)
    assert float((d - estimate(own + d, own, step, 8)).square().mean()) < 1.01


@pytest.mark.parametrize("bits", [4, 8, 16])
def test_a_difference_that_wraps_around_is_at_most_half_the_range(bits: int) -> None:
    own, d = normal(1, COUNT), 1e5 * normal(1, COUNT, seed=3)
    assert float(estimate(own + d, own, 0.01, bits).abs().max()) <= 0.01 * 2 ** (bits - 1)


def test_every_group_has_its_own_step_even_when_rounded_in_chunks() -> None:
    own, d = 100 * normal(3, 600_000), normal(3, 600_000, seed=3)
    steps = torch.tensor([0.1, 0.01, 0.001])
    found = decode_difference(encode_remainders(own + d * steps[:, None], steps, 8), own, steps, 8)
    error = (found - d * steps[:, None]).abs().amax(1)
    assert bool((error < 1.6 * steps).all())


@pytest.mark.parametrize("bits", [4, 8, 16])
@pytest.mark.parametrize("count", [0, 1, 7, 8, 9])
def test_remainders_are_bit_packed(bits: int, count: int) -> None:
    own, steps = normal(1, count), torch.ones(1)
    sent = encode_remainders(own, steps, bits)
    assert len(sent) == packed_bytes(bits, count) == math.ceil(bits * count / 8)
    assert decode_difference(sent, own, steps, bits).shape == (1, count)
    with pytest.raises(ProtocolError, match="malformed"):
        decode_difference(sent + b"xx", own, steps, bits)


@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
def test_remainders_of_non_finite_values_are_never_encoded(bad: float) -> None:
    with pytest.raises(ProtocolError, match="non-finite"):
        encode_remainders(torch.tensor([[1.0, bad]]), torch.ones(1), 4)
