"""`peer.replica.validator` and `peer.progress.validation`: the validation loss, its cost, and its alarms."""

import pytest
import torch

from peer.errors import Cancelled
from peer.progress.validation import Validation
from peer.replica.loss_monitor import ValidationMonitor
from peer.replica.validator import Validator
from peer.run.definition import Run
from tests.support.manual_replica import ManualReplica

RUN = Run("test", rounds=10, inner_steps=1)


def test_other_weights_are_evaluated_and_local_weights_restored_even_if_cancelled() -> None:
    weight, other = torch.zeros(2), {"w": torch.tensor([1.0, 3.0])}
    validator = Validator(ManualReplica(RUN, {"w": weight}, 7), lambda: iter(weight), print)
    assert validator.measure_privately(other) == 2.0
    assert validator.measure() == Validation(0.0, 7, validator.dataset)
    with pytest.raises(Cancelled):
        validator.measure_privately(other, iter([False, True]).__next__)
    assert not weight.any()


def test_buffers_of_another_shape_and_expanded_buffers_get_their_own_storage_back() -> None:
    replica = ManualReplica(RUN, {"w": torch.zeros(2)})
    buffers = replica.state.buffers = {"grown": torch.ones(2), "expanded": torch.ones(1).expand(3)}
    places = [each.data_ptr() for each in buffers.values()]
    validator = Validator(replica, lambda: sum(float(each.sum()) for each in buffers.values()), print)
    assert validator.measure_privately({"grown": torch.ones(5), "expanded": torch.arange(3.0) * 2}) == 11
    assert [each.data_ptr() for each in buffers.values()] == places
    assert [each.tolist() for each in buffers.values()] == [[1, 1], [1, 1, 1]]


@pytest.mark.parametrize("round_s", [2, 120])
def test_validation_takes_between_one_and_two_percent_of_the_training_time(round_s: int) -> None:
    replica = ManualReplica(RUN, {"w": torch.zeros(2)})

    def evaluate() -> float:
        replica.now_s += 4
        return 1.0

    validator = Validator(replica, evaluate, print)
    for _ in range(3600 // round_s):
        replica.now_s += round_s
        if validator.is_due:
            validator.measure()
    assert 36 <= replica.now_s - 3600 <= 72


@pytest.mark.parametrize(
    ("validation", "training", "alarms"),
    [
        ([3.0, 2.5, 2.56, 2.6, 2.4], [3.0, 2.4, 2.3, 2.2, 2.1], set()),
        ([2.69, 2.8, 3.0, 3.3], [2.0, 1.5, 1.0, 0.5], {"overfitting"}),
        ([2.69, 3.5, 5.0, 8.75, 8.8], [2.0, 1.0, 0.3, 0.04, 0.05], {"overfitting"}),
        ([1.98, 15.4], [1.9, 0.1], {"overfitting"}),
        ([2.0, 2.1, 4.0, 3.0], [1.9, 1.0, 1.6, 1.2], {"loss-spike"}),
        ([2.0, 4.0], [2.1, 2.0], {"loss-spike"}),
        ([2.0, 2.2, 2.35, 2.5], [2.0, 2.2, 2.35, 2.5], {"loss-spike"}),
        ([2.0, 4.0, 2.05], [2.0, 4.0, 2.0], set()),
    ],
    ids=[
        "noise",
        "overfitting",
        "fast overfitting",
        "sudden overfitting",
        "spike of an overfitted model",
        "spike at the end of a round",
        "slow divergence",
        "recovered",
    ],
)
def test_alarms_follow_the_loss_history(validation: list[float], training: list[float], alarms: set[str]) -> None:
    monitor = ValidationMonitor()
    for round, (loss, training_loss) in enumerate(zip(validation, training, strict=True)):
        best = monitor.add(Validation(loss, round, "run"), training_loss)
    assert monitor.alarms == alarms and best.loss == min(validation)
