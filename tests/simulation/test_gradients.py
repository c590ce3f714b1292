"""`BatchedGradients` against an ordinary backward pass through each peer's own model."""

from typing import Any

import pytest
import torch

from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.simulation.gradients import BatchedGradients
from tests.simulation.tiny_world import tiny_run

SIZES = {"num_hidden_layers": 1, "hidden_size": 16, "intermediate_size": 24, "head_dim": 8, "vocab_size": 64}
HEADS = {"num_attention_heads": 2, "num_key_value_heads": 2}
QWEN = Manifest.preset("gpt-10m").config | SIZES | HEADS | {"bos_token_id": 0, "eos_token_id": 0}
UNTIED = QWEN | {"num_hidden_layers": 2, "head_dim": 6, "tie_word_embeddings": False}
GROUPED = QWEN | {"num_attention_heads": 4}
DYNAMIC_ROPE = QWEN | {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}}


@pytest.mark.parametrize(
    ("config", "peers", "is_traced"),
    [
        pytest.param(QWEN, 1, False, id="one peer of a preset"),
        pytest.param(QWEN, 3, False, id="three peers of a preset"),
        pytest.param(UNTIED, 2, False, id="a preset with its own head"),
        pytest.param(GROUPED, 1, True, id="one peer", marks=pytest.mark.slow),
        pytest.param(GROUPED, 3, True, id="three peers", marks=pytest.mark.slow),
        pytest.param(tiny_run().config, 2, True, id="tied weights", marks=pytest.mark.slow),
        pytest.param(DYNAMIC_ROPE, 1, False, id="data-dependent control flow", marks=pytest.mark.slow),
    ],
)
def test_stacked_eager_and_traced_passes_equal_ordinary_backward_passes(
    config: dict[str, Any], peers: int, is_traced: bool
) -> None:
    batched = BatchedGradients(causal_lm.build_model(config, 99), eager_calls=1)
    for call in range(3):  # eager, while tracing, and with other weights and tokens than those of the trace
        models = [causal_lm.build_model(config, call * peers + peer) for peer in range(peers)]
        for seed, scale in enumerate(each for model in models for each in model.parameters() if each.ndim == 1):
            scale.detach().uniform_(0.5, 1.5, generator=torch.Generator().manual_seed(seed))
        windows = torch.randint(64, (peers, 2, 9), generator=torch.Generator().manual_seed(call))
        losses = batched([causal_lm.trained_parameters(model) for model in models], windows)
        for model, batch, loss in zip(models, windows, losses, strict=True):
            expected = causal_lm.loss(model, batch[:, :-1], batch[:, 1:])
            gradients = torch.autograd.grad(expected, list(model.parameters()))
            assert loss == pytest.approx(expected.item())
            torch.testing.assert_close([weight.grad for weight in model.parameters()], list(gradients))
            # Fused optimizers require this layout.
            assert all(weight.grad is not None and weight.grad.is_contiguous() for weight in model.parameters())
    assert bool(batched.traces) == is_traced
