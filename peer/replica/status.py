"""The snapshot of a replica's progress that threads other than the training thread can read safely."""

from typing import NamedTuple

from peer.net.records.summary import WeightsStatus
from peer.progress.fingerprint import Projection
from peer.progress.stage import Stage


class ReplicaStatus(NamedTuple):
    """An immutable snapshot of a replica. See `peer.replica.state.State` and `RoundClock` for the other attributes.

    Attributes:
        weights: Whether the weights are newly initialized, trained or missing (see `StateSummary.weights`).
        revision: A counter that increases whenever the state is replaced or moved to another round. A delta or a
            command that was prepared for an earlier revision is outdated.
        busy_s: Mean duration of a step without the idle time that `peer.replica.step_throttling` adds.
        is_starting: Whether the first step is under way, and there is no work weight yet. An exchange that began
            now would undo the steps that are taken before it reads the weights.
    """

    weights: WeightsStatus
    revision: int
    generation: int
    origin: Projection
    round: int
    rounds: int
    expected_rounds: int
    step: int
    tokens: int
    shard: int
    step_s: float
    longest_step_s: float
    round_s: float
    busy_s: float
    is_stalled: bool
    is_starting: bool
    stage: Stage

    def can_train(self, last_round: int) -> bool:
        """Return whether there are steps to take before `last_round` is complete, and weights to take them with."""
        return self.stage is Stage.TRAINING and self.round < last_round and self.weights != "missing"
