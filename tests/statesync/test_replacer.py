"""`peer.statesync.replacer`: a replaced state is complete, and keeps what belongs to the peer itself."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import torch

import peer
from peer.errors import OutOfMemory
from peer.events import Alarm, Event
from peer.membership.work_counter import WorkCounter
from peer.net.records.summary import StateSummary
from peer.progress.fingerprint import SIZE
from peer.progress.stage import Stage
from peer.progress.validation import Validation
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.checkpoints.checkpointer import Checkpointer
from peer.replica.inner_state import InnerState
from peer.replica.replica import Replica
from peer.replica.state import State
from peer.replica.validator import Validator
from peer.statesync.replacement import Cause, Challenger
from peer.statesync.replacer import RecoveryPolicy, StateReplacer
from peer.statesync.swarm_view import Group
from peer.system.event_log import EventLog
from peer.system.home import Home
from tests.support.false_claims import claim, counter_of
from tests.support.small_disk import limit_file_size

RUN = peer.Run("replaced", rounds=10, inner_steps=4)
HOME = Home("unused")
GROUP = Group(frozenset("bc"), StateSummary(8, tokens=800, init_hash="a"))
AHEAD = Challenger(GROUP, Cause.MORE_WORK)


def trained_replica(value: float, steps: int, init_hash: str = "a") -> Replica:
    weight = torch.nn.Parameter(torch.full((3,), value))
    state = State({"w": weight}, {}, init_hash=init_hash)
    clock = Mock(return_value=0.0)  # A checkpoint has the work weight, which depends on the time of the steps.
    replica = Replica(RUN, state, torch.optim.Adam([weight]), now=clock, peer_id=str(value))
    for _ in range(steps):
        clock.return_value += 1.0
        weight.grad = torch.full((3,), value)
        replica.step()
    return replica


def replacer_of(replica: Replica) -> StateReplacer:
    return StateReplacer(Validator(replica, None, lambda _: None), HOME, lambda _: None)


def test_a_loaded_state_equals_the_saved_one_in_every_part() -> None:
    source, target = trained_replica(1.0, 3), trained_replica(2.0, 1, "b")
    claim(source, 7, 700)
    source.state.validation = Validation(1.5, 7, "data")
    source.state_hooks.append(lambda: {"cursor": 9})
    saved = replace(source.capture(), generation=4, shard=5)
    target.end_loop()
    target.conclusion.record(Stage.FINAL)
    target.weights_status = "missing"
    changes = Mock()
    target.listeners.append(changes)
    target.load_state(saved)
    loaded = target.capture()
    torch.testing.assert_close(
        [loaded.weights, loaded.anchor, loaded.inner], [saved.weights, saved.anchor, saved.inner]
    )
    assert replace(loaded, weights={}, anchor={}, inner={}) == replace(saved, weights={}, anchor={}, inner={})
    status = target.status
    assert (status.weights, status.revision, status.stage, target.clock.steps) == ("trained", 1, Stage.FOLLOWING, 0)
    assert changes.called


@pytest.mark.parametrize(
    ("steps", "init_hash", "own_value", "best_value", "kept"),
    [
        (1, "a", 5.0, None, 5.0),
        (1, "a", 5.0, 5.5, 5.0),
        (1, "a", 5.0, 6.5, 7.0),  # The donor's values give a lower loss.
        (0, "a", 5.0, None, 7.0),
        (1, "b", 5.0, None, 7.0),
        (1, "a", torch.nan, None, 7.0),
    ],
)
def test_a_peer_that_adopts_a_model_keeps_its_local_buffers_if_they_are_usable(
    steps: int, init_hash: str, own_value: float, best_value: float | None, kept: float
) -> None:
    own, donor = trained_replica(2.0, steps, init_hash), trained_replica(1.0, 3)
    claim(donor, 8, 800)
    buffers = own.state.buffers = {"mean@local": torch.tensor(own_value), "mask": torch.zeros(1)}
    donor.state.buffers = {"mean@local": torch.tensor(7.0), "mask": torch.ones(1)}

    def loss() -> torch.Tensor:
        return own.state.weights["w"].sum() + (buffers["mean@local"] - (best_value or 0.0)).abs()

    replacer = StateReplacer(Validator(own, loss if best_value else None, lambda _: None), HOME, lambda _: None)
    assert replacer.consider(donor.capture(), AHEAD).replaces
    assert (float(buffers["mean@local"]), float(buffers["mask"])) == (kept, 1.0)


def test_a_state_without_an_optimizer_resets_the_optimizer() -> None:
    replica = trained_replica(1.0, 3)
    replica.load_state(replace(trained_replica(2.0, 1).capture(), inner={}))
    assert replica.inner_state == {}


@pytest.mark.parametrize(("error", "reported"), [(torch.OutOfMemoryError, OutOfMemory), (RuntimeError, RuntimeError)])
def test_a_state_that_cannot_be_allocated_changes_nothing(error: type[Exception], reported: type[Exception]) -> None:
    replica, state = trained_replica(1.0, 0), trained_replica(5.0, 3).capture()
    with patch.object(InnerState, "prepare", side_effect=error), pytest.raises(reported) as raised:
        replica.load_state(state)
    assert raised.type is reported
    assert replica.state.weights["w"].tolist() == [1.0] * 3


def test_a_new_round_reopens_a_final_model_and_outdates_what_was_measured_before() -> None:
    replica = trained_replica(1.0, 1)
    replica.set_round(RUN.rounds)
    replica.conclusion.record(Stage.FINAL)
    changes = Mock()
    replica.listeners.append(changes)
    replica.set_round(3)
    status = replica.status
    assert (status.round, status.tokens, status.stage, status.revision) == (3, 1, Stage.TRAINING, 2) and changes.called


@pytest.mark.parametrize("init_hash", ["a", "b"])
def test_an_adopted_state_has_the_holders_round_and_the_peers_own_position(init_hash: str) -> None:
    replica, donor = trained_replica(1.0, 2), trained_replica(5.0, 3, init_hash)
    replica.set_shard(3)
    state = replace(donor.capture(), round=9, counter=counter_of(800), shard=8, origin=(7.0,) * SIZE)
    group = Group(frozenset("bc"), StateSummary(8, tokens=800, init_hash=init_hash))
    assert replacer_of(replica).consider(state, AHEAD._replace(group=group)).replaces
    own = replica.state
    assert torch.equal(own.weights["w"], donor.state.weights["w"])
    assert (own.round, own.tokens, own.step, own.work, own.shard) == (8, 800, 2, 2, 3)
    assert own.origin == (7.0,) * SIZE


@pytest.mark.parametrize(("stage", "expected"), [(Stage.FINAL, (9, 3)), (Stage.FOLLOWING, (6, 3))])
def test_a_peer_that_has_stopped_does_not_go_back_to_the_round_of_a_final_model(
    stage: Stage, expected: tuple[int, int]
) -> None:
    replica = trained_replica(1.0, 2)
    claim(replica, 9, 90)
    replica.end_loop()
    summary = StateSummary(6, tokens=60, init_hash="a", stage=stage)
    replacer_of(replica).consider(
        trained_replica(5.0, 3).capture(), AHEAD._replace(group=Group(frozenset("bc"), summary))
    )
    assert (replica.state.round, replica.state.tokens) == expected


def test_a_peer_that_has_lost_its_weights_takes_the_round_of_a_final_model() -> None:
    replica = trained_replica(1.0, 2)
    claim(replica, 9, 90)
    replica.end_loop()
    replica.weights_status = "missing"
    group = Group(frozenset("bc"), StateSummary(6, tokens=60, init_hash="a", stage=Stage.FINAL))
    assert replacer_of(replica).consider(trained_replica(5.0, 3).capture(), AHEAD._replace(group=group)).replaces
    assert replica.state.round == 6


@pytest.mark.parametrize("generation", [0, 4])
def test_the_old_weights_are_saved_first_and_a_rollback_forgets_the_best_loss(generation: int) -> None:
    replica = trained_replica(1.0, 2)
    validator = Validator(replica, None, lambda _: None)
    monitor = validator.monitor
    saved: list[float] = []
    checkpoints = Mock()

    def save(state: State) -> bool:
        saved.append(round(state.weights["w"][0].item()))
        return True

    checkpoints.keep_replaced.side_effect = checkpoints.save_in_background.side_effect = save
    state = replace(trained_replica(5.0, 1).capture(), generation=generation)
    StateReplacer(validator, HOME, lambda _: None, checkpoints).consider(state, AHEAD)
    assert saved == [1, 5] and (validator.monitor is monitor) == (not generation)


@pytest.mark.parametrize(("non_iid", "steps"), [(True, 1), (False, 0)], ids=["other data", "nothing to lose"])
def test_a_download_is_not_measured_if_its_loss_would_decide_nothing(non_iid: bool, steps: int) -> None:
    replica = trained_replica(3.0, steps)
    replica.run = replace(RUN, exchange=replace(RUN.exchange, non_iid=non_iid))
    eval_fn = Mock()
    replacer = StateReplacer(Validator(replica, eval_fn, lambda _: None), HOME, lambda _: None)
    assert replacer.consider(trained_replica(9.0, 1).capture(), AHEAD).replaces and not eval_fn.called


def test_a_model_is_kept_if_no_copy_of_it_can_be_saved(tmp_path: Path) -> None:
    replica = trained_replica(1.0, 2)
    before = replica.state.weights["w"].detach().clone()
    with closing(EventLog(tmp_path / "events")) as events, closing(Checkpointer(tmp_path, RUN.run_id, events)) as saver:
        replacer = StateReplacer(Validator(replica, None, lambda _: None), HOME, lambda _: None, saver)
        with limit_file_size(10):
            assert replacer.consider(trained_replica(5.0, 1).capture(), AHEAD).reason == "unsaved"
        assert torch.equal(replica.state.weights["w"], before)
        assert replacer.consider(trained_replica(5.0, 1).capture(), AHEAD).replaces
    copy = checkpoint.read(checkpoint_list.select(tmp_path, "replaced").path, RUN.run_id, checkpoint.MODEL_PARTS)
    assert torch.equal(copy.state.weights["w"], before)


def test_untrained_weights_do_not_displace_the_last_replaced_checkpoint() -> None:
    checkpoints = Mock()
    replacer = StateReplacer(
        Validator(trained_replica(1.0, 0), None, lambda _: None), HOME, lambda _: None, checkpoints
    )
    assert replacer.consider(trained_replica(5.0, 1).capture(), AHEAD).replaces
    assert not checkpoints.keep_replaced.called


class MeasuringPeer:
    """A peer with 100 steps of settled work, whose loss is the value of its weights."""

    def __init__(self, loss: float) -> None:
        self.replica = trained_replica(loss, 1)
        claim(self.replica, 5, 100)
        self.weight = self.replica.state.weights["w"].data
        self.events: list[Event] = []
        validator = Validator(self.replica, lambda: self.weight[0], lambda _: None)
        self._replacer = StateReplacer(validator, HOME, self.events.append)

    def consider(self, loss: float, counter: WorkCounter | None = None) -> str:
        """Return the reason for the decision on a model, which by default descends from this peer's."""
        state = replace(trained_replica(loss, 0).capture(), counter=counter or self.replica.state.counter.add("b", 9))
        return self._replacer.consider(state, AHEAD).reason


def test_an_ancestor_is_not_adopted() -> None:
    assert MeasuringPeer(3.0).consider(2.0, counter_of(50)) == "nothing-new"


@pytest.mark.parametrize(
    ("loss", "counter", "is_told"), [(2.9, None, False), (3.2, None, True), (2.9, WorkCounter().add("b", 500), True)]
)
def test_a_peer_that_loses_a_fork_or_gets_a_higher_loss_is_told_where_its_model_is(
    loss: float, counter: WorkCounter | None, is_told: bool
) -> None:
    ann = MeasuringPeer(3.0)
    assert ann.consider(loss, counter) == "more-work"
    assert [isinstance(each, Alarm) and "checkpoint 'replaced'" in each.detail for each in ann.events] == [
        True
    ] * is_told


def test_repeated_failures_roll_back_further_and_rare_ones_do_not() -> None:
    policy = RecoveryPolicy()
    firsts = [policy.record_failure(round)[:1] for round in (100, 200, 200, 190, 150, 205)]
    assert firsts == [("anchor",), ("anchor",), ("latest",), ("best",), ("donor",), ()]
