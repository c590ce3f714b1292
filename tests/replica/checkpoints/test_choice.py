"""`peer.replica.checkpoints.history` and `choice`: what the organizer sees of the checkpoints, and which is chosen."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from pydantic import TypeAdapter

from peer.errors import ConfigError
from peer.membership.work_counter import WorkCounter
from peer.progress.validation import Validation
from peer.replica.checkpoints import checkpoint
from peer.replica.checkpoints.checkpoint import Label
from peer.replica.checkpoints.choice import checkpoint_rows, choose_checkpoint, describe_jumps
from peer.replica.checkpoints.history import (
    MAX_POINTS,
    OTHERS,
    CountJump,
    CurvePoint,
    Observations,
    RunHistory,
    read_history,
)
from peer.replica.state import State
from peer.run.access import AccessList
from peer.run.amendment import Amendment, Rollback
from peer.system.home import Home

ANN, BEN, EVE = "a" * 32, "b" * 32, "e" * 32
ACCESS = AccessList(invited={ANN: "Ann", BEN: "Ben", EVE: "Eve"})
BLOCKED = replace(ACCESS, blocked=frozenset({EVE}))


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path)


def save(
    home: Home, round: int, loss: float | None, work: dict[str, int], generation: int = 0, dataset: str = "d"
) -> None:
    """Add a checkpoint that the retention policy keeps."""
    counter = WorkCounter()
    for peer_id, each in work.items():
        counter = counter.add(peer_id, each)
    validation = None if loss is None else Validation(loss, round, dataset)
    weights = {"w": torch.tensor([float(round), float(counter.total)])}
    state = State(weights, round=round, counter=counter, generation=generation, validation=validation)
    path = checkpoint.save(home.path, state, "run", Label(measured=loss is not None)).path
    (path.parent / ".managed" / path.name).unlink()


def choose(home: Home, name: str, access: AccessList = ACCESS) -> tuple[int, int]:
    chosen = choose_checkpoint(read_history(home, "run", access), name, access)
    return chosen.round, chosen.tokens


def spoil(home: Home, victim: str = EVE) -> None:
    """Let the loss fall steadily, while false work is booked after round 20."""
    save(home, 10, 3.0, {ANN: 100, EVE: 100})
    save(home, 20, 2.0, {ANN: 200, EVE: 200})
    save(home, 30, 1.0, {ANN: 300, EVE: 300} | {victim: 9000})
    Observations(jumps=(CountJump(1e9, 0, 25, victim, 250, 9000),)).save(home)


def test_each_checkpoint_shows_what_has_been_added_since_the_one_from_which_it_descends(home: Home) -> None:
    save(home, 10, 3.0, {ANN: 100, BEN: 50})
    save(home, 20, 2.0, {ANN: 200, BEN: 50, EVE: 7000, "unknown": 40})
    save(home, 15, 2.5, {ANN: 130, BEN: 70}, generation=5)
    history = read_history(home, "run", ACCESS)
    added = [{ANN: 100, BEN: 50}, {EVE: 7000, ANN: 100, OTHERS: 40}, {ANN: 30, BEN: 20}]
    assert [each.added for each in history.checkpoints] == added
    assert checkpoint_rows(history, ACCESS)[1][2:] == ("2.0000", "7.29K", "Eve 7K, Ann 100, others 40")
    assert TypeAdapter(RunHistory).validate_json(TypeAdapter(RunHistory).dump_json(history)) == history


def test_best_is_the_lowest_loss_on_the_latest_data(home: Home) -> None:
    for round, loss, dataset in [(10, 1.0, "old"), (20, 3.0, "new"), (30, 2.0, "new"), (40, 9.0, "new")]:
        save(home, round, loss, {ANN: round}, dataset=dataset)
    assert (choose(home, "best"), choose(home, "latest"), choose(home, "10")) == ((30, 30), (40, 40), (10, 10))


def test_best_is_from_before_the_jump_of_a_blocked_member(home: Home) -> None:
    spoil(home)
    assert choose(home, "best", BLOCKED) == (20, 400)


@pytest.mark.parametrize("name", ["best", "latest", "30"])
@pytest.mark.parametrize(("victim", "access"), [(EVE, ACCESS), (ANN, BLOCKED)], ids=["not blocked", "booked to Ann"])
def test_a_count_in_doubt_is_restored_only_by_its_name(home: Home, name: str, victim: str, access: AccessList) -> None:
    spoil(home, victim)
    _, clean, spoiled = read_history(home, "run", access).checkpoints
    with pytest.raises(ConfigError, match=clean.name):
        choose(home, name, access)
    assert choose(home, "20", access) == (20, 400) and choose(home, spoiled.name, access) == (30, 9300)


def test_best_is_refused_if_it_is_unknown_since_when_a_blocked_member_has_lied(home: Home) -> None:
    save(home, 10, 3.0, {ANN: 100})
    save(home, 20, 2.0, {ANN: 200, EVE: 900})
    save(home, 30, 1.0, {ANN: 300, EVE: 900})
    with pytest.raises(ConfigError, match="blocked Eve"):
        choose(home, "best", BLOCKED)


def test_a_round_that_has_been_reached_twice_selects_nothing(home: Home) -> None:
    save(home, 10, 3.0, {ANN: 100})
    save(home, 10, 9.0, {ANN: 100, EVE: 20})
    with pytest.raises(ConfigError, match="2 different"):
        choose(home, "10")


def test_a_jump_needs_attention_until_the_run_is_rolled_back(home: Home) -> None:
    spoil(home)
    history = read_history(home, "run", ACCESS)
    (sentence,) = describe_jumps(history, Amendment(access=ACCESS))
    assert "Eve" in sentence and "round 25" in sentence and history.checkpoints[1].name in sentence
    assert not describe_jumps(history, Amendment(rollback=Rollback(5, 20, "0" * 64)))


def test_a_checkpoint_without_a_loss_shows_the_nearest_one_that_no_blocked_member_has_sent(home: Home) -> None:
    save(home, 20, None, {ANN: 200})
    points = [(ANN, 10, 3.0), (EVE, 20, 0.1), (BEN, 22, 2.0)]
    curve = [CurvePoint(1e9, 0, 10 * round, name, Validation(loss, round, "d")) for name, round, loss in points]
    Observations(tuple(curve)).save(home)
    (found,) = read_history(home, "run", BLOCKED).checkpoints
    assert (found.validation, found.is_measured) == (Validation(2.0, 22, "d"), False)
    with pytest.raises(ConfigError, match=r"~2\.0000 at round 22"):
        choose(home, "best", BLOCKED)


def test_a_full_curve_still_covers_the_whole_run() -> None:
    observed = Observations()
    for round in range(4 * MAX_POINTS):
        observed = observed.with_point(CurvePoint(round, 0, round, ANN, Validation(1.0, round, "d")))
    rounds = [each.validation.round for each in observed.curve]
    assert (len(rounds), rounds[0], rounds[-1]) == (MAX_POINTS, 0, 4 * MAX_POINTS - 1)
    assert max(map(int.__sub__, rounds[1:], rounds, strict=False)) <= 8


def test_a_damaged_file_costs_no_checkpoint(home: Home) -> None:
    spoil(home)
    home.history.write_bytes(home.history.read_bytes()[:20])
    assert len(read_history(home, "run", ACCESS).checkpoints) == 3
