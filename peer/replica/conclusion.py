"""What a replica knows about its model once it takes no more steps: its fingerprint, and whether it is final."""

from collections.abc import Callable
from statistics import median_low

from peer.progress.fingerprint import Fingerprint, Projection
from peer.progress.stage import Stage
from peer.replica.fingerprinting import measure_fingerprint, project_frozen
from peer.replica.round_clock import RoundClock
from peer.replica.state import State
from peer.system.profiling import profiled


class Conclusion:
    """A replica's part in the final averaging, which `peer.node.ending` runs. Only the training thread changes it.

    Args:
        state: The replica's state.
        clock: Provides the stage until the final averaging has a result.
        on_change: Function that is called whenever that result may have changed.

    Attributes:
        fingerprint: The latest measurement, if any.
        members_frozen: The `Fingerprint.frozen` of some members. An auxiliary peer sets it, because it lacks the frozen
            tensors that each member loads itself, and uses the members' median instead.
    """

    def __init__(self, state: State, clock: RoundClock, on_change: Callable[[], None]) -> None:
        self.fingerprint: Fingerprint | None = None
        self.members_frozen: list[Projection] = []
        self._state = state
        self._clock = clock
        self._on_change = on_change
        self._result: Stage | None = None
        self._is_current = False

    @property
    def stage(self) -> Stage:
        """How far the replica has come in the run."""
        return self._result or self._clock.stage

    @profiled("fingerprint")
    def measure(self) -> None:
        """Bring `fingerprint` up to date, unless the replica still takes steps."""
        if self.stage > Stage.TRAINING and not self._is_current:
            self.fingerprint = measure_fingerprint(self._state, self._project_frozen())
            self._is_current = True

    def mark_outdated(self) -> None:
        """Record that the weights have changed. `fingerprint` stays until the next measurement."""
        self._is_current = False

    def record(self, stage: Stage) -> None:
        """Record the result of the final averaging, which is `Stage.FINAL` or `Stage.UNCONFIRMED`."""
        if self.stage > Stage.TRAINING:
            self.measure()
            self._result = stage
            self._on_change()

    def reopen(self) -> None:
        """Forget the result of the final averaging, and the fingerprint."""
        self._result = None
        self.fingerprint = None
        self._is_current = False
        self._on_change()

    def _project_frozen(self) -> Projection:
        if self._state.unshared_signs and self.members_frozen:
            return tuple(map(median_low, zip(*self.members_frozen, strict=True)))
        return self.fingerprint.frozen if self.fingerprint else project_frozen(self._state)
