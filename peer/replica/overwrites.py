"""Notices when a script replaces the weights between two calls of the optimizer, without a hook in the model.

PyTorch counts the in-place operations on each tensor. While these counts stay the same, a check costs almost nothing.
Otherwise, a sample shows whether the values are really others, which they are not if the script has restored them.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from peer.errors import ConfigError
from peer.replica.frozen import SAMPLE_SIZE, spaced_elements
from peer.replica.model_checks import local_tensor
from peer.replica.replica import Replica
from peer.replica.state import SuppressOutOfMemory, Tensors

WATCHED_TENSORS = 4
"""Number of parameters that are watched. The largest ones are chosen."""

TOLERANCE = 1e-3
"""Relative change below which an element counts as unchanged, as after rounding or a hand-written weight decay."""

logger = logging.getLogger(__name__)


class OverwriteGuard:
    """Keeps weights that a script loads, for example with ``load_state_dict``, from damaging the swarm's model.

    Before the first step, loading is a mistake in the order of the script's setup, which every peer would repeat at
    every start. Those weights are therefore neither sent nor saved, and the next call fails. Later, training continues
    from the loaded weights, but the outer momentum is reset, because it would amplify the jump.

    Args:
        parameters: The parameters that the wrapped optimizer trains, keyed by name.
        replica: The peer's replica, or None on the ranks of a job that do not have it.
    """

    def __init__(self, parameters: Tensors, replica: Replica | None) -> None:
        largest = sorted(parameters, key=lambda name: -parameters[name].numel())[:WATCHED_TENSORS]
        self._parameters = {name: parameters[name] for name in largest}
        self._replica = replica
        self._samples: dict[str, tuple[int, Tensor]] = {}  # with the version; empty during a call
        self._has_stepped = False
        self._was_overwritten = False
        self._has_warned = False
        self._take_samples()
        if replica is not None:
            replica.lock.withhold_while(lambda: not self._has_stepped and bool(self._find_written()))

    @contextmanager
    def calling(self, is_step: bool = False) -> Iterator[None]:
        """Check what the script has done since the last call, and let the enclosed call change the weights.

        Raises:
            ConfigError: If the weights have been replaced before the first step.
        """
        name = next(filter(self._has_other_values, self._find_written()), None)
        if name is not None and not self._has_stepped:
            self._refuse(name)
        if name is not None and not self._was_overwritten:  # A change in every step is part of the training.
            self._accept(name)
        self._was_overwritten = name is not None
        self._has_stepped |= is_step
        self._samples = {}
        yield
        self._take_samples()

    def _refuse(self, name: str) -> None:
        if self._replica is not None:
            self._replica.discard_weights()
        raise ConfigError(
            f"'{name}' was overwritten between the creation of peer.Optimizer and the first step, which would undo the "
            "training of all peers at every start; load or initialize the weights before creating peer.Optimizer. "
            "With accelerate, prepare only the model before load_state(). A peer resumes by itself"
        )

    def _accept(self, name: str) -> None:
        if self._replica is None:
            return
        self._replica.reset_momentum()
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                f"the script has overwritten '{name}', and the new weights will be averaged with those of the other "
                "peers. If they were meant only for an evaluation, load them into a copy of the model"
            )

    def _find_written(self) -> list[str]:
        return [name for name, (version, _) in self._samples.items() if self._parameters[name]._version != version]

    def _has_other_values(self, name: str) -> bool:
        """Return whether most elements have changed. Clamping and pruning usually change only some."""
        before = self._samples[name][1].cpu()
        after = self._sample(name).to(before)
        is_close = torch.isclose(after, before, rtol=TOLERANCE, equal_nan=True)
        return 2 * int(is_close.sum()) < len(is_close)

    def _take_samples(self) -> None:
        with SuppressOutOfMemory():
            self._samples = {
                name: (each._version, self._sample(name).clone()) for name, each in self._parameters.items()
            }

    def _sample(self, name: str) -> Tensor:
        return spaced_elements(local_tensor(self._parameters[name].detach()), SAMPLE_SIZE)
