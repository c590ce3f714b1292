"""The work in a batch is counted correctly, or the batch is refused."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, ones

from peer.errors import ConfigError
from peer.integrations.work import count_work


def ids(*shape: int) -> Tensor:
    return ones(shape, dtype=torch.long)


PADDED = {"input_ids": ids(2, 4), "attention_mask": torch.tensor([[1, 1, 1, 1], [1, 1, 0, 0]])}
TARGETS = {"decoder_input_ids": ids(2, 3), "labels": torch.tensor([[5, 6, 7], [5, -100, -100]])}
IMAGES = [ones(3, 8, 8 + index) for index in range(5)]
BOXES = [{"boxes": ones(3, 4), "labels": ids(3)}] * 5

BATCHES: dict[str, tuple[Any, int | None, int | None]] = {  # the batch, its samples and its tokens, or None if refused
    "padded text": (PADDED | {"labels": ids(2, 4)}, 2, 6),
    "packed text": ({"input_ids": ids(1, 5), "position_ids": torch.tensor([[0, 1, 0, 1, 2]])}, 2, 5),
    "numbered mask": ({"input_ids": ids(1, 5), "attention_mask": torch.tensor([[1, 1, 2, 2, 0]])}, 1, 4),
    "shared positions": ({"input_ids": ids(3, 4), "position_ids": torch.arange(4)[None]}, 3, 12),
    "4-D mask": ({"input_ids": ids(2, 4), "attention_mask": ones(2, 1, 4, 4).tril()}, 2, 8),
    "encoder and decoder": (PADDED | TARGETS, 2, 10),
    "masked decoder": (PADDED | TARGETS | {"decoder_attention_mask": torch.tensor([[1, 1, 1], [1, 1, 0]])}, 2, 11),
    "text with image patches": ({"pixel_values": ones(99, 12)} | PADDED, 2, 6),
    "pair of token matrices": ([ids(5, 7), ids(5, 7)], 5, 35),
    "raw text": ((("a", "b", "c"), ids(3)), 3, None),
    "images": ([ones(5, 3, 8, 8), ids(5)], 5, None),
    "images as bytes": ([ones(5, 64, dtype=torch.uint8), ids(5)], 5, None),
    "pairs of images": ([ones(5, 3, 8, 8), ones(5, 3, 8, 8)], 5, None),
    "two views": ([[ones(5, 3, 8, 8), ones(5, 3, 8, 8)], ids(5)], 5, None),
    "list of images": (IMAGES, 5, None),
    "detection": ((IMAGES, BOXES), 5, None),
    "audio with a mask": ({"input_values": ones(2, 400), "attention_mask": ids(2, 400)}, 2, None),
    "transcribed audio": ({"labels": ids(2, 7), "input_features": ones(2, 80, 30)}, 2, None),
    "list of waveforms": (([ones(400), ones(300)], ids(2)), 2, None),
    "batch of graphs": (SimpleNamespace(num_graphs=4, x=ones(50, 3)), 4, None),
    "graphs as tensors": ({"x": ones(50, 3), "edge_index": ids(2, 90), "y": ids(4)}, None, None),
    "graphs as a tuple": ((ones(50, 3), ids(2, 90), ids(4)), None, None),
    "unknown object": (object(), None, None),
}


@pytest.mark.parametrize("name", BATCHES)
def test_a_batch_is_counted_or_refused(name: str) -> None:
    batch, samples, tokens = BATCHES[name]
    assert count_work(batch, "steps") is None
    for unit, expected in (("samples", samples), ("tokens", tokens)):
        if expected is None:
            with pytest.raises(ConfigError, match="work_fn"):
                count_work(batch, unit)
        else:
            assert count_work(batch, unit) == expected
