"""Random swarm histories, driven by the daemon's own replacement, recovery and retention code.

A model is reduced to its training work, which determines its loss, and a position that converges only through averaging
and replacement. Network, training and disk are simulated; the decision logic is real.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from statistics import median_low

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from peer.core.summary import RoundLimits, StateSummary, WeightsStatus, check_partner
from peer.core.validation import Validation
from peer.statesync.replacement import Decision, RecoveryPolicy, ReplacementPolicy, SwarmView
from peer.storage.retention import CheckpointInfo, Kind, current_best, plan_retention

LIMITS = RoundLimits(max_lag=3, min_round_s=1.0)
PATIENCE_S, SETTLE_ROUNDS, DISK_BYTES = 6.0, 300, 4
SPEEDS = {"ann": 1.0, "ben": 1.0, "cat": 0.5, "dan": 0.02, "fay": 3.0}
NAMES = st.sampled_from(list(SPEEDS))


@dataclass(frozen=True)
class Model:
    work: float = 0.0
    position: float = 0.0

    @property
    def loss(self) -> float:
        return 1.5 + 4 / math.sqrt(1 + self.work)


@dataclass(frozen=True, kw_only=True)
class Saved(CheckpointInfo):
    model: Model
    round: int


@dataclass
class Peer:
    policy: ReplacementPolicy
    speed: float
    started_s: float
    model: Model
    round: int = 0
    generation: int = 0
    known_generation: int = 0
    status: WeightsStatus = "initial"
    validation: Validation | None = None
    online: bool = False
    side: bool = False
    disk: list[Saved] = field(default_factory=list)
    recovery: RecoveryPolicy = field(default_factory=RecoveryPolicy)


class Histories(RuleBasedStateMachine):
    """Up to five honest peers and one dishonest peer."""

    policy = ReplacementPolicy

    def __init__(self) -> None:
        super().__init__()
        self.now_s, self.best_loss, self.generation = 0.0, math.inf, 0
        self.peers: dict[str, Peer] = {}
        self.lie: tuple[StateSummary, Model] | None = None

    # ------------------------------------------------------------------ rules

    @initialize(names=st.lists(NAMES, min_size=2, unique=True), rounds=st.integers(0, 30))
    def start(self, names: list[str], rounds: int) -> None:
        for name in names:
            self.join(name)
        self.train(rounds)

    @rule(name=NAMES)
    def join(self, name: str) -> None:
        """Join for the first time, or return with a stale checkpoint."""
        policy = self.policy(PATIENCE_S)
        peer = self.peers.setdefault(name, Peer(policy, SPEEDS[name], self.now_s, Model(position=len(self.peers))))
        if not peer.online:
            peer.online, peer.policy, peer.recovery = True, policy, RecoveryPolicy()
            peer.model, peer.round, peer.status = Model(position=peer.model.position), 0, "initial"
            if latest := self.latest(peer):
                self.load(peer, latest)
            self.follow(peer, is_returning=True)

    @rule(name=NAMES)
    def leave(self, name: str) -> None:
        if name in self.peers:
            self.peers[name].online = False

    @rule(seconds=st.sampled_from([0, 10, 10_000]), first=NAMES, rounds=st.integers(0, 45))
    def all_go_offline(self, seconds: int, first: str, rounds: int) -> None:
        for name in self.peers:
            self.leave(name)
        self.now_s += seconds
        self.join(first)
        self.train(rounds)

    @rule(names=st.sets(NAMES))
    def partition(self, names: set[str]) -> None:
        for name, peer in self.peers.items():
            peer.side = name in names

    @rule(rounds=st.integers(1, 15))
    def train(self, rounds: int) -> None:
        for _ in range(rounds):
            self.take_round(drift=0.1)

    @rule(name=NAMES, anchor_too=st.booleans())
    def weights_become_nan(self, name: str, anchor_too: bool) -> None:
        if (peer := self.peers.get(name)) is None or not peer.online or peer.status != "trained":
            return
        peer.status = "missing"
        for source in peer.recovery.record_failure(peer.round):
            if source == "anchor" and not anchor_too:
                peer.status = "trained"
            elif saved := {"latest": self.latest(peer), "best": current_best(peer.disk)}.get(source):
                self.load(peer, saved)
            elif source == "donor":
                self.follow(peer)
            if peer.status == "trained":
                return
        peer.online = False

    @rule(
        round=st.sampled_from([0, 7, 60, 4965]),
        loss=st.sampled_from([0.01, 2.5, 9.0]),
        dataset=st.sampled_from(["run", "other"]),
        copy_of=st.none() | NAMES,
    )
    def tell_a_lie(self, round: int, loss: float, dataset: str, copy_of: str | None) -> None:
        """Claim any round and loss, and serve untrained weights or a copy of an honest peer's."""
        model = self.peers[copy_of].model if copy_of in self.peers else Model()
        self.lie = StateSummary(round, self.generation, self.now_s, Validation(loss, round, dataset)), model

    @rule(index=st.integers(0, 3))
    def roll_back(self, index: int) -> None:
        organizer = next(iter(self.peers.values()))
        if organizer.online and organizer.disk:
            saved = organizer.disk[index % len(organizer.disk)]
            self.generation = organizer.known_generation = self.generation + 1
            self.save(organizer, "replaced")
            self.load(organizer, replace(saved, generation=self.generation))
            self.save(organizer, "regular")
            self.rollback = organizer.disk[0]

    # ------------------------------------------------------------------ invariants

    @invariant()
    def the_best_validated_model_is_on_an_honest_disk(self) -> None:
        losses = [saved.model.loss for peer in self.peers.values() for saved in peer.disk]
        assert min(losses, default=math.inf) <= self.best_loss, "the best model is lost"

    @invariant()
    def the_elapsed_time_explains_every_round(self) -> None:
        assert all(peer.round <= 1.05 * self.now_s + 5 for peer in self.peers.values()), "impossible round"

    def teardown(self) -> None:
        """Connect all peers, which must converge to one model while the dishonest peer keeps lying."""
        self.partition(set())
        for name in self.peers:
            self.join(name)
        for _ in range(SETTLE_ROUNDS):
            self.take_round(drift=0.0)
            positions = [peer.model.position for peer in self.peers.values()] or [0.0]
            rounds = [peer.round for peer in self.peers.values()] or [0]
            has_followed = all(peer.generation == self.generation for peer in self.peers.values())
            if (
                has_followed
                and max(positions) - min(positions) < 1e-3
                and max(rounds) - min(rounds) <= 2 * LIMITS.max_lag
            ):
                return self.the_best_validated_model_is_on_an_honest_disk()
        raise AssertionError(f"the peers stay apart: {[self.summary(peer) for peer in self.peers.values()]}")

    # ------------------------------------------------------------------ the daemon, without I/O

    def take_round(self, drift: float) -> None:
        self.now_s += 1
        online = [peer for peer in self.peers.values() if peer.online]
        for peer in online:
            peer.model = Model(peer.model.work + peer.speed, peer.model.position + drift * peer.speed)
            peer.round, peer.status = peer.round + 1, "trained"
        for one, other in itertools.combinations(online, 2):
            is_near = one.side == other.side and LIMITS.are_near(one.round, other.round)
            if is_near and check_partner(self.summary(one), self.summary(other)) is None:
                work, position = one.model.work + other.model.work, one.model.position + other.model.position
                one.model = other.model = Model(work / 2, position / 2)
        for peer in online:
            is_due = peer.validation is None or peer.round % math.ceil(0.2 / peer.speed + 1) == 0
            self.save(peer, "regular", measure=is_due)
        for peer in online:
            self.follow(peer)

    def follow(self, peer: Peer, is_returning: bool = False) -> None:
        """Mirror `StateSync.poll`."""
        seen = {name: each for name, each in self.peers.items() if each.online and each.side == peer.side}
        peer.known_generation = max(each.known_generation for each in seen.values())
        if peer is next(iter(self.peers.values())) and peer.generation < self.generation:
            self.load(peer, self.rollback)
        offers = {"eve": self.lie} if self.lie else {}
        offers |= {name: (self.summary(each), each.model) for name, each in seen.items() if each is not peer}
        claims = {name: claim for name, (claim, _) in offers.items()}
        best = saved.validation if (saved := current_best(peer.disk)) else None
        view = SwarmView(self.summary(peer), claims, peer.known_generation, LIMITS, best, is_returning)
        if not (donors := peer.policy.find_donors(view, self.now_s)):
            return
        donor = min(donors, key=donors.__getitem__)  # the dishonest peer is asked first
        claim, model = offers[donor]
        if peer.status == "trained":
            self.save(peer, "best", measure=True)
        measured = Validation(model.loss, peer.round, "run")
        decision = peer.policy.decide(replace(view, own=self.summary(peer)), donor, measured, self.now_s)
        if decision.action == "replace" and peer.status == "trained":
            self.check_replacement(peer, model)
            self.save(peer, "replaced")
        peer.round, peer.started_s = decision.round, self.now_s - decision.age_s
        if decision.action == "replace":
            peer.model, peer.generation, peer.status = model, claim.generation, "trained"
            peer.validation = replace(measured, round=peer.round)
            self.save(peer, "regular")

    def check_replacement(self, peer: Peer, model: Model) -> None:
        assert model.loss <= peer.model.loss or peer.generation < peer.known_generation, "replaced by a worse model"

    def summary(self, peer: Peer) -> StateSummary:
        return StateSummary(peer.round, peer.generation, self.now_s - peer.started_s, peer.validation, peer.status)

    def save(self, peer: Peer, kind: Kind, measure: bool = False) -> None:
        if measure:
            peer.validation = Validation(peer.model.loss, peer.round, "run")
            self.best_loss = min(self.best_loss, peer.model.loss)
        saved = Saved(
            time=self.now_s,
            weights_bytes=1,
            kind=kind,
            validation=peer.validation,
            measured=measure,
            model=peer.model,
            round=peer.round,
            generation=peer.generation,
        )
        peer.disk = self.prune([saved, *peer.disk])

    def prune(self, disk: list[Saved]) -> list[Saved]:
        return list(itertools.compress(disk, plan_retention(disk, DISK_BYTES)))

    def latest(self, peer: Peer) -> Saved | None:
        return next((saved for saved in peer.disk if saved.kind == "regular"), None)

    def load(self, peer: Peer, saved: Saved) -> None:
        peer.model, peer.round, peer.generation = saved.model, saved.round, saved.generation
        peer.validation, peer.status = saved.validation, "trained"


def run_histories(machine: type[Histories], count: int, derandomize: bool = True) -> None:
    options = settings(
        max_examples=count,
        stateful_step_count=15,
        derandomize=derandomize,
        phases=list(Phase) if machine is Histories else [Phase.generate],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(machine, settings=options)


@pytest.mark.parametrize("count", [60, pytest.param(1000, marks=pytest.mark.slow)])
def test_no_history_loses_the_best_model_or_leaves_connected_peers_diverged(count: int) -> None:
    run_histories(Histories, count, derandomize=count < 1000)


class HighestRoundWins(ReplacementPolicy):
    """The rule of version 0.1: a peer far behind the median adopts another state without validating it."""

    def find_donors(self, view: SwarmView, now_s: float) -> dict[str, int]:
        threshold = view.own.round + (view.limits.max_lag if view.own.weights == "trained" else 0)
        honest = {name: other.round for name, other in view.others.items() if name != "eve"}  # fails without attacks
        is_behind = honest and median_low(honest.values()) > threshold
        return {name: -round for name, round in honest.items()} if is_behind else {}

    def decide(
        self, view: SwarmView, donor: str, measured: Validation | None, now_s: float, helpers: Collection[str] = ()
    ) -> Decision:
        return Decision("replace", "behind", "", view.others[donor].round, view.own.age_s)


class OldRule(Histories):
    policy = HighestRoundWins

    def roll_back(self, index: int) -> None:
        """Version 0.1 had no rollback."""

    def weights_become_nan(self, name: str, anchor_too: bool) -> None:
        """Version 0.1 had no recovery."""

    def teardown(self) -> None:
        """Only the invariants are checked."""


class OldRuleAndRetention(OldRule):
    def check_replacement(self, peer: Peer, model: Model) -> None:
        """Let the history continue until the disks are overwritten."""

    def prune(self, disk: list[Saved]) -> list[Saved]:
        return [saved for saved in disk if saved.kind == "regular"][:2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "failure"), [(OldRule, "replaced by a worse model"), (OldRuleAndRetention, "the best model is lost")]
)
def test_the_same_histories_break_the_rule_that_the_highest_round_wins(machine: type[Histories], failure: str) -> None:
    with pytest.raises(AssertionError, match=failure):
        run_histories(machine, 2000)
