"""An optimizer that applies Muon to the matrices of hidden layers and AdamW to all other weights."""

import math
from typing import Any

import torch

from peer.lm.optim.adamw import adamw
from peer.lm.optim.config import InnerConfig
from peer.lm.optim.orthogonalization import STEPS, as_tall, batch_by_shape, is_hidden_matrix, orthogonalize
from peer.lm.precision import matmul_dtype
from peer.replica.state import Tensors

MOMENTUM = 0.95
"""The default of `torch.optim.Muon`."""


class Muon(torch.optim.Optimizer):
    """The algorithm of `torch.optim.Muon`, combined with AdamW for all weights except the hidden matrices.

    This class does not use PyTorch's implementation, which processes one matrix at a time and always computes in
    bfloat16. Most CPUs and older GPUs support bfloat16 only through slow emulation. Updates are scaled to the typical
    magnitude of AdamW updates ("match_rms_adamw"), so both optimizers can use the same learning rate and weight decay.
    """

    def __init__(self, weights: Tensors, inner: InnerConfig, seed: int = 0) -> None:
        super().__init__(list(weights.values()), {"lr": inner.lr})
        matrices = {name: weight for name, weight in weights.items() if is_hidden_matrix(name, weight.shape)}
        self._adamw = adamw({name: weight for name, weight in weights.items() if name not in matrices}, inner)
        hidden = {"params": list(matrices.values()), "lr": inner.lr, "weight_decay": inner.weight_decay}
        # The outer rule recognizes Muon by the names of PyTorch's options (see `normalizes_updates`).
        hidden |= {"momentum": inner.momentum or MOMENTUM, "ns_steps": STEPS}
        self.param_groups = [hidden, *self._adamw.param_groups]

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        """Perform a single optimization step on every weight that has a gradient. Closures are not supported."""
        # Reassign `state` and `param_groups`, because `load_state_dict` replaces both objects.
        self._adamw.state = self.state
        hidden, *self._adamw.param_groups = self.param_groups
        self._adamw.step()
        matrices = [each for each in hidden["params"] if each.grad is not None]
        for batch in batch_by_shape(dict(enumerate(matrices))):
            self._step_batch([matrices[index] for index in batch], hidden["lr"])

    def _step_batch(self, weights: list[Any], lr: float) -> None:
        """Update a batch of matrices that have the same shape up to a transposition."""
        momentum = self.param_groups[0]["momentum"]
        states = [self.state[weight] for weight in weights]
        for weight, state in zip(weights, states, strict=True):
            if not state:
                state["momentum_buffer"] = torch.zeros_like(weight)
        buffers = [state["momentum_buffer"] for state in states]
        gradients = [weight.grad for weight in weights]
        torch._foreach_lerp_(buffers, gradients, 1 - momentum)
        updates = torch.stack([as_tall(each) for each in torch._foreach_lerp(gradients, buffers, momentum)])  # Nesterov
        updates = orthogonalize(updates, matmul_dtype(updates.device))
        scale = 0.2 * math.sqrt(max(weights[0].shape))
        decay = 1 - lr * self.param_groups[0]["weight_decay"]
        # A Python scalar would be wrapped in a new tensor for each matrix.
        torch._foreach_mul_(weights, torch.tensor(decay, dtype=torch.float32, device="cpu"))
        torch._foreach_add_([as_tall(each) for each in weights], updates.unbind(), alpha=-lr * scale)
