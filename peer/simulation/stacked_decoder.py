"""The presets' architecture (Qwen3, arXiv:2505.09388) for a stack of tiny models with different weights.

transformers stores activations as (tokens, features). A tiny model has so few features that a CPU cannot vectorize
normalization, rotation or softmax along them. Here the activations are (peers, features, tokens) instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional


def is_supported(model: Any) -> bool:
    """Return whether `stacked_losses` computes the same function as a model, all of whose parameters are trained."""
    config = model.config
    return (
        type(model).__name__ == "Qwen3ForCausalLM"
        and config.hidden_act == "silu"
        and config.rope_parameters["rope_type"] == "default"
        and not (config.attention_bias or config.attention_dropout or config.sliding_window)
        and getattr(config, "is_causal", True)
        and all(each.requires_grad for each in model.parameters())
    )


def stacked_losses(model: Any, weights: Mapping[str, Tensor], windows: Tensor) -> Tensor:
    """Return each peer's mean next-token cross-entropy.

    Args:
        model: The architecture. Its own weights are not used.
        weights: The parameters by name, each with a leading peer dimension.
        windows: Token ids of shape (peers, batch, length + 1).
    """
    config = model.config
    peers, batch, length = windows[..., 1:].shape
    angles = torch.outer(model.model.rotary_emb.inv_freq, torch.arange(length, device=windows.device).repeat(batch))
    cos = torch.cat([angles.cos(), angles.cos()])  # (head_dim, tokens)
    sin = torch.cat([-angles.sin(), angles.sin()])
    mask = cos.new_full((length, length), -torch.inf).tril(-1)  # (keys, queries)

    def normalize(x: Tensor) -> Tensor:
        return x * ((x * x).sum(-2, keepdim=True) / x.shape[-2] + config.rms_norm_eps).rsqrt()

    def project(x: Tensor, name: str, norm: str) -> Tensor:
        """Apply a linear layer, into whose matrix the scale of the preceding normalization is folded."""
        return torch.bmm(weights[name] * weights[norm][:, None], x)

    def rotate(x: Tensor, norm: str) -> Tensor:
        """Normalize each head, and apply the rotary embedding."""
        x = normalize(x.view(peers, -1, config.head_dim, batch * length)) * weights[norm][:, None, :, None]
        return torch.addcmul(x * cos, x.view(peers, -1, 2, x.shape[2] // 2 * x.shape[3]).flip(2).view_as(x), sin)

    def split_heads(x: Tensor) -> Tensor:
        """Return shape (peers × heads × batch, head_dim, length). Grouped keys and values are repeated."""
        x = x.view(peers, -1, 1, config.head_dim, batch, length).transpose(3, 4)
        return x.expand(-1, -1, config.num_attention_heads // x.shape[1], -1, -1, -1).flatten(0, 3)

    embedding = weights["model.embed_tokens.weight"]
    inputs = windows[..., :-1].reshape(peers, -1, 1)
    hidden = embedding.gather(1, inputs.expand(-1, -1, config.hidden_size)).mT.contiguous()
    for number in range(config.num_hidden_layers):
        layer = f"model.layers.{number}"
        x = normalize(hidden)
        norm = f"{layer}.input_layernorm.weight"
        query, key, value = (project(x, f"{layer}.self_attn.{each}_proj.weight", norm) for each in "qkv")
        query = split_heads(rotate(query, f"{layer}.self_attn.q_norm.weight"))
        key = split_heads(rotate(key, f"{layer}.self_attn.k_norm.weight"))
        attention = torch.baddbmm(mask, key.mT, query, alpha=config.head_dim**-0.5).softmax(1)
        x = torch.bmm(split_heads(value), attention).view(peers, -1, batch, config.head_dim, length)
        x = x.transpose(2, 3).reshape(peers, -1, batch * length)
        hidden = torch.baddbmm(hidden, weights[f"{layer}.self_attn.o_proj.weight"], x)
        x = normalize(hidden)
        norm = f"{layer}.post_attention_layernorm.weight"
        gate, up = (project(x, f"{layer}.mlp.{each}_proj.weight", norm) for each in ("gate", "up"))
        hidden = torch.baddbmm(hidden, weights[f"{layer}.mlp.down_proj.weight"], functional.silu(gate) * up)
    head = "model.embed_tokens.weight" if config.tie_word_embeddings else "lm_head.weight"
    logits = project(normalize(hidden), head, "model.norm.weight")
    return functional.cross_entropy(logits, windows[..., 1:].flatten(1), reduction="none").mean(1)
