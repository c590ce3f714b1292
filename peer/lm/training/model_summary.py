"""Describes what a run trains, quantizes and exchanges, from the model's configuration alone."""

import torch

from peer.averaging.codec import CODECS
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, configs, layers, quantization
from peer.system.units import quantity, size


def describe_model(run: Manifest) -> dict[str, str]:
    """Return the rows of the plan that concern the model, by their titles. No weights are allocated."""
    model = run.build_on_meta()
    base = causal_lm.build_on_meta(run.config) if run.lora else model
    parameters = sum(each.numel() for each in base.parameters())
    trained = sum(each.numel() for each in causal_lm.trained_parameters(model).values())
    experts = layers.count_expert_parameters(base)
    part = " (only its text model)" if configs.is_multimodal(run.config) else ""
    rows = {"model": f"{run.model}{part}, {quantity(parameters)} parameters, {run.inner.optimizer}"}
    if run.lora:
        names = dict.fromkeys(name.rpartition(".")[2] for name in layers.adaptable_layers(base))
        rows["adapters"] = f"{quantity(trained)} parameters of rank {run.lora.rank}, on {', '.join(names)}"
        rows["adapters"] += "; the routed experts stay frozen" if experts else ""
        full_size = size(quantization.frozen_bytes(model, torch.bfloat16, in_4bit=False))
        rows["base"] = f"not quantized, {full_size} in 16 bits"
    if run.is_4bit:
        quantized = quantization.count_quantized(model)
        kept = {"routed experts": experts, "projections within Mamba": layers.fused_layers(base), "embeddings": True}
        rest = " or the ".join(filter(kept.get, kept))
        rows["base"] = (
            f"{size(quantization.frozen_bytes(model, torch.bfloat16, in_4bit=True))}, against {full_size} in 16 bits; "
            f"{quantized / parameters:.0%} of the parameters are quantized to 4 bits, but not the {rest}"
        )
    # The two partners send different legs, and take turns.
    sent_bytes = sum(CODECS[run.exchange.codec].leg_bytes((1, trained))) // 2
    rows["exchange"] = f"about {size(sent_bytes)} each way for all {'adapters' if run.lora else 'weights'}"
    rows["exchange"] += "; a slow connection exchanges a part at a time"
    return rows
