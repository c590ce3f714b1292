"""The options of `peer.integrations.connect`, and the optimizer that they describe."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from peer.optimizer import BufferRoles, Optimizer
from peer.swarm import Swarm


@dataclass(frozen=True)
class Options:
    """See `peer.integrations.connect`."""

    eval_batches: int
    eval_fn: Callable[[], Any] | None
    work_fn: Callable[[Any], int] | None
    share_frozen: bool | None
    offload: bool
    buffers: BufferRoles | None

    def wrap(
        self, swarm: Swarm, model: nn.Module, optimizer: torch.optim.Optimizer, eval_fn: Callable[[], Any] | None
    ) -> Optimizer:
        """Return the swarm's optimizer. The adapters of a peft model are converted to float32 first."""
        is_peft = any(getattr(module, "peft_config", None) for module in model.modules())
        for weight in model.parameters():
            if is_peft and weight.requires_grad:
                weight.data = weight.data.float()
        share_frozen = not is_peft if self.share_frozen is None else self.share_frozen
        return Optimizer(
            swarm,
            model,
            optimizer,
            eval_fn=eval_fn,
            offload=self.offload,
            share_frozen=share_frozen,
            buffers=self.buffers,
        )
