"""The baselines' compressed updates against hand-computed values and message sizes."""

from __future__ import annotations

import math

import pytest
import torch

from peer.simulation.compressed_updates import BLOCK, CHUNK, all_reduce_4bit, quantize_4bit, sparsify_2bit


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
    mean, size_bytes = all_reduce_4bit(updates)
    assert len(set(mean[:BLOCK].tolist())) <= 16
    assert (mean - updates.mean(0)).norm() < 0.17 * updates.mean(0).norm()
    assert size_bytes == (10 * BLOCK + 1) / 2 + 11 * 2


def test_the_largest_values_are_sent_as_a_sign_and_one_of_two_magnitudes() -> None:
    decoded, size_bytes = sparsify_2bit(torch.tensor([[0.5, -8.0, 1.0, 3.0, 0.0, 6.0, -2.0, 0.25]]), 0.5)
    assert decoded.tolist() == [[0.0, -7.0, 0.0, 2.5, 0.0, 7.0, -2.5, 0.0]]
    assert 8 * size_bytes == 4 * 2 + 2 * 16 + 7  # there are 70 ways to choose 4 of 8 indices


def test_each_chunk_sends_its_own_largest_values_at_about_the_entropy_of_their_indices() -> None:
    values = noise(2, 2 * CHUNK) * torch.tensor([1.0, 100.0]).repeat_interleave(CHUNK)
    decoded, size_bytes = sparsify_2bit(values, 1 / 32)
    assert decoded.view(4, CHUNK).count_nonzero(1).tolist() == [128] * 4
    entropy = -(math.log2(1 / 32) + 31 * math.log2(31 / 32)) / 32
    assert 8 * size_bytes == pytest.approx(2 * (CHUNK * entropy + 2 * 128 + 32), rel=0.01)


def test_zero_updates_stay_zero() -> None:
    assert not all_reduce_4bit(torch.zeros(2, 5))[0].any()
    assert not sparsify_2bit(torch.zeros(2, CHUNK + 1), 0.1)[0].any()
