"""Optimizers that communicate, in the habits of public training scripts."""

from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor


class DividedMuon(torch.optim.Optimizer):
    """Each rank orthogonalizes the updates of some parameters, and has momentum only for those."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        super().__init__(params, {"lr": 0.02, "momentum": 0.9})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        (group,) = self.param_groups
        size = dist.get_world_size()
        for index, weight in enumerate(group["params"]):
            if index % size == dist.get_rank():
                state = self.state[weight]
                if not state:
                    state["momentum"] = torch.zeros_like(weight)
                update = state["momentum"].lerp_(weight.grad, 1 - group["momentum"]).view(len(weight), -1)
                update = update / update.norm()
                for _ in range(5):
                    update = 1.5 * update - 0.5 * update @ update.mT @ update
                weight.sub_(update.view_as(weight), alpha=group["lr"])
            copies = [torch.empty_like(weight) for _ in range(size)]
            dist.all_gather(copies, weight)
            weight.copy_(copies[index % size])


class SlicedMomentum(torch.optim.Optimizer):
    """Averages the gradients itself, without DDP. Each rank has the momentum of some rows of every parameter."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        super().__init__(params, {"lr": 0.05})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        (group,) = self.param_groups
        size = dist.get_world_size()
        for weight in group["params"]:
            dist.all_reduce(weight.grad)
            gradient = weight.grad.chunk(size)[dist.get_rank()] / size
            momentum = self.state[weight].setdefault("momentum", torch.zeros_like(gradient)).lerp_(gradient, 0.1)
            dist.all_gather(list(weight.chunk(size)), weight.chunk(size)[dist.get_rank()] - group["lr"] * momentum)
