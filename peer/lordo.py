"""LoRDO, an optimizer (arXiv 2602.04396) that keeps Adam's moments in a low-rank subspace.

Let W be a p × q weight, transposed if necessary so that p ≤ q. Given its gradient G and an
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

Without a swarm, there is no anchor from which to compute Δ, and a copy of the weights would be several times as large
as the state. The gradient then takes the place of Δ, as in GaLore (arXiv 2403.03507).
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.optim.adamw import adamw
from torch.optim.optimizer import ParamsT

from peer.errors import ConfigError
from peer.replica.bases import as_wide_matrix, basis_shapes, initial_basis, next_basis, project
from peer.replica.model_checks import is_dtensor
from peer.run.definition import RANK_DIVISOR

Shape = tuple[int, ...]
Group = Mapping[str, Any]


class LoRDO(torch.optim.Optimizer):
    """A replacement for AdamW that keeps the moments of each matrix in a low-rank basis (after arXiv:2602.04396).

    With the default rank, the state of a square matrix is 8 times smaller than AdamW's. The kernel of a convolution is
    treated as a matrix with one row for each output channel. Vectors, and matrices for which `low_rank` does not hold,
    are updated with AdamW. The optimizer works with or without `peer.Optimizer`, and with DDP but not with FSDP2.

    Create it after moving the model to its device. All options but `update_interval` can be set for each parameter
    group. `rank`, `low_rank` and `seed` determine the initial state, so changing them later has no effect, even after a
    restart from a checkpoint.

    Args:
        params: Parameters, named parameters or parameter groups. Names help to recognize embeddings.
        lr: Learning rate, on the same scale as AdamW's.
        betas: Decay rates of the first and the second moment.
        eps: Term that is added to the denominators.
        weight_decay: Decoupled weight decay, as in AdamW.
        rank: Rank of the bases, which is capped at each matrix's smaller side. If 0, a twelfth of that side is used.
        omega: Weight of the low-rank term. The rest of the gradient is normalized and added with the factor
            1 / omega − 1, so 1 drops it. In a swarm, training then never leaves the first basis.
        low_rank: Whether matrices have low-rank moments. By default, those have them that an exchange can project. This
            excludes matrices with a side below 16, those with one side more than 16 times the other, and those that are
            named like an embedding, an output head or a LoRA adapter.
        seed: Seed of the first bases. The global random state is not used, so all ranks of a job get the same bases.
        update_interval: Number of steps between updates of a basis from the current gradient. If None, only `end_round`
            updates the bases. `peer.Optimizer` sets this attribute to None, because it calls that method.

    Raises:
        PeerError: If an option is out of range, a parameter is sharded, or a low-rank matrix has half precision.

    Example:
        ```python
        opt = peer.Optimizer(swarm, model, peer.LoRDO(model.named_parameters(), lr=1e-3))
        ```
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        *,
        rank: int = 0,
        omega: float = 0.5,
        low_rank: bool | None = None,
        seed: int = 0,
        update_interval: int | None = 20,
    ) -> None:
        if update_interval is not None and update_interval < 1:
            raise ConfigError(f"LoRDO's update_interval must be at least 1 or None, but got {update_interval}")
        self.update_interval = update_interval
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        super().__init__(params, {**defaults, "rank": rank, "omega": omega, "low_rank": low_rank, "seed": seed})

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"update_interval": self.update_interval}

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group, and allocate the state of its trainable low-rank matrices."""
        super().add_param_group(param_group)
        group = self.param_groups.pop()  # PyTorch has completed it, and it is kept only if it is valid.
        _check_group(group)
        self.state |= {
            weight: _initial_state(name, weight, group)
            for name, weight in _named_weights(group)
            if not (_is_frozen(weight) or is_lazy(weight)) and _is_low_rank(name, weight, group)
        }
        self.param_groups.append(group)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update every parameter that has a gradient, and return the result of `closure`, which is called first."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            matrices: list[Tensor] = []
            others: list[Tensor] = []
            for name, weight in _named_weights(group):
                if weight.grad is None:
                    continue
                if weight.grad.is_sparse:
                    raise ConfigError("LoRDO does not support sparse gradients; create embeddings with sparse=False")
                if not self.state.get(weight):
                    self.state[weight] = _initial_state(name, weight, group)
                (matrices if "basis" in self.state[weight] else others).append(weight)
            if others:
                self._step_adamw(others, group)
            for weight in matrices:
                with _without_autocast(weight):
                    self._step_matrix(weight, group)
        return loss

    @torch.no_grad()
    def end_round(self, local_update: Callable[[Tensor], Tensor]) -> None:
        """Turn each basis toward the directions in which its matrix has moved. `peer.Optimizer` calls this method.

        Args:
            local_update: Function that maps a parameter to its recent change.
        """
        for group in self.param_groups:
            for weight in group["params"]:
                state = self.state.get(weight, {})
                if "basis" in state and not _is_frozen(weight):
                    with _without_autocast(weight):
                        rotate(state, next_basis(as_wide_matrix(local_update(weight)), state["basis"]), group["betas"])

    def _step_matrix(self, weight: Any, group: Group) -> None:
        state = self.state[weight]
        gradient = as_wide_matrix(weight.grad)
        if self.update_interval and int(state["step"]) % self.update_interval == 0:
            rotate(state, next_basis(gradient, state["basis"]), group["betas"])
        state["step"] += 1
        contiguous = weight.contiguous()  # A kernel in the channels_last format cannot be viewed as a matrix.
        low_rank_step(as_wide_matrix(contiguous), gradient, state, group)
        if contiguous is not weight:
            weight.copy_(contiguous)

    def _step_adamw(self, weights: list[Any], group: Group) -> None:
        gradients = [each.grad for each in weights]
        states = [self.state[each] for each in weights]
        has_complex = any(each.is_complex() for each in weights)
        # The fused kernel makes one pass over memory. On other devices, None selects the foreach implementation.
        moments = [each[slot] for each in states for slot in ("exp_avg", "exp_avg_sq")]
        can_fuse = all(each.device.type == "cpu" and each.is_contiguous() for each in (*weights, *gradients, *moments))
        adamw(
            weights,
            gradients,
            exp_avgs=[each["exp_avg"] for each in states],
            exp_avg_sqs=[each["exp_avg_sq"] for each in states],
            max_exp_avg_sqs=[],
            state_steps=[each["step"] for each in states],
            fused=(can_fuse and not has_complex) or None,
            has_complex=has_complex,
            amsgrad=False,
            beta1=group["betas"][0],
            beta2=group["betas"][1],
            lr=float(group["lr"]),
            weight_decay=group["weight_decay"],
            eps=group["eps"],
            maximize=False,
        )


def _named_weights(group: Group) -> Iterator[tuple[str, Tensor]]:
    """Pair each parameter of a group with its name, or with its position if it has none."""
    weights = group["params"]
    return zip(group.get("param_names") or map(str, range(len(weights))), weights, strict=True)


def low_rank_step(weight: Tensor, gradient: Tensor, state: Mapping[str, Tensor], group: Group) -> None:
    """Apply one LoRDO step in place to a p × q weight with p ≤ q.

    The caller must increment ``state["step"]`` before calling this function.
    """
    lr = float(group["lr"])
    beta1, beta2 = group["betas"]
    basis = state["basis"]
    first = state["exp_avg"]
    second = state["exp_avg_sq"]
    step = int(state["step"])
    low = project(basis, gradient)
    first.lerp_(low, 1 - beta1)
    second.mul_(beta2).addcmul_(low, low, value=1 - beta2)
    root = (second / (1 - beta2**step)).sqrt_().add_(group["eps"])
    adaptive = first / (1 - beta1**step) / root  # ψ
    weight.mul_(1 - lr * group["weight_decay"])
    if group["omega"] < 1:
        # S is never formed: (G − Q low) ∘ scale = G ∘ scale − Q (low ∘ scale)
        scale = (1 / group["omega"] - 1) * _full_rank_scale(gradient, low, group["eps"])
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


def rotate(state: Mapping[str, Tensor], basis: Tensor, betas: tuple[float, float]) -> None:
    """Replace the basis and express the moments in the new basis, modifying `state` in place.

    The transformation is always exact for u. It is exact for v if the rows of QᵀG are uncorrelated. After an
    out-of-memory error, `state` is unchanged.
    """
    beta1, beta2 = betas
    first = state["exp_avg"]
    second = state["exp_avg_sq"]
    steps = int(state["step"])
    if steps:
        turn = basis.mT @ state["basis"]  # R
        mean = first / (1 - beta1**steps)
        square = second / (1 - beta2**steps)
        turned = (turn * turn) @ (square - mean**2) + (turn @ mean) ** 2
        first.copy_(turn @ first)  # This is the last allocation.
        second.copy_(turned.abs_().mul_(1 - beta2**steps))
    state["basis"].copy_(basis)


# ---------------------------------------------------------------- state


def low_rank_state(shape: Shape, rank: int) -> dict[str, Shape]:
    """Return the shape of each state slot for a matrix of the given shape.

    `rank` is capped at the smaller dimension of the matrix. If it is 0, the default rank is used.
    """
    short, long = sorted((shape[0], math.prod(shape[1:])))
    rank = max(1, min(rank or short // RANK_DIVISOR, short))
    return {"step": (), "exp_avg": (rank, long), "exp_avg_sq": (rank, long), "basis": (short, rank)}


def _check_group(group: Group) -> None:
    requirements = {
        "lr": (group["lr"] >= 0, "at least 0"),
        "betas": (len(group["betas"]) == 2 and all(0 <= each < 1 for each in group["betas"]), "two numbers in [0, 1)"),
        "eps": (group["eps"] > 0, "positive"),
        "weight_decay": (group["weight_decay"] >= 0, "at least 0"),
        "rank": (isinstance(group["rank"], int) and group["rank"] >= 0, "a positive integer, or 0 for the default"),
        "omega": (0 < group["omega"] <= 1, "in (0, 1]"),
    }
    for key, (is_met, expected) in requirements.items():
        if not is_met:
            raise ConfigError(f"LoRDO's {key} must be {expected}, but got {group[key]}")
    if any(map(is_dtensor, group["params"])):
        raise ConfigError(
            "LoRDO needs whole matrices, but the parameters are DTensors; use DistributedDataParallel instead of "
            "fully_shard, or use AdamW"
        )


def _is_frozen(weight: Tensor) -> bool:
    """Return whether a weight is a frozen parameter. A plain tensor may have gradients that are assigned by hand."""
    return isinstance(weight, torch.nn.Parameter) and not weight.requires_grad


def _is_low_rank(name: str, weight: Tensor, group: Group) -> bool:
    if weight.ndim < 2 or not weight.numel() or weight.is_complex():
        return False
    return bool(basis_shapes({name: weight.shape}, 1) if group["low_rank"] is None else group["low_rank"])


def _initial_state(name: str, weight: Tensor, group: Group) -> dict[str, Tensor]:
    step = torch.zeros((), dtype=torch.float32, device="cpu")  # as in PyTorch's optimizers
    if not _is_low_rank(name, weight, group):
        return {"step": step, "exp_avg": torch.zeros_like(weight), "exp_avg_sq": torch.zeros_like(weight)}
    if weight.dtype not in (torch.float32, torch.float64):  # The full-rank term would be lost in rounding errors.
        raise ConfigError(f"LoRDO needs float32 matrices, but got {weight.dtype}; use model.float() and autocast")
    shapes = low_rank_state(weight.shape, group["rank"])
    return {
        "step": step,
        "exp_avg": weight.new_zeros(shapes["exp_avg"]),
        "exp_avg_sq": weight.new_zeros(shapes["exp_avg_sq"]),
        "basis": initial_basis(shapes["basis"], group["seed"], name).to(weight),
    }


def _without_autocast(weight: Tensor) -> AbstractContextManager[object]:
    return nullcontext() if weight.is_meta else torch.autocast(weight.device.type, enabled=False)
