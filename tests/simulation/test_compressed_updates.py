"""The baselines' compressed updates against hand-computed values and message sizes."""

from __future__ import annotations

import torch

from peer.simulation.compressed_updates import BLOCK, all_reduce_4bit, quantize_4bit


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


def test_zero_updates_stay_zero() -> None:
    assert not all_reduce_4bit(torch.zeros(2, 5))[0].any()
