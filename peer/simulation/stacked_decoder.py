"""Forward and backward pass of the presets' architecture (Qwen3, arXiv:2505.09388) for a stack of tiny models.

transformers stores activations as (tokens, features). A tiny model has so few features that a CPU cannot vectorize
normalization, rotation or softmax along them, so here the activations are (peers, features, tokens). The derivatives
are written out, which takes far fewer operators than autograd does.

Each layer returns its output and a `Backward` function, which stores the gradients of the layer's parameters.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

Backward = Callable[[Tensor], Tensor]
"""Maps the gradient of a layer's output to the gradient of its input."""

EMBEDDING = "model.embed_tokens.weight"


def is_supported(model: Any) -> bool:
    """Return whether `StackedDecoder` computes the same function as a model, all of which is trained on the CPU."""
    config = model.config
    return (
        type(model).__name__ == "Qwen3ForCausalLM"
        and config.hidden_act == "silu"
        and config.rope_parameters["rope_type"] == "default"
        and config.num_key_value_heads == config.num_attention_heads
        and not (config.attention_bias or config.attention_dropout or config.sliding_window)
        and config.pad_token_id is None  # Its embedding would get no gradient.
        and getattr(config, "is_causal", True)
        and all(each.requires_grad and each.is_cpu for each in model.parameters())
    )


class StackedDecoder:
    """One pass of several peers, each of which has its own weights and batch.

    Args:
        model: The architecture. Its own weights are not used.
        weights: The parameters by name, each with a leading peer dimension.
        windows: Token ids of shape (peers, batch, length + 1).
    """

    def __init__(self, model: Any, weights: Mapping[str, Tensor], windows: Tensor) -> None:
        self._config = model.config
        self._weights = weights
        self._windows = windows
        self._gradients: dict[str, Tensor] = {}
        length = windows.shape[2] - 1
        angles = torch.outer(model.model.rotary_emb.inv_freq, torch.arange(length))
        self._cos = angles.cos().repeat(2, 1)  # (head_dim, length)
        self._sin = torch.cat([-angles, angles]).sin()
        self._mask = torch.full((length, length), -torch.inf).tril(-1)  # (keys, queries)

    @torch.no_grad()
    def differentiate(self) -> tuple[Tensor, dict[str, Tensor]]:
        """Return each peer's mean next-token cross-entropy, and its gradients in the layout of the weights."""
        config = self._config
        inputs = self._windows[..., :-1].flatten(1)[..., None].expand(-1, -1, config.hidden_size)
        targets = self._windows[..., 1:].flatten(1)[:, None]  # (peers, 1, tokens)
        hidden = self._weights[EMBEDDING].gather(1, inputs).mT.contiguous()
        tape: list[Backward] = []
        for number in range(config.num_hidden_layers):
            for block in (self._attend, self._feed_forward):
                update, backward = block(hidden, f"model.layers.{number}")
                hidden += update
                tape.append(backward)
        head = EMBEDDING if config.tie_word_embeddings else "lm_head.weight"
        logits, head_backward = self._project(hidden, "model.norm.weight", [head])
        log_probabilities = logits.log_softmax(1)
        losses = -log_probabilities.gather(1, targets).mean((1, 2))
        gradient = log_probabilities.exp_().scatter_add_(1, targets, torch.full(targets.shape, -1.0))
        gradient = head_backward(gradient.div_(targets.shape[2]))
        while tape:
            gradient += tape.pop()(gradient)
        if not config.tie_word_embeddings:
            self._gradients[EMBEDDING] = torch.zeros_like(self._weights[EMBEDDING])
        self._gradients[EMBEDDING].scatter_add_(1, inputs, gradient.mT)
        return losses, self._gradients

    def _attend(self, hidden: Tensor, layer: str) -> tuple[Tensor, Backward]:
        peers, batch, _ = self._windows.shape
        width, length = self._cos.shape
        names = [f"{layer}.self_attn.{each}_proj.weight" for each in "qkv"]
        norms = [f"{layer}.self_attn.{each}_norm.weight" for each in "qk"]
        projected, project_backward = self._project(hidden, f"{layer}.input_layernorm.weight", names)
        # (query, key or value; peers; heads; batch; head_dim; length)
        heads = projected.view(peers, 3, -1, width, batch, length).permute(1, 0, 2, 4, 3, 5).contiguous()
        normalized, normalize_backward = self._normalize(heads[:2])
        scales = torch.stack([self._weights[name] for name in norms]).view(2, peers, 1, 1, width, 1)
        query, key = self._rotate(normalized * scales, 1).view(2, -1, width, length).unbind()
        value = heads[2].view(-1, width, length)
        attention = torch.baddbmm(self._mask, key.mT, query, alpha=width**-0.5).softmax(1)
        mixed = torch.bmm(value, attention).view(peers, -1, batch, width, length)
        output, output_backward = self._linear(
            mixed.transpose(2, 3).reshape(peers, -1, batch * length), f"{layer}.self_attn.o_proj.weight"
        )

        def backward(gradient: Tensor) -> Tensor:
            of_mixed = output_backward(gradient).view(peers, -1, width, batch, length).transpose(2, 3).flatten(0, 2)
            of_attention = torch.bmm(value.mT, of_mixed)
            of_scores = torch.ops.aten._softmax_backward_data(of_attention, attention, 1, attention.dtype)
            of_heads = torch.empty_like(heads)
            of_query, of_key, of_value = of_heads.view(3, -1, width, length).unbind()
            of_query.baddbmm_(key, of_scores, beta=0, alpha=width**-0.5)
            of_key.baddbmm_(query, of_scores.mT, beta=0, alpha=width**-0.5)
            of_value.baddbmm_(of_mixed, attention.mT, beta=0)
            of_scaled = self._rotate(of_heads[:2], -1)
            self._gradients.update(zip(norms, (of_scaled * normalized).sum((2, 3)).sum(-1).unbind(), strict=True))
            normalize_backward(torch.mul(of_scaled, scales, out=of_heads[:2]))
            return project_backward(of_heads.permute(1, 0, 2, 4, 3, 5).reshape(projected.shape))

        return output, backward

    def _feed_forward(self, hidden: Tensor, layer: str) -> tuple[Tensor, Backward]:
        names = [f"{layer}.mlp.{each}_proj.weight" for each in ("gate", "up")]
        projected, project_backward = self._project(hidden, f"{layer}.post_attention_layernorm.weight", names)
        gate, up = projected.chunk(2, 1)
        activation = functional.silu(gate)
        output, output_backward = self._linear(activation * up, f"{layer}.mlp.down_proj.weight")

        def backward(gradient: Tensor) -> Tensor:
            of_product = output_backward(gradient)
            # The gradients of `gate` and `up` replace their values in `projected`.
            torch.ops.aten.silu_backward(up.mul_(of_product), gate, grad_input=gate)
            torch.mul(of_product, activation, out=up)
            return project_backward(projected)

        return output, backward

    def _linear(self, x: Tensor, name: str) -> tuple[Tensor, Backward]:
        weight = self._weights[name]

        def backward(gradient: Tensor) -> Tensor:
            self._gradients[name] = torch.bmm(gradient, x.mT)
            return torch.bmm(weight.mT, gradient)

        return torch.bmm(weight, x), backward

    def _project(self, x: Tensor, norm: str, names: Sequence[str]) -> tuple[Tensor, Backward]:
        """Apply RMSNorm, and then several matrices of equal shape as one. The norm's scale is folded into them."""
        normalized, normalize_backward = self._normalize(x)
        weight = torch.cat([self._weights[name] for name in names], 1)
        scale = self._weights[norm][:, None]
        folded = weight * scale

        def backward(gradient: Tensor) -> Tensor:
            of_folded = torch.bmm(gradient, normalized.mT)
            self._gradients[norm] = weight.mul_(of_folded).sum(1)
            self._gradients.update(zip(names, of_folded.mul_(scale).chunk(len(names), 1), strict=True))
            return normalize_backward(torch.bmm(folded.mT, gradient))

        return torch.bmm(folded, normalized), backward

    def _normalize(self, x: Tensor) -> tuple[Tensor, Backward]:
        """Divide by the root mean square of the second to last dimension. The backward function works in place."""
        size = x.shape[-2]
        squares = x * x
        factor = squares.sum(-2, keepdim=True).div_(size).add_(self._config.rms_norm_eps).rsqrt_()
        normalized = torch.mul(x, factor, out=squares)

        def backward(gradient: Tensor) -> Tensor:
            along = (gradient * normalized).sum(-2, keepdim=True)
            return gradient.addcmul_(normalized, along, value=-1 / size).mul_(factor)

        return normalized, backward

    def _rotate(self, heads: Tensor, sign: int) -> Tensor:
        """Apply the rotary embedding. With a sign of −1, apply its inverse, which is also its transpose."""
        swapped = heads.view(-1, 2, self._cos.numel() // 2).flip(1).view(heads.shape)
        return (heads * self._cos).addcmul_(swapped, self._sin, value=sign)
