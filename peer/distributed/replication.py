"""Sends the followers what has changed in the leader's model, for DDP and for `peer join` on several GPUs."""

from collections.abc import Collection, Iterable, Mapping

import torch
from torch import Tensor, nn

from peer.distributed.buckets import Buckets
from peer.distributed.job import Job
from peer.replica.buffer_roles import BufferRoles
from peer.replica.state import State, state_of


class ReplicatedModel:
    """A model of which every rank holds a whole copy.

    Args:
        job: The job. Every rank must create this object.
        model: This rank's copy.
        share_frozen: Whether the leader's frozen parameters can be replaced by those of another peer.
        roles: The roles of the model's buffers.

    Attributes:
        state: The tensors of this rank's copy.
        buckets: Moves tensors through the model's device.
    """

    def __init__(self, job: Job, model: nn.Module, share_frozen: bool, roles: BufferRoles) -> None:
        self.state = state_of(model, share_frozen, roles)
        self.buckets = Buckets(job, next(iter(self.state.weights.values())).device)
        self._job = job
        job.register(self._broadcast)

    def update_ranks(self, names: Collection[str]) -> None:
        """On the leader, send some tensors to all ranks."""
        buffers = self.state.buffers
        self._job.command(
            self._broadcast, list(names), {name: buffers[name].shape for name in names if name in buffers}
        )

    def _broadcast(self, names: list[str], buffer_shapes: Mapping[str, tuple[int, ...]]) -> None:
        tensors = self.state.model_tensors
        for name, shape in buffer_shapes.items():
            if tensors[name].shape != shape:  # Some buffers are resized during training.
                tensors[name].data = tensors[name].new_empty(shape)
        self.buckets.broadcast({name: tensors[name] for name in names})
        torch.clear_autocast_cache()


class ChangeTracker:
    """Finds the tensors that the leader has changed by itself, by PyTorch's count of the in-place operations on each.

    Deltas, outer steps, downloads and rollbacks therefore need not report what they change. At first, all tensors count
    as changed.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._versions: dict[str, int] = {}

    def reset(self) -> None:
        """Record that the followers need none of the changes so far, because they have made or received them."""
        self._versions = {name: _read_version(each) for name, each in self._state.model_tensors.items()}

    def mark(self, names: Iterable[str]) -> None:
        """Count some tensors as changed."""
        for name in names:
            self._versions.pop(name, None)

    def take(self) -> list[str]:
        """Return the names of the changed tensors, and `reset`."""
        before = self._versions
        self.reset()
        return [name for name, version in self._versions.items() if before.get(name) != version]


def _read_version(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version
