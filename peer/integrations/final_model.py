"""Checks that a trainer returns with the weights that the final averaging has produced."""

from torch import nn

from peer.errors import ConfigError
from peer.optimizer import BufferRoles, Optimizer
from peer.replica.state import hash_tensors, state_of


class FinalModel:
    """Ends training, and notices if a callback changes the weights afterward."""

    def __init__(self, opt: Optimizer, model: nn.Module, roles: BufferRoles | None) -> None:
        self._opt = opt
        self._model = model
        self._roles = roles
        self._hash: str | None = None

    def finish(self, ends_run: bool = False) -> None:
        """Call `Optimizer.finish`, and remember the resulting weights. Repeated calls have no effect.

        Args:
            ends_run: Whether to call `Optimizer.end_run` first.
        """
        if self._hash is None:
            if ends_run:
                self._opt.end_run()
            self._opt.finish()
            self._hash = self._hash_weights()

    def check(self) -> None:
        """Raise `ConfigError` if the weights have changed since `finish`."""
        if self._hash not in (None, self._hash_weights()):
            raise ConfigError(
                "a callback has changed the weights after the final averaging, so each peer has a different model; "
                "remove the callback and run the script again, which loads the final model from the home directory"
            )

    def _hash_weights(self) -> str:
        return hash_tensors(state_of(self._model, roles=self._roles).weights)
