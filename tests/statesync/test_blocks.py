"""The encoding of a state and its file: size, rounding errors, and what remains after a crash."""

import math
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from peer.lm.manifest import Manifest
from peer.replica.state import State, state_of
from peer.statesync.blocks import BlockLayout
from peer.statesync.quantization import GROUP_ELEMENTS, dequantize, quantize, quantized_bytes
from peer.statesync.state_file import BlockSource, StateFile
from tests.support.small_disk import flip_bit


@given(st.integers(1, 700), st.integers(2, 15), st.integers(-30, 30))
def test_the_rounding_error_is_at_most_half_a_step_of_the_group(count: int, bits: int, exponent: int) -> None:
    values = 10.0**exponent * torch.randn(count, generator=torch.Generator().manual_seed(count))
    values[::5] = 0.0
    values[:GROUP_ELEMENTS] *= 1000  # An outlier does not affect the other groups.
    data = quantize(values, bits)
    decoded = dequantize(data, count, bits)
    assert len(data) == quantized_bytes(count, bits) and not decoded[::5].any()
    for exact, rounded in zip(*(torch.split(each, GROUP_ELEMENTS) for each in (values, decoded)), strict=True):
        assert (exact - rounded).abs().max() <= 0.505 * exact.abs().max() / (2 ** (bits - 1) - 1)


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_a_non_finite_value_is_not_hidden(value: float) -> None:
    assert not dequantize(quantize(torch.tensor([1.0, value]), 11), 2, 11).isfinite().all()


def test_gpt_720m_takes_under_two_bytes_per_parameter() -> None:
    state = state_of(Manifest.preset("gpt-720m").build_on_meta())
    parameters = sum(weight.numel() for weight in state.weights.values())
    assert BlockLayout.of(state).size_bytes <= 2 * parameters


def sample_state() -> State:
    generator = torch.Generator().manual_seed(0)
    shapes = {"matrix": (40, 30), "scalar": (), "empty": (0, 3), "norm.running_var": (7,), "kernel": (4, 5, 3, 3)}
    weights = {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}
    weights["kernel"] = weights["kernel"].contiguous(memory_format=torch.channels_last)
    anchor = {name: each + 1e-5 * torch.randn(each.shape, generator=generator) for name, each in weights.items()}
    buffers = {"mask": torch.tensor([0.0, -math.inf]), "count": torch.tensor(12345)}
    return State(weights, anchor, fixed={"base": torch.randn(300, generator=generator).bfloat16()}, buffers=buffers)


def fill(path: Path, layout: BlockLayout, model: str = "model") -> StateFile:
    file = StateFile(path, layout, model)
    for index in reversed(range(len(layout.blocks))):
        payload = layout.encode(layout.read(sample_state(), index))
        assert len(payload) == layout.block_bytes[index]
        file.write(index, layout.decode(index, payload), BlockSource("ann", 2**64 - 1, index))
    return file


LAYOUT = replace(BlockLayout.of(sample_state()), block_elements=250)


@pytest.mark.parametrize("is_exact", [False, True])
def test_only_trained_weights_are_rounded_and_the_momentum_survives(tmp_path: Path, is_exact: bool) -> None:
    sent, received = sample_state(), fill(tmp_path / "state", replace(LAYOUT, is_exact=is_exact)).map()
    for name, tensor in sent.model_tensors.items():
        is_rounded = name in ("matrix", "scalar", "kernel") and not is_exact
        torch.testing.assert_close(received.model_tensors[name], tensor.float(), rtol=0, atol=3e-3 * is_rounded)
    # The local update is much smaller than the rounding error of the weights.
    update, decoded = (each.weights["matrix"] - each.anchor["matrix"] for each in (sent, received))
    assert not decoded.any() if is_exact else (decoded - update).norm() < 0.15 * update.norm()


def test_a_reopened_file_has_exactly_its_intact_blocks(tmp_path: Path) -> None:
    path = tmp_path / "state"
    complete = fill(path, LAYOUT)
    assert StateFile(path, LAYOUT, "model").sources == complete.sources and complete.is_complete
    content = path.read_bytes()
    for at in range(0, len(content), 97):
        path.write_bytes(content)
        flip_bit(path, at)
        assert len(StateFile(path, LAYOUT, "model").sources) == len(LAYOUT.blocks) - 1
    path.write_bytes(content[: len(content) // 2])
    assert not StateFile(path, LAYOUT, "model").is_complete


def test_blocks_of_another_model_or_a_discarded_source_are_missing(tmp_path: Path) -> None:
    path = tmp_path / "state"
    file = fill(path, LAYOUT)
    assert not StateFile(path, LAYOUT, "other").sources
    assert not StateFile(path, replace(LAYOUT, is_exact=True), "model").sources
    file.discard({2})
    assert StateFile(path, LAYOUT, "model").sources.keys() == set(range(len(LAYOUT.blocks))) - {2}
