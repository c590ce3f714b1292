"""AdamW for language models, and a base class for optimizers with a separate update rule for hidden matrices."""

from __future__ import annotations

import re
from typing import Any

import torch

from peer.lm.optim.config import InnerConfig
from peer.replica.orthogonalization import is_hidden_matrix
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
    return [
        {"params": matrices, "weight_decay": inner.weight_decay},
        {"params": embeddings, "weight_decay": inner.weight_decay, "lr": inner.lr * (inner.embedding_lr_scale or 1.0)},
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


class MatrixOptimizer(torch.optim.Optimizer):
    """Base class for optimizers that use a custom update rule for hidden matrices and AdamW for all other weights.

    Subclasses implement `step_matrices`. The hidden matrices form the first parameter group.

    Args:
        weights: The parameters to optimize, keyed by name.
        inner: Hyperparameters of the optimizer.
        seed: Random seed, for optimizers with a random initial state.
    """

    def __init__(self, weights: Tensors, inner: InnerConfig, seed: int = 0) -> None:
        super().__init__(list(weights.values()), {"lr": inner.lr})
        self._inner = inner
        self._matrices = {name: weight for name, weight in weights.items() if is_hidden_matrix(name, weight.shape)}
        self._adamw = adamw({name: weight for name, weight in weights.items() if name not in self._matrices}, inner)
        hidden = {"params": list(self._matrices.values()), "lr": inner.lr, "weight_decay": inner.weight_decay}
        self.param_groups = [hidden, *self._adamw.param_groups]

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        """Perform a single optimization step on every weight that has a gradient. Closures are not supported."""
        # Reassign `state` and `param_groups`, because `load_state_dict` replaces both objects.
        self._adamw.state = self.state
        self._adamw.param_groups = self.param_groups[1:]
        self._adamw.step()
        self.step_matrices(
            [each for each in self._matrices.values() if each.grad is not None], self.param_groups[0]["lr"]
        )

    def step_matrices(self, matrices: list[Any], lr: float) -> None:
        """Update the hidden matrices in place using their gradients."""
        raise NotImplementedError
