"""Finds the layers of a model that can be adapted or quantized, by their structure rather than by the model's type."""

from typing import Any

from torch import nn


def adaptable_layers(model: Any) -> list[str]:
    """Return the names of the linear layers that get LoRA adapters, in a model that has none yet.

    These are all linear layers except for the following:

    * The output head.
    * The `fused_layers`, whose adapters would never be called.
    * A router, which may be a subclass that returns several tensors.
    * The routed experts of a mixture of experts. Their adapters would multiply the size of an exchange by the number
      of experts, although each of them sees only a small share of the tokens.
    """
    from transformers.pytorch_utils import Conv1D

    head, fused = model.get_output_embeddings(), set(fused_layers(model))
    linear = [name for name, each in model.named_modules() if isinstance(each, nn.Linear | Conv1D) and each is not head]
    return [name for name in linear if not (name in fused or name.endswith(".router") or _is_routed_expert(name))]


def fused_layers(model: nn.Module) -> list[str]:
    """Return the names of the linear layers whose weights Mamba's kernels read directly, without calling the layer.

    The result is the same whether or not the kernels are installed, because all peers must train the same model.
    """
    return [
        f"{name}.{key}"
        for name, module in model.named_modules()
        if all(hasattr(module, part) for part in ("conv1d", "A_log", "D"))
        for key, child in module.named_children()
        if isinstance(child, nn.Linear) and key != "in_proj"
    ]


def count_expert_parameters(model: nn.Module) -> int:
    """Count the parameters of the routed experts of a mixture of experts. The result is 0 for a dense model."""
    return sum(each.numel() for name, each in model.named_parameters() if _is_routed_expert(name))


def _is_routed_expert(name: str) -> bool:
    return "experts" in name.split(".")
