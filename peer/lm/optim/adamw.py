"""AdamW for language models, and the parameter groups that all inner optimizers share."""

import re
from typing import Any

import torch

from peer.lm.optim.config import InnerConfig
from peer.replica.second_moments import HAS_RARE_ROWS
from peer.replica.state import Tensors

_IN_LAYER = re.compile(r"(?:.*\.)?\d+\..+\.")


def parameter_groups(weights: Tensors, inner: InnerConfig) -> list[dict[str, Any]]:
    """Return three parameter groups with the learning rates and weight decays of a manifest.

    The first group contains the weight matrices of the layers, the second contains the embeddings and output heads, and
    the third contains all parameters with fewer than two dimensions. Weight decay is not applied to the third group.
    """
    vectors = [weight for weight in weights.values() if weight.ndim < 2]
    embeddings = [weight for name, weight in weights.items() if weight.ndim >= 2 and not _IN_LAYER.match(name)]
    matrices = [weight for name, weight in weights.items() if weight.ndim >= 2 and _IN_LAYER.match(name)]
    embedding_lr = inner.lr * (inner.embedding_lr_scale or 1.0)
    return [
        {"params": matrices, "weight_decay": inner.weight_decay},
        {"params": embeddings, "weight_decay": inner.weight_decay, "lr": embedding_lr, HAS_RARE_ROWS: True},
        {"params": vectors, "weight_decay": 0.0, "lr": inner.lr * (inner.vector_lr_scale or 1.0)},
    ]


def adamw(weights: Tensors, inner: InnerConfig, seed: int = 0) -> torch.optim.Optimizer:
    """Return a `torch.optim.AdamW` optimizer for the `parameter_groups`."""
    return torch.optim.AdamW(
        parameter_groups(weights, inner),
        lr=inner.lr,
        betas=(inner.beta1, inner.beta2),
        eps=inner.epsilon,
        # On CPU, the fused implementation makes one pass over memory instead of about a dozen. On other devices,
        # passing None selects the foreach implementation.
        fused=all(weight.device.type == "cpu" for weight in weights.values()) or None,
    )
