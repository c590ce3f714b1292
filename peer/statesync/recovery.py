"""Continue from an earlier state after a peer's weights have become non-finite."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from peer.errors import ConfigError
from peer.replica.checkpoints import checkpoint_list
from peer.replica.outer_step import reset_to_anchor
from peer.statesync.resume import CheckpointLoader


class RecoveryPolicy:
    """Selects the state to restore when the weights of a peer become non-finite.

    Older states are tried after repeated failures.
    """

    SOURCES = ("anchor", "latest", "best", "donor")
    HEALTHY_ROUNDS = 10
    """Number of rounds without a failure after which training is considered to have recovered."""

    def __init__(self) -> None:
        self._failures = self._failed_round = 0

    def record_failure(self, round: int) -> tuple[str, ...]:
        """Record a failure at the given round and return the recovery sources to try, in order.

        The result is empty if all sources have been tried.
        """
        if round >= self._failed_round + self.HEALTHY_ROUNDS:
            self._failures = 0
        self._failures = self._failures + 1
        self._failed_round = max(round, self._failed_round)
        return self.SOURCES[self._failures - 1 :]


class Recovery:
    """Replaces non-finite weights with the anchor, a checkpoint or a donor's state.

    Args:
        loader: Loads the local states.
        catch_up: Function that looks for a donor, and returns whether its state was adopted.
    """

    def __init__(self, loader: CheckpointLoader, catch_up: Callable[[], Awaitable[bool]]) -> None:
        self._loader = loader
        self._catch_up = catch_up
        self._policy = RecoveryPolicy()

    async def recover(self) -> None:
        """Continue from the first source that has finite weights.

        Raises:
            ConfigError: If training has diverged again after recovering from each source.
        """
        loader = self._loader
        own = loader.replica.state
        why = f"the weights or the loss became non-finite after round {own.round}"
        for source in self._policy.record_failure(own.round):
            state = None
            if source == "anchor":
                state = reset_to_anchor(own)
            elif source != "donor":
                with suppress(ConfigError):
                    state = await loader.read(source, own.generation)
            elif await self._catch_up():
                return
            if state is not None and state.is_finite:
                await loader.restore(state, "anchor" if source == "anchor" else "checkpoint", "non-finite", why)
                return
        advice = f"; list the available checkpoints with: peer status --checkpoints{loader.home.option}"
        raise ConfigError(
            f"training diverged again after restoring an earlier state: {why}. Check the data and the hardware, try "
            f"float32, or lower the learning rate{advice if checkpoint_list.newest(loader.home.path) else ''}"
        )
