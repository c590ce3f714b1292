"""LoRDO, a low-rank inner optimizer (arXiv 2602.04396) that keeps Adam's moments in a low-rank subspace.

Let W be a p × q weight of a hidden layer, transposed if necessary so that p ≤ q. Given its gradient G and an
orthonormal basis Q (p × r), step t with learning rate lr computes:

    u ← β1 u + (1 − β1) QᵀG        v ← β2 v + (1 − β2) (QᵀG)²        r × q
    ψ = û / (√v̂ + ε)               û = u / (1 − β1ᵗ), v̂ = v / (1 − β2ᵗ), as in Adam
    S = G − Q QᵀG                  residual outside the subspace
    F = S / (rms(S) + ε)           rms over the p − r directions of each column
    W ← (1 − lr decay) W − lr (Q ψ + (1/ω − 1) F)

F is the full-rank term. Without this term (ω = 1), every step would lie in the span of Q, and so would the local update
from which the next basis is computed. Training would then never leave the span of the first basis. F is an Adam update
without momentum, with v̂ taken from the current step only, so that ω = ½ weights both terms equally.

At the end of a round, with local update Δ, one step of block power iteration gives the next basis, and the moments are
expressed in it as in LDAdam (arXiv 2410.16103):

    Q' = qr(Δ Δᵀ Q)        R = Q'ᵀ Q        u ← R u        v ← (1 − β2ᵗ) |(R∘R)(v̂ − û²) + (R û)²|

All other weights (embeddings, output head, normalization gains, biases and stacked experts) are updated with AdamW.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from peer.lm.optim.adamw import MatrixOptimizer
from peer.lm.optim.config import InnerConfig
from peer.replica.bases import initial_basis, next_basis, project
from peer.replica.orthogonalization import as_wide
from peer.replica.state import Tensors

Shape = tuple[int, ...]

RANK_DIVISOR = 12
"""Divisor applied to a matrix's smaller dimension to obtain the default rank (e.g., a width of 768 gives rank 64)."""


class Lordo(MatrixOptimizer):
    """Optimizer that applies LoRDO to the matrices of hidden layers and AdamW to all other weights.

    The state of each matrix is allocated at construction. It consists of the scalar `step`, the moments `exp_avg` (u)
    and `exp_avg_sq` (v) of shape r × q, and `basis` (Q) of shape p × r.
    """

    def __init__(self, weights: Tensors, inner: InnerConfig, seed: int = 0) -> None:
        super().__init__(weights, inner)
        for name, weight in self._matrices.items():
            for slot, shape in low_rank_state(weight.shape, inner.rank).items():
                initial = initial_basis(shape, seed, name) if slot == "basis" else torch.zeros(shape)
                # Keep the step count on the CPU, as PyTorch's optimizers do.
                self.state[weight][slot] = initial if slot == "step" else initial.to(weight)

    def step_matrices(self, matrices: list[Any], lr: float) -> None:
        """Take a low-rank step on each matrix."""
        inner = replace(self._inner, weight_decay=self.param_groups[0]["weight_decay"])
        for weight in matrices:
            self.state[weight]["step"] += 1
            low_rank_step(as_wide(weight), as_wide(weight.grad), self.state[weight], inner, lr)

    @torch.no_grad()
    def end_round(self, local_update: Callable[[Tensor], Tensor]) -> None:
        """Compute the bases of the next round from the local update of each matrix."""
        for weight in self._matrices.values():
            state = self.state[weight]
            rotate(state, next_basis(as_wide(local_update(weight)), state["basis"]), self._inner)


def low_rank_step(weight: Tensor, gradient: Tensor, state: Mapping[str, Tensor], inner: InnerConfig, lr: float) -> None:
    """Apply one LoRDO step in place to a p × q weight with p ≤ q.

    The caller must increment ``state["step"]`` before calling this function.
    """
    basis = state["basis"]
    first = state["exp_avg"]
    second = state["exp_avg_sq"]
    step = int(state["step"])
    low = project(basis, gradient)
    first.lerp_(low, 1 - inner.beta1)
    second.mul_(inner.beta2).addcmul_(low, low, value=1 - inner.beta2)
    root = (second / (1 - inner.beta2**step)).sqrt_().add_(inner.epsilon)
    adaptive = first / (1 - inner.beta1**step) / root  # ψ
    weight.mul_(1 - lr * inner.weight_decay)
    if inner.omega < 1:
        # S is never formed: (G − Q low) ∘ scale = G ∘ scale − Q (low ∘ scale)
        scale = (1 / inner.omega - 1) * _full_rank_scale(gradient, low, inner.epsilon)
        adaptive -= scale * low
        weight.addcmul_(gradient, scale, value=-lr)
    weight.addmm_(basis, adaptive, alpha=-lr)


def _full_rank_scale(gradient: Tensor, low: Tensor, epsilon: float) -> Tensor:
    """Return 1 / (rms(S) + ε) for each of the q columns, or 0 for columns in which S is only rounding error."""
    directions = len(gradient) - len(low)
    whole = torch.linalg.vector_norm(gradient, dim=0) ** 2
    # This equals ‖S‖² because Q is orthonormal.
    left = whole - torch.linalg.vector_norm(low, dim=0) ** 2
    if not directions:
        return torch.zeros_like(left)
    rms = (left.clamp(min=0) / directions).sqrt()
    return torch.where(left > len(gradient) * torch.finfo(gradient.dtype).eps * whole, 1 / (rms + epsilon), 0)


def rotate(state: Mapping[str, Tensor], basis: Tensor, inner: InnerConfig) -> None:
    """Replace the basis and express the moments in the new basis, modifying `state` in place.

    The transformation is always exact for u. It is exact for v if the rows of QᵀG are uncorrelated. After an
    out-of-memory error, `state` is unchanged.
    """
    first = state["exp_avg"]
    second = state["exp_avg_sq"]
    steps = int(state["step"])
    if steps:
        turn = basis.mT @ state["basis"]  # R
        mean = first / (1 - inner.beta1**steps)
        square = second / (1 - inner.beta2**steps)
        turned = (turn * turn) @ (square - mean**2) + (turn @ mean) ** 2
        first.copy_(turn @ first)  # This is the last allocation.
        second.copy_(turned.abs_().mul_(1 - inner.beta2**steps))
    state["basis"].copy_(basis)


# ---------------------------------------------------------------- state


def low_rank_state(shape: Shape, rank: int) -> dict[str, Shape]:
    """Return the shape of each state slot for a matrix of the given shape.

    `rank` is capped at the smaller dimension of the matrix. If it is 0, the default rank is used.
    """
    short, long = sorted(shape)
    rank = max(1, min(rank or short // RANK_DIVISOR, short))
    return {"step": (), "exp_avg": (rank, long), "exp_avg_sq": (rank, long), "basis": (short, rank)}
