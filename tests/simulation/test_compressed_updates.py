"""The baselines' compressed updates against hand-computed values and message sizes."""

import pytest
import torch

from peer.simulation.compressed_updates import (
    BLOCK,
    ErrorFeedback,
    all_reduce_4bit,
    quantize_2bit,
    quantize_4bit,
    quantized_bytes,
)


def noise(*shape: int) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


def test_each_block_is_rounded_to_the_nearest_of_16_levels() -> None:
    values = noise(2, 3 * BLOCK + 5) * torch.logspace(-6, 3, 3 * BLOCK + 5)
    for row, quantized in zip(values, quantize_4bit(values), strict=True):
        for block, found in zip(torch.split(row, BLOCK), torch.split(quantized, BLOCK), strict=True):
            assert len(set(found.tolist())) <= 16
            assert (found - block).abs().max() <= 1.07 * block.abs().max() / 15  # the scale has 8 significant bits


def test_the_4_bit_all_reduce_is_close_to_the_mean_and_counts_its_scales() -> None:
    updates = noise(8, 10 * BLOCK + 1)
    mean = all_reduce_4bit(updates)
    assert len(set(mean[:BLOCK].tolist())) <= 16
    assert (mean - updates.mean(0)).norm() < 0.17 * updates.mean(0).norm()
    assert quantized_bytes(len(mean), 4) == (10 * BLOCK + 1) / 2 + 11 * 2


def test_zero_updates_stay_zero() -> None:
    assert not all_reduce_4bit(torch.zeros(2, 5)).any()
    assert not ErrorFeedback().all_reduce([0, 1], torch.zeros(2, 5)).any()


def test_two_bits_leave_the_error_of_the_best_quantizer_for_a_normal() -> None:
    values = noise(200 * BLOCK)
    quantized = quantize_2bit(values)
    assert len(set(quantized[:BLOCK].tolist())) == 4
    assert float((quantized - values).square().mean()) == pytest.approx(0.1175, abs=0.005)  # Max, 1960


@pytest.mark.parametrize("has_server", [False, True])
def test_with_error_feedback_the_errors_of_many_rounds_do_not_add_up(has_server: bool) -> None:
    rounds = noise(100, 4, 8 * BLOCK)
    feedback = ErrorFeedback()
    total = torch.stack([feedback.all_reduce(range(4), updates, has_server) for updates in rounds]).sum(0)
    assert (total - rounds.mean(1).sum(0)).norm() < 0.6 * rounds[0].mean(0).norm()
