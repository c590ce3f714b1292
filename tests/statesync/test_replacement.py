"""`peer.statesync.replacement`: the model with the most work wins, unless it measures worse."""

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.net.records.summary import StateSummary
from peer.progress.fingerprint import SIZE, Fingerprint
from peer.progress.stage import Stage
from peer.run.access import AccessList
from peer.run.amendment import Amendment, Rollback
from peer.statesync.replacement import Losses, decide_replacement, find_challengers, find_later_round
from peer.statesync.swarm_view import Group, SwarmView

LAG, ROUNDS = 4, 1000
FRESH = StateSummary(weights="initial", init_hash="a")


def at(round: int, init_hash: str = "a", generation: int = 0) -> StateSummary:
    return StateSummary(round, generation, tokens=100 * round, init_hash=init_hash, recent_tokens=100 * LAG)


def ended(position: float, tokens: int = 100 * ROUNDS, stage: Stage = Stage.ENDED) -> StateSummary:
    fingerprint = Fingerprint((position,) * SIZE, (0.0,) * SIZE)
    return replace(at(ROUNDS), tokens=tokens, stage=stage, fingerprint=fingerprint)


def worked(round: int, tokens: int) -> StateSummary:
    return replace(at(round), tokens=tokens)


def view(own: StateSummary, *others: StateSummary, generation: int = 0, servers: str = "") -> SwarmView:
    """The other peers have the ids "0", "1" and so on."""
    named = {str(number): other for number, other in enumerate(others)}
    rollback = Rollback(generation=generation, round=9, sha256="0" * 64) if generation else None
    amendment = Amendment(access=AccessList(auxiliaries=dict.fromkeys(servers, "host:1")), rollback=rollback)
    finishers = tuple(each for each in others if each.stage is Stage.FINAL)
    return SwarmView(LAG, amendment, own, named, (0.0,) * SIZE, finishers=finishers, peer_id="me", round_tokens=100)


def blind(swarm: SwarmView) -> SwarmView:
    return replace(swarm, can_measure=False)


def strayed(swarm: SwarmView, lower_losses: str = "") -> SwarmView:
    return replace(swarm, has_strayed=True, lower_losses=frozenset(lower_losses))


def find_candidates(swarm: SwarmView) -> list[Group]:
    return [each.group for each in find_challengers(swarm)]


def outcome(swarm: SwarmView, losses: tuple[float, float] | None) -> int | str:
    """Return the round of the adopted model, or else the reason, given this peer's loss and that of the download."""
    for challenger in find_challengers(swarm):
        decision = decide_replacement(swarm, challenger, 1, losses and Losses(*losses))
        return challenger.group.summary.round if decision.replaces else decision.reason
    return NO_DOWNLOAD


NO_DOWNLOAD = "no download"
SAME, BETTER, WORSE = (2.0, 2.0), (3.0, 2.0), (2.0, 2.25)
REJECTING = replace(at(40), rejected=("0",))
DECLINING = replace(at(40), rejected=("me",))
FAST = worked(40, 90_000)
ROLLED_BACK = at(9, generation=7)
FINAL = ended(1.0, stage=Stage.FINAL)

CASES = {
    "a healthy swarm": (view(at(40), at(41), at(38)), None, NO_DOWNLOAD),
    "a stale return": (view(at(25), at(90), at(91)), BETTER, 90),
    "twelve return to one": (view(at(8), *[at(8)] * 11, at(27)), SAME, 27),
    "the one who stayed": (view(at(27), *[at(8)] * 12), None, NO_DOWNLOAD),
    "a friend who was away for most of the run": (view(at(25), at(900)), SAME, 900),
    "a friend who was away briefly": (view(at(40), at(46)), SAME, 46),
    "large steps have a slightly higher loss": (view(at(25), at(90)), (2.0, 2.15), 90),
    "more work that measures worse": (view(at(25), at(90), at(90)), WORSE, "worse"),
    "more work that is not finite": (view(at(25), at(90)), (2.0, math.inf), "worse"),
    "thousandfold growth": (view(worked(9, 9), worked(99, 90_000)), SAME, 99),
    "more work at an earlier round": (view(at(90), at(90), FAST), SAME, 40),
    "less work at a later round": (view(worked(40, 20_000), at(90), at(90)), None, NO_DOWNLOAD),
    "a slow joiner at a later round": (view(at(40), worked(50, 3990)), None, NO_DOWNLOAD),
    "the same work at a later round": (view(at(40), worked(50, 4000)), None, NO_DOWNLOAD),
    "a fast partner whose work is in transit": (view(at(40), replace(FAST, recent_tokens=86_000)), None, NO_DOWNLOAD),
    "one fast peer after a partition": (view(at(40), at(40), at(40), FAST), (2.0, 2.01), 40),
    "that peer and the majority": (view(FAST, at(40), at(40), at(40)), None, NO_DOWNLOAD),
    "more work that cannot be measured": (blind(view(at(40), at(40), FAST)), None, 40),
    "a round of work that only an auxiliary peer has": (view(at(40), at(42), servers="0"), SAME, 42),
    "a model that the others have rejected": (view(at(90), DECLINING, DECLINING), BETTER, 40),
    "a model that one member has rejected wrongly": (view(at(90), DECLINING), SAME, "no-better"),
    "a rejected model that cannot be measured": (blind(view(at(90), DECLINING)), None, 40),
    "fewer critics than holders": (blind(view(at(90), at(90), DECLINING)), None, NO_DOWNLOAD),
    "a peer that has strayed": (strayed(view(at(40), at(41), at(41))), SAME, 41),
    "a healthy peer among ruined ones": (strayed(view(at(40), at(41), at(41))), WORSE, "worse"),
    "two peers that are far apart": (strayed(view(at(40), at(41))), SAME, "no-better"),
    "the same once they have compared": (replace(strayed(view(at(40), at(41))), has_compared=True), SAME, NO_DOWNLOAD),
    "the one with the higher training loss": (strayed(view(at(40), at(41)), lower_losses="0"), SAME, 41),
    "the same without a validation loss": (blind(strayed(view(at(40), at(41)), lower_losses="0")), None, 41),
    "its partner": (blind(strayed(view(at(41), at(40)))), None, NO_DOWNLOAD),
    "a partner with easier data": (strayed(view(at(40), at(41)), lower_losses="0"), WORSE, "worse"),
    "the ruined one of the two": (strayed(view(at(40), at(41))), BETTER, 41),
    "a server that has left the others behind": (
        strayed(view(replace(FAST, recent_tokens=90_000), at(40), at(40))),
        SAME,
        "no-better",
    ),
    "the one trained peer among newcomers": (view(at(900), *[FRESH] * 5), None, NO_DOWNLOAD),
    "a newcomer among newcomers": (view(FRESH, *[FRESH] * 4, at(900)), None, 900),
    "a newcomer and a finished run": (view(FRESH, worked(900, 500_000), FINAL), None, ROUNDS),
    "a newcomer and a rejected model": (view(FRESH, at(90), REJECTING, REJECTING), None, 40),
    "a newcomer and one false rejection": (view(FRESH, at(90), REJECTING), None, 90),
    "a missed end": (view(at(998), FINAL), (2.0, 2.1), ROUNDS),
    "a final model that measures worse": (view(at(998), FINAL), WORSE, "worse"),
    "an end that only the auxiliary peer has seen": (view(at(9), at(9), FINAL, servers="1"), SAME, ROUNDS),
    "an end with nearly the same work": (view(ended(2.0, 100_500), FINAL, ended(2.0)), SAME, ROUNDS),
    "an end with clearly less work": (view(ended(2.0, 120_000), FINAL), None, NO_DOWNLOAD),
    "the same, if all work is recent": (
        view(replace(ended(2.0, 120_000), recent_tokens=10**6), FINAL),
        None,
        NO_DOWNLOAD,
    ),
    "the same final model": (view(ended(1.0), FINAL, ended(2.0, 120_000)), None, NO_DOWNLOAD),
    "missing initial weights": (view(replace(FRESH, weights="missing"), FRESH), None, 0),
    "other initial weights with more work": (view(at(1), at(2, init_hash="b")), None, 2),
    "other initial weights with more holders": (view(at(2), *[at(1, init_hash="b")] * 2), None, NO_DOWNLOAD),
    "other initial weights with equal work": (view(at(2, init_hash="b"), at(2)), None, 2),
    "a rollback": (view(at(90), ROLLED_BACK, at(90), generation=7), (2.0, 4.0), 9),
    "the model from before a rollback": (view(ROLLED_BACK, at(90), generation=7), None, NO_DOWNLOAD),
    "a rollback that nobody has signed": (view(at(90), ROLLED_BACK), None, NO_DOWNLOAD),
}


@pytest.mark.parametrize(("swarm", "losses", "expected"), CASES.values(), ids=CASES)
def test_the_rule(swarm: SwarmView, losses: tuple[float, float] | None, expected: int | str) -> None:
    assert outcome(swarm, losses) == expected


LATER_ROUNDS = {
    "a fast peer returns to the slow one that has kept its model": (view(at(40), worked(90, 3900)), 90),
    "it returns to one that has to download its model": (view(FAST, at(90)), None),
    "it returns to several": (view(FAST, at(90), at(90)), None),
    "it is at their round already": (view(FAST, at(40), at(40)), None),
    "it has less work": (view(at(40), at(90), at(90)), None),
    "it has lost its weights": (view(replace(at(40), weights="missing"), worked(90, 3900)), None),
    "it has a partner": (view(at(40), at(40), worked(90, 3900)), None),
}


@pytest.mark.parametrize(("swarm", "expected"), LATER_ROUNDS.values(), ids=LATER_ROUNDS)
def test_the_peer_with_the_most_work_moves_to_the_round_of_the_others(swarm: SwarmView, expected: int | None) -> None:
    assert find_later_round(swarm) == expected


@given(st.lists(st.builds(at, st.integers(1, 60), init_hash=st.sampled_from("abc")), min_size=2, max_size=7))
def test_honest_peers_converge_on_the_model_with_the_most_work(peers: list[StateSummary]) -> None:
    furthest = max(each.round for each in peers)
    for turn in range(8 * len(peers)):
        index = turn % len(peers)
        swarm = view(peers[index], *peers[:index], *peers[index + 1 :])
        for challenger in find_challengers(swarm)[:1]:
            assert decide_replacement(swarm, challenger, 1, Losses(*SAME)).replaces
            peers[index] = challenger.group.summary
    assert len({each.init_hash for each in peers}) == 1
    assert min(each.round for each in peers) >= furthest - 3 * LAG


def test_only_the_holders_of_the_final_model_are_its_donors() -> None:
    (group,) = find_candidates(view(ended(3.0), FINAL, FINAL, ended(2.0), at(ROUNDS), servers="3"))
    assert group.holders == {"0", "1"}
