"""`peer.lm.models.loss` matches the loss and gradients of the model's forward pass, with less memory and no mask."""

from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from peer.lm.models import causal_lm
from peer.lm.models.configs import resolve_config
from peer.lm.models.loss import PLAIN_DECODERS, NextTokenLoss, fuse_rms_norms
from peer.lm.models.packing import IGNORE_INDEX
from peer.lm.training.placement import pass_bytes
from peer.replica.state import shapes_of
from tests.lm.models.traced_memory import PeakMemory, trace_pass

TOKENS = torch.randint(64, (3, 13), generator=torch.Generator().manual_seed(0))
SMALL = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "num_attention_heads": 2, "head_dim": 8}
SMALL |= {"vocab_size": 64, "pad_token_id": 0}
CASES: list[tuple[str, dict[str, Any]]] = [
    *((kind, {"tie_word_embeddings": tied}) for kind in PLAIN_DECODERS for tied in (False, True)),
    ("mistral", {"sliding_window": 11}),
    ("mistral", {"sliding_window": 12}),
    ("qwen3", {"use_sliding_window": True, "sliding_window": 4, "max_window_layers": 0}),
    ("granite", {"logits_scaling": 4.0}),
    ("gemma3_text", {"final_logit_softcapping": 1.0, "sliding_window": 4}),
    ("gemma2", {"final_logit_softcapping": 1.0, "attn_logit_softcapping": None}),
]


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.lm.models.loss.CHUNK_LOGITS", 16 * 64)  # two chunks and a quarter


def build(kind: str, **changes: Any) -> nn.Module:
    config = {"model_type": kind, "num_key_value_heads": 1, "initializer_range": 0.2, **SMALL, **changes}
    model = causal_lm.build_model(config, 0)
    for weight in model.parameters():
        if weight.ndim == 1:  # ones and zeros would hide mistakes
            weight.data += torch.linspace(-0.3, 0.3, len(weight))
    return model


def assert_matches(model: nn.Module, loss: NextTokenLoss, dtype: Any = None, tolerance: float = 1e-5) -> None:
    def gradient(value: Tensor) -> Tensor:
        return torch.cat([each.flatten() for each in torch.autograd.grad(8 * value, list(model.parameters()))])

    expected = causal_lm.loss(model, TOKENS[:, :-1], TOKENS[:, 1:])
    if not loss.compiled:
        fuse_rms_norms(model)
    with torch.autocast("cpu", dtype, enabled=dtype is not None):
        found = loss(TOKENS[:, :-1], TOKENS[:, 1:])
        with torch.no_grad():
            evaluated = NextTokenLoss(model)(TOKENS[:, :-1], TOKENS[:, 1:])
    assert [found.item(), evaluated.item()] == pytest.approx([expected.item()] * 2, rel=tolerance)
    oracle = gradient(expected)
    assert torch.dist(gradient(found), oracle) < tolerance * torch.linalg.vector_norm(oracle)


@pytest.mark.parametrize(("kind", "changes"), CASES)
def test_loss_and_gradients_match_the_model(small_chunks: None, kind: str, changes: dict[str, Any]) -> None:
    model = build(kind, **changes)
    assert_matches(model, NextTokenLoss(model))


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.bfloat16, 3e-2), (torch.float16, 4e-3)])
def test_mixed_precision_is_accurate_to_its_dtype(small_chunks: None, dtype: torch.dtype, tolerance: float) -> None:
    model = build("qwen3")
    assert_matches(model, NextTokenLoss(model), dtype, tolerance)


MAMBA = {"mamba_n_heads": 4, "mamba_d_head": 8, "mamba_d_state": 4, "mamba_chunk_size": 8, "num_hidden_layers": 2}


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("gemma3_text", {"sliding_window": 4}),
        ("mixtral", {"num_local_experts": 4}),
        # This config has a weight for the load-balancing loss, but no experts.
        ("granitemoehybrid", MAMBA | {"layer_types": ["mamba", "attention"], "num_local_experts": 0}),
    ],
)
def test_packed_sequences_of_any_lengths_are_independent_and_little_padding_is_added(
    kind: str, changes: dict[str, Any]
) -> None:
    model, lengths, sizes = build(kind, **changes), [2, 20, 1, 3, 2, 8], list[int]()
    inputs, targets = TOKENS[:, :-1].flatten(), TOKENS[:, 1:].flatten().clone()
    targets[22] = IGNORE_INDEX  # The third sequence has no labels.
    pairs = [
        (x[None], y[None]) for x, y in zip(torch.split(inputs, lengths), torch.split(targets, lengths), strict=True)
    ]
    expected = sum(causal_lm.loss(model, x, y) * y.numel() for x, y in pairs if y.numel() > 1) / 35
    embeddings = model.get_submodule("model.embed_tokens")
    embeddings.register_forward_pre_hook(lambda _, arguments: sizes.append(arguments[0].numel()))
    batch = inputs[None], targets[None], torch.cat([torch.arange(each) for each in lengths])[None]
    with torch.no_grad():
        torch.testing.assert_close(NextTokenLoss(model)(*batch), expected)
    assert len(sizes) < 5 and sum(sizes) <= 1.5 * len(inputs)
    assert (NextTokenLoss(model)(*batch) > expected + 1e-4) == (kind == "mixtral")  # the load-balancing loss


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@pytest.mark.parametrize("kind", ["gpt2", "qwen3"])
def test_compiled_attention_is_causal(small_chunks: None, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    def backend(graph: Any, inputs: Any) -> Any:
        calls.extend(node.kwargs for node in graph.graph.nodes if "scaled_dot_product" in str(node.target))
        return graph

    model, calls = build(kind), list[Any]()
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend, fullgraph=True))
    loss = NextTokenLoss(model, compiled=True)
    for _ in range(2):  # compiled only once
        assert_matches(model, loss)
    assert [(call["attn_mask"], call["is_causal"]) for call in calls] == [(None, True)]


@pytest.mark.slow
@pytest.mark.parametrize("preset", ["gpt2-124m", "gpt-125m"])
def test_a_pass_takes_less_memory_than_the_unchunked_logits_alone(preset: str) -> None:
    trace_pass(resolve_config(preset), 8, 1024, torch.bfloat16, memory := PeakMemory())
    assert 2e9 < memory.peak_bytes < 4.5e9


@pytest.mark.slow
def test_the_memory_estimate_covers_recurrent_layers() -> None:
    config = {"model_type": "qwen3_5_text", "hidden_size": 1024, "intermediate_size": 3584, "num_hidden_layers": 4}
    config |= {"num_attention_heads": 8, "num_key_value_heads": 2, "linear_num_value_heads": 16, "vocab_size": 1024}
    trace_pass(config, 1, 1024, torch.bfloat16, memory := PeakMemory())
    shapes = shapes_of(causal_lm.trained_parameters(causal_lm.build_on_meta(config)))
    assert 1 < pass_bytes(config, shapes, 1024, torch.bfloat16, checkpointing=False) / memory.peak_bytes < 1.3
