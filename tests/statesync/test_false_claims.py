"""A lone stranger or a minority cannot end a run, stall a peer, or make it adopt bad weights."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from peer.core.member import Member
from peer.core.summary import StateSummary
from peer.core.validation import Validation
from peer.errors import ConfigError
from peer.simulation.memory_network import MemoryHub
from peer.statesync.replacement import ReplacementPolicy, SwarmView, decide_replacement, find_donors
from peer.statesync.sync import BUSY_S
from peer.swarm.active_period import MAX_SHARD_CHANGES
from peer.wire.peer_pb2 import Message
from tests.statesync.test_replacement import WEEK_S, at, model, view
from tests.statesync.test_sync import change_a_shape
from tests.support.fake_donor import RUN, FakeDonor, initial_weights, refuse_calls, start_donors
from tests.support.joiner import Joiner
from tests.support.memory_swarm import MemorySwarm

pytestmark = pytest.mark.virtual

FRESH = StateSummary(weights="initial", validation=Validation(5.5, 0, "run"))


def decide(swarm: SwarmView, loss: float) -> tuple[str, int]:
    decision = decide_replacement(replace(swarm, last_round=100, budget=10**6), "0", Validation(loss, 0, "run"))
    return decision.action, decision.round


LAST_ROUND, NO_TOKENS_LEFT = at(100, 1.0), replace(at(9, 1.0), tokens=10**6)
CASES = {
    "noise for a joiner": (view(FRESH, at(9, 1.0)), 9.0, "keep", 0),
    "noise after a rollback": (view(FRESH, at(9, 1.0, generation=1), generation=1), 9.0, "keep", 0),
    "untrained weights at the last round": (view(FRESH, LAST_ROUND), 5.5, "keep", 0),
    "untrained weights just before the last round": (view(FRESH, at(97, 1.0)), 5.5, "keep", 0),
    "untrained weights with all tokens spent": (view(FRESH, NO_TOKENS_LEFT), 5.5, "keep", 0),
    "a copy of the peer's model at the last round": (view(at(9, 2.0), LAST_ROUND), 2.0, "keep", 9),
    "a copy of the peer's model with all tokens spent": (view(at(2, 2.0), NO_TOKENS_LEFT), 2.0, "keep", 2),
    "a young swarm with private data": (view(FRESH, at(45, 1.0), *[at(2, 4.0, dataset="own")] * 2), 5.0, "replace", 2),
    "an honest finished run": (view(FRESH, LAST_ROUND), 2.0, "replace", 100),
    "an honest run in its warm-up": (view(FRESH, at(9, 5.5)), 5.5, "replace", 9),
    "an honest finished run without gain": (view(FRESH, at(100, 5.5), at(100, 5.5)), 5.5, "replace", 100),
}


@pytest.mark.parametrize(("swarm", "loss", "action", "round"), CASES.values(), ids=CASES)
def test_progress_is_measured_or_confirmed(swarm: SwarmView, loss: float, action: str, round: int) -> None:
    assert decide(swarm, loss) == (action, round)


@pytest.mark.parametrize(
    ("reported", "loss", "reason"),
    [
        ((2.0, 2.0), 2.1, "untrained"),
        ((2.0, 2.0), 3.0, "mixed"),
        ((9.0, 2.0), 3.0, "mixed"),
        ((2.0, 9.0), 3.0, "mixed"),
        ((2.0, 0.1), 2.0, "mixed"),
        ((9.0, 9.0), 9.0, "mixed"),
        ((2.0, 2.0), None, "mixed"),
    ],
)
def test_a_mixture_must_be_as_good_as_its_best_donor_and_counts_against_nobody(
    reported: tuple[float, float], loss: float | None, reason: str
) -> None:
    policy, swarm = ReplacementPolicy(10.0), view(FRESH, *(at(40, each) for each in reported))
    measured = None if loss is None else Validation(loss, 0, "another set")
    swarm = replace(swarm, own=replace(FRESH, validation=Validation(5.5, 0, "another set")))
    assert policy.decide(swarm, "0", measured, 0, helpers={"1"}).reason == reason
    assert policy.find_donors(swarm, 1) == {"0": 0, "1": 0}


def test_a_joiner_follows_a_majority_that_is_worse_than_the_initial_weights() -> None:
    policy, swarm = ReplacementPolicy(10.0), view(FRESH, *[at(40, 7.0)] * 5)
    actions = [policy.decide(swarm, donor, Validation(7.0, 0, "run"), 0).action for donor in "012"]
    assert actions == ["keep", "keep", "replace"]


@pytest.mark.parametrize("lie", [model("a", 45, 10**9, WEEK_S), model("0", 40, 10**9, WEEK_S), model("a", 90, 9000)])
def test_peers_that_cannot_measure_outvote_a_stranger(lie: StateSummary) -> None:
    honest = model("a", 40, 4000, WEEK_S)
    swarm = replace(view(honest, lie, replace(honest, round=41)), can_measure=False)
    assert not find_donors(swarm) and decide_replacement(swarm, "0", None).action == "keep"


def test_a_new_model_yields_to_the_larger_group_whatever_its_hash() -> None:
    one, two = model("a", 1, 100), model("b", 1, 100)
    assert find_donors(view(one, two, two)) and not find_donors(view(two, one, two))


def test_a_rollback_comes_from_the_organizer_until_most_peers_have_it() -> None:
    old, new = at(40, 2.0), at(9, 3.0, generation=7)

    def donors(*others: StateSummary) -> list[str]:
        return find_donors(replace(view(old, *others, generation=7), rollback_donor="0"))

    assert donors(old, new, old) == []
    assert donors(new, new, old) == ["0"]
    assert donors(new, new, new) == ["0", "1", "2"]


def test_a_donor_that_overstates_its_model_cannot_reset_a_peer_continuously() -> None:
    policy, swarm = ReplacementPolicy(10.0), view(at(40, 2.0), at(40, 0.1), at(40, 2.0))
    assert policy.decide(swarm, "0", Validation(2.0, 40, "run"), 0).action == "replace"
    assert not policy.find_donors(swarm, 1)


# ---------------------------------------------------------------- daemons


@pytest.mark.parametrize(("round", "scale", "reason"), [(100, 1, "unproven"), (9, 1000, "worse")])
async def test_a_daemon_trains_despite_a_lone_stranger(tmp_path: Path, round: int, scale: int, reason: str) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    (eve,) = await start_donors(swarm.hub, eve=round)
    for name, weight in eve.state.weights.items():
        weight.copy_(scale * initial_weights(1)[name])
    assert (await swarm.join("ann", rounds=1)).round == 1
    assert swarm.events("ann", "state-decision")[0]["reason"] == reason


async def test_a_stranger_cannot_chase_a_peer_between_shards(tmp_path: Path) -> None:
    swarm, shards = MemorySwarm(tmp_path, replace(RUN, rounds=10**5)), []
    swarm.join("ben")
    await swarm.train(1, "ben")
    node = swarm.node("ben")
    for number in range(3 * MAX_SHARD_CHANGES):
        shards.append(node.replica.state.shard)
        record = Member(swarm.run.run_id, "a", ("a:1",), 0, shards[-1], swarm.hub.now() + 60 + number / 100)
        swarm.hub.records[record.run_id, "a"] = record
        await node.members.refresh()
        await swarm.train(1, "ben")
    await swarm.stop()
    assert 1 <= sum(map(int.__ne__, shards, shards[1:])) <= MAX_SHARD_CHANGES


# ---------------------------------------------------------------- stalling


async def test_a_minority_cannot_keep_a_trained_peer_from_starting_or_following(tmp_path: Path) -> None:
    hub = MemoryHub()
    eve, *honest = await start_donors(hub, eve=50, ann=50, ben=50)
    eve.state.validation = Validation(0.1, 50, "shared")
    eve.fault = lambda donor, message: asyncio.sleep(19)
    peer = Joiner(hub, tmp_path)
    peer.replica.weights_status = "trained"
    peer.replica.state.validation = Validation(1.0, 50, "shared")
    peer.replica.move_to(50)
    await peer.network.start(refuse_calls)
    assert not await peer.sync.catch_up() and not peer.events("state-sync")
    assert await peer.sync.fetch() is not None  # in the background
    assert await peer.sync.fetch() is None and eve.served == 1
    hub.kill("eve")
    for donor in honest:
        donor.state.round = 70
        donor.state.validation = Validation(0.5, 70, "shared")
    assert await peer.sync.fetch() is not None


async def test_a_lone_busy_donor_is_not_awaited_for_long(tmp_path: Path) -> None:
    async def claim_to_be_busy(donor: FakeDonor, message: Message) -> None:
        message.abort.reason = "busy"

    hub = MemoryHub()
    (eve,) = await start_donors(hub, eve=50)
    eve.fault = claim_to_be_busy
    joiner = Joiner(hub, tmp_path)
    await joiner.network.start(refuse_calls)
    async with asyncio.timeout(2 * BUSY_S):  # in virtual time
        assert not await joiner.sync.catch_up()
    assert eve.served > 5


async def test_only_several_peers_with_another_model_stop_a_joiner(tmp_path: Path) -> None:
    hub = MemoryHub()
    joiner = Joiner(hub, tmp_path)
    await joiner.network.start(refuse_calls)

    async def meet(name: str) -> None:
        (donor,) = await start_donors(hub, RUN, **{name: 50})
        donor.fault = change_a_shape
        assert not await joiner.sync.catch_up()
        joiner.sync.check_same_model()

    await meet("ann")
    with pytest.raises(ConfigError, match="build the same model"):
        await meet("ben")
