"""Keeps the followers' copies of a model equal to the leader's, for DDP and for `peer join` on several GPUs.

Only the leader runs the optimizers, so their state exists once. It broadcasts the weights after each step, which also
delivers deltas, outer steps and downloaded models without any further message.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import Tensor, nn

from peer.distributed.job import LEADER, Job
from peer.replica.buffer_roles import BufferRoles
from peer.replica.state import can_overwrite, shapes_of, state_of


class ReplicatedModel:
    """A model of which every rank holds a whole copy.

    Args:
        job: The job. Every rank must create this object.
        model: This rank's copy.
        share_frozen: Whether the leader's frozen parameters can be replaced by those of another peer.
        roles: The roles of the model's buffers.

    Attributes:
        state: The tensors of this rank's copy.
    """

    def __init__(self, job: Job, model: nn.Module, share_frozen: bool, roles: BufferRoles) -> None:
        self.state = state_of(model, share_frozen, roles)
        self._job = job
        self._device = next(iter(self.state.weights.values())).device
        job.register(self._broadcast)

    def update_ranks(self, is_replaced: bool) -> None:
        """On the leader, send the weights to all ranks, and if the model `is_replaced`, also its other tensors."""
        self._job.command(self._broadcast, shapes_of({**self.state.fixed, **self.state.buffers}) if is_replaced else {})

    def _broadcast(self, other_shapes: Mapping[str, tuple[int, ...]]) -> None:
        for weight in self.state.weights.values():
            broadcast_tensor(weight, self._device)
        tensors = self.state.model_tensors if other_shapes else {}
        for name, shape in other_shapes.items():
            if tensors[name].shape != shape:  # Some buffers are resized during training.
                tensors[name].data = tensors[name].new_empty(shape)
            broadcast_tensor(tensors[name], self._device)
        torch.clear_autocast_cache()


def broadcast_tensor(tensor: Tensor, device: torch.device) -> None:
    """Overwrite a tensor with the leader's. It is sent from `device`, which the process group must support."""
    sent = tensor.data.to(device).contiguous()
    dist.broadcast(sent.view(-1).view(torch.uint8), LEADER)  # The backends lack some dtypes.
    if dist.get_rank() != LEADER and sent.data_ptr() != tensor.data_ptr():
        if can_overwrite(tensor, sent):
            tensor.data.copy_(sent)
        else:
            tensor.data = sent.to(tensor.device)
