"""Makes sure that a model's buffers behave as their roles require (see `peer.replica.buffer_roles`)."""

import logging
from collections.abc import Mapping

import torch
from torch import Tensor, nn

from peer.errors import ConfigError
from peer.replica.buffer_roles import may_differ, strip_role
from peer.replica.frozen import find_changed, is_dense, sample_tensor
from peer.replica.state import Tensors

SAMPLE_SIZE = 4096
"""Number of elements that are compared of a large buffer. A step may change only a few rows of a queue."""

MAX_LISTED = 4

logger = logging.getLogger(__name__)


class ConstantBuffers:
    """Warns once of each buffer that changes, although it is neither averaged nor local.

    Args:
        buffers: `State.buffers`.
    """

    def __init__(self, buffers: Mapping[str, Tensor]) -> None:
        self._buffers = buffers
        self._names = {name for name, each in buffers.items() if is_dense(each) and not may_differ(name)}
        self._revision: int | None = None
        self._sample: Tensors = {}

    def check(self, revision: int) -> None:
        """Warn of the buffers that have changed since the last call with the same `Replica.revision`."""
        sample = {name: sample_tensor(self._buffers[name], SAMPLE_SIZE) for name in self._names}
        if revision == self._revision and (changed := find_changed(self._sample, sample)):
            self._names.difference_update(changed)
            self._warn(changed)
        self._revision = revision
        self._sample = sample

    def _warn(self, names: list[str]) -> None:
        roles = {
            name: "average" if self._buffers[name].dtype == torch.float32 else "local" for name in names[:MAX_LISTED]
        }
        listed = ", ".join(f"'{name}'" for name in roles)
        if len(names) > MAX_LISTED:
            listed += f" and {len(names) - MAX_LISTED} more"
        logger.warning(
            f"these buffers change during training but are not averaged, so the peers will end with different models: "
            f"{listed}. Choose 'average' for what the model learns, such as a codebook, and 'local' for what each peer "
            f"may keep for itself, such as a queue or a counter. For example, pass buffers={roles} to peer.Optimizer "
            "or connect() on all peers, and start again in new homes. The names may contain *"
        )


class AveragedBuffers:
    """Keeps a model's averaged buffers in the tensors that exchanges read and write.

    Args:
        model: The model. Its averaged buffers are converted to the contiguous memory format.
        weights: `State.weights`.
    """

    def __init__(self, model: nn.Module, weights: Tensors) -> None:
        names = {each: strip_role(name) for name, each in weights.items()}
        self._places = [
            (module, attribute, buffer)
            for module in model.modules()
            for attribute, buffer in module.named_buffers(recurse=False)
            if buffer in names
        ]
        self._originals = {buffer: (names[buffer], buffer.shape) for _, _, buffer in self._places}
        self.reattach()

    def reattach(self) -> None:
        """Undo assignments such as ``self.mean = 0.9 * self.mean + ...``, but keep the new values.

        A backward pass may need the old values, so this method must not be called before it.

        Raises:
            ConfigError: If a buffer has changed its shape.
        """
        for module, attribute, original in self._places:
            current = getattr(module, attribute)
            name, shape = self._originals[original]
            if current is None or current.shape != shape:
                raise ConfigError(f"buffer '{name}' has changed its shape, so it cannot be averaged; make it 'local'")
            if not original.is_contiguous():
                original.data = original.data.contiguous()
            if current is not original and current.device == original.device:
                original.data.copy_(current.detach())
                setattr(module, attribute, original)


class BatchNormCheck:
    """Warns once if BatchNorm statistics are averaged between peers that have different data.

    In training mode, each peer normalizes with the statistics of its own batches. The weights adapt to that, so the
    averaged statistics, which are used in eval mode, may suit none of the peers (FedBN, arXiv:2102.07623).

    Args:
        model: The model.
        weights: `State.weights`.
    """

    def __init__(self, model: nn.Module, weights: Tensors) -> None:
        names = {each: name for name, each in weights.items()}
        self._layers = {
            names[module.running_mean]: module
            for module in model.modules()
            if isinstance(module, nn.modules.batchnorm._BatchNorm)
            and module.running_mean is not None
            and module.running_mean in names
        }

    def check(self) -> None:
        """Warn if one of the layers is in training mode."""
        if name := next((name for name, layer in self._layers.items() if layer.training), None):
            self._layers.clear()
            logger.warning(
                f"the peers have different data (non_iid), so averaged BatchNorm statistics such as '{name}' may fit "
                "none of them, and the model may be much worse in eval mode. Keep pretrained BatchNorm layers in eval "
                "mode, give each peer its own statistics with buffers={'*.running_*': 'local'}, or use GroupNorm. "
                "The last two need new homes"
            )
