"""Catch up with the swarm, before training and during it.

    collect ballots ─► choose a model ─► download it ─► ask again ─► measure both models ─► replace
    `ballots`          `replacement`     `fetcher`                   `replacer`

A peer that is behind leaves the swarm until it has caught up, because its steps would be lost. It keeps training during
the download in two cases: if waiting has already failed, or if it has partners and only one member claims to be ahead.
Otherwise, any member could stop the whole swarm with a false claim.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from peer.errors import ConfigError
from peer.events import Skip, StateDecision
from peer.membership.final_model import FinalModel
from peer.membership.member_list import MemberList
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Member
from peer.net.records.summary import ID_PREFIX, MAX_REJECTED, NON_IID_ADVICE, Stage, StateSummary
from peer.replica.auxiliary import AuxiliaryReplica
from peer.statesync.ballots import collect_ballots, read_ballots
from peer.statesync.donors import Backoff, rank_donors
from peer.statesync.fetcher import Candidate, StateFetcher
from peer.statesync.replacement import (
    Cause,
    Challenger,
    Decision,
    find_challengers,
    find_later_round,
    find_unverifiable,
    is_contested,
)
from peer.statesync.replacer import StateReplacer
from peer.statesync.swarm_view import Group, SwarmView, find_groups
from peer.statesync.witnesses import MIN_WITNESSES
from peer.system import runtime
from peer.system.event_log import EventLog
from peer.system.home import Home
from peer.system.units import counted

MAX_DOWNLOADS = 6
"""Maximum number of states that a peer considers before it starts training."""

MIN_BACKOFF_S = 20.0
"""Shortest backoff from a rejected donor. It gives the other peers time to read this peer's record and to follow it."""

DOWNLOAD_SHARE = 0.2
"""Maximum fraction of training time spent on repeated state downloads."""

SEARCHES, SEARCH_PAUSE_S = 10, 3.0
"""Maximum number of donor searches by a peer without initial weights, and the delay between searches in seconds."""

BUSY_S, BUSY_ROUNDS = 600.0, 60
"""For each busy donor, a peer waits for `BUSY_S` seconds or `BUSY_ROUNDS` rounds, whichever is longer."""

MAX_AWAITED = 6
"""Maximum number of busy donors that add to the waiting time."""

OUTDATED = Decision(False, "outdated", "that model is no longer ahead")

logger = logging.getLogger(__name__)


class _Choice(NamedTuple):
    """A model to download, all of its holders, and those of them that can be asked for it, in order of preference."""

    group: Group
    holders: list[Member]
    donors: list[Member]


class StateSync:
    """Replaces a peer's state with that of other peers, according to the rule in `peer.statesync.replacement`.

    Attributes:
        final_model: Knows whether the run has ended in this peer's absence.
        is_busy: Whether `poll` is downloading or measuring a state.
        has_met_swarm: Whether a member has answered the last poll, and no model was left to download.
        obstacle: An explanation for the user if this peer has rejected another model, or if others have rejected its
            own. Otherwise, an empty string.
    """

    def __init__(self, members: MemberList, replacer: StateReplacer, home: Home, events: EventLog) -> None:
        self._members = members
        self._replacer = replacer
        self._replica = replacer.replica
        self._run = replacer.replica.run
        self._events = events
        self.fetcher = StateFetcher(members, self._replica, home, events, lambda donor: self._reject([donor]))
        self.final_model = FinalModel(members, self._run)
        self.is_busy = False
        self.has_met_swarm = False
        self.obstacle = ""
        # There is one backoff per generation and stage. The weights of a rollback and those at the end of the run are
        # new models, so earlier failures must not delay their download.
        self._backoffs = defaultdict[tuple[int, Stage], Backoff](Backoff)
        self._backoff = Backoff()  # that of the latest download
        # Spaces out the calls to members that hold another model, if their records do not show which side is ahead.
        self._ask_backoff = Backoff()
        self._last_seen: dict[str, StateSummary] = {}
        self._download_s = 0.0
        self._max_wait_s = 0.0  # how long the donors of the last attempt are worth waiting for
        # Whether training has stopped for a download that was not adopted. Further downloads then run during training.
        self._has_waited_in_vain = False
        self._has_warned_of_progress = False
        self._random = runtime.rng()

    # ------------------------------------------------------------------ before training

    async def catch_up(self) -> bool:
        """Look for a better state before training starts, and return whether a donor's state was adopted."""
        for _ in range(MAX_DOWNLOADS):
            if (candidate := await self._wait_for_donor()) is None:
                if self._has_waited_in_vain and await self._has_new_members():
                    continue
                break
            decision = await self._consider(candidate)
            if decision.replaces:
                self._has_waited_in_vain = False
                return True
            if decision.reason == "unmeasured":
                break
        return False

    async def download_initial_weights(self) -> None:
        """Download a state from another peer because the initial weights are not available locally.

        Raises:
            ConfigError: If no peer provides a state.
        """
        # An auxiliary peer keeps searching, because it runs on a server where nobody would restart it.
        for _ in itertools.count() if self._replica.is_auxiliary else range(SEARCHES):
            if await self.catch_up():
                return
            self.check_same_model()
            if self._members.network.is_isolated and not self._members.live:
                break
            await asyncio.sleep(SEARCH_PAUSE_S)
        raise ConfigError(
            "the initial weights of this run were not found on this machine and could not be downloaded "
            f"(known peers: {len(self._members.live)}); specify the folder that contains them with --init, or retry "
            "when peers are online"
        )

    def check_same_model(self) -> None:
        """Check that this peer's model is compatible with the swarm.

        Raises:
            ConfigError: If the model's tensor shapes are known to differ from those of every live peer. A single
                such peer causes only a warning.
        """
        mismatches = self.fetcher.mismatches
        if len(live := self._members.trainers) > 1 and all(each.peer_id in mismatches for each in live):
            raise ConfigError(f"{mismatches[live[0].peer_id]}; build the same model as the other peers")

    async def _has_new_members(self) -> bool:
        """Return whether members have appeared since the last lookup. A failing download can take a long time."""
        known = set(self._members.quorum.known)
        await self._members.refresh(voters=True)
        return not known.issuperset(self._members.quorum.known)

    async def _wait_for_donor(self) -> Candidate | None:
        """Download a state, and wait for its donors if they are busy or silent."""
        pauses = Backoff()
        busy_since_s = None
        while (candidate := await self.fetch(is_waiting=True)) is None:
            busy_since_s = busy_since_s or runtime.monotonic()
            if runtime.monotonic() - busy_since_s >= self._max_wait_s:
                break
            logger.info("%s cannot serve this peer yet; retrying shortly", counted(self.fetcher.busy_donors, "donor"))
            # Add jitter so that waiting peers do not all retry at the same time.
            await asyncio.sleep(pauses.take_pause() * self._random.uniform(0.5, 1.5))
        return candidate

    # ------------------------------------------------------------------ during training

    async def poll(self, min_stage: Stage = Stage.TRAINING, can_wait: bool = False) -> bool:
        """Adopt a better state if the records suggest that there is one whose holders have reached `min_stage`.

        Returns:
            Whether this peer should instead stop training and call `catch_up`. Always False unless `can_wait` is set.
        """
        records = read_ballots(self._members, self._replica)
        view = self._view(records)
        self._end_round_with_partners(view)
        if rejections := view.count_rejections([self._members.peer_id], view.own):
            advice = "" if self._run.exchange.non_iid else f". {NON_IID_ADVICE}"
            self.obstacle = f"this peer's model was rejected by {counted(rejections, 'other peer')}{advice}"
        if not (challengers := self._find_challengers(view)):
            self._has_waited_in_vain = False
            if not find_unverifiable(view):
                self._set_rejected(())
        choice = self._choose(records, challengers) or await self._ask_if_undecided(view)
        if choice is None or not choice.donors:
            self._backoff.reset_pause()
            if records:
                await self.fetcher.delete()
            return False
        backoff = self._backoff = self._backoff_of(choice.group.summary)
        if choice.group.summary.stage < min_stage or runtime.monotonic() < backoff.next_s:
            return False
        try:
            self.is_busy = True
            if can_wait and not self._has_waited_in_vain and await self._ask(is_waiting=True) is not None:
                return True
            if (candidate := await self.fetch()) is not None:
                await self._consider(candidate)
            return False
        finally:
            self.is_busy = False
            pause_s = backoff.take_pause() * self._random.uniform(1, 1.5)
            backoff.next_s = max(backoff.next_s, runtime.monotonic() + pause_s)

    async def _ask_if_undecided(self, view: SwarmView) -> _Choice | None:
        """Ask the members for their current summaries from time to time, if another model may be ahead of this one.

        Records can be too old to show that. Each side compares its present count with the other side's last record, so
        both may believe that they are ahead.
        """
        clock = self._replica.clock
        # A model whose record shows at least this count may have overtaken this peer's since the record was written.
        min_tokens = view.own.tokens - 2 * self._members.record_age_s * (clock.work_per_s + clock.others_per_s)
        apart = [each for each in view.others.values() if not view.can_average(view.own, each)]
        if not (any(each.tokens >= min_tokens for each in apart) or find_later_round(view)):
            self._ask_backoff.reset_pause()
            return None
        if runtime.monotonic() < self._ask_backoff.next_s:
            return None
        self._ask_backoff.next_s = runtime.monotonic() + self._ask_backoff.take_pause() * self._random.uniform(1, 1.5)
        return await self._ask(is_waiting=False)

    async def check_rejections(self) -> None:
        """Return an auxiliary peer to its fallback if more members have rejected its present model than train it.

        An auxiliary peer cannot measure a loss, so this is how it recovers after it has followed a dishonest member.
        """
        if isinstance(self._replica, AuxiliaryReplica) and (fallback := self._replica.fallback) is not None:
            view = self._view(read_ballots(self._members, self._replica))
            if view.count_rejections([self._members.peer_id], view.own) > len(view.partners):
                await self._replacer.fall_back(fallback)

    def _end_round_with_partners(self, view: SwarmView) -> None:
        """End this peer's round if a partner has ended it, and there has been time for that."""
        own = view.own
        if (round_s := self._run.round_seconds) and view.now_s - own.start_s >= own.round * round_s:
            partners = view.partners
            if any(each.round > own.round for each in self._members.live if each.peer_id in partners):
                self._replica.queue.send("end round", partial(self._replica.clock.cut_short, own.round))

    def retry_donors(self) -> None:
        """Reset all backoffs. This peer has finished training, so further downloads no longer cost training time."""
        self._backoffs.clear()

    # ------------------------------------------------------------------ choosing and downloading

    async def fetch(self, is_waiting: bool = False) -> Candidate | None:
        """Ask the members, and download a model that is ahead of this peer's. A partial download is resumed.

        Args:
            is_waiting: Whether training waits for the result.

        Returns:
            The state and its donors, or None if no download is needed or no donor has provided a state.

        Raises:
            ConfigError: If the download cannot be stored, and training waits for it because it has no other weights.
        """
        self._max_wait_s = 0.0
        self.fetcher.busy_donors = 0
        if (choice := await self._ask(is_waiting)) is None:
            return None
        # Assume that the wait fails. `catch_up` clears this flag once the model has been adopted.
        self._has_waited_in_vain |= is_waiting
        # No holder can be reached. If the holders have died, their records expire within `LIFE_S`. A peer without
        # trained weights waits longer, in case they are alive but cannot be dialed at the moment.
        if not choice.donors:
            self.fetcher.busy_donors = len(choice.holders)
            self._max_wait_s = BUSY_S * min(len(choice.holders), MAX_AWAITED) if self._needs_state else LIFE_S
            return None
        self._backoff = self._backoff_of(choice.group.summary)
        # If a state from several donors is rejected, only witnesses can tell which donor is at fault. With too few
        # holders for that, the donors are tried one at a time after a rejection.
        is_suspect = any(self._backoff.count(each.peer_id) for each in choice.holders)
        can_mix = len(choice.holders) > MIN_WITNESSES or not is_suspect
        try:
            candidate = await self.fetcher.fetch(choice.donors, choice.holders, can_mix)
        except ConfigError as error:
            if is_waiting and self._replica.status.weights != "trained":
                raise
            self._events.write(Skip(None, "failed", "state-sync", str(error)))
            await self.fetcher.delete()  # This peer's own checkpoints are more important.
            return None
        busy_s = max(BUSY_S, BUSY_ROUNDS * (self._run.round_seconds or 0.0))
        self._max_wait_s = busy_s * min(self.fetcher.busy_donors, MAX_AWAITED)
        if candidate is not None:
            self._download_s = candidate.seconds
            if not is_waiting:  # A download before training has not used any training time.
                self._backoff.next_s = runtime.monotonic() + candidate.seconds * (1 / DOWNLOAD_SHARE - 1)
        return candidate

    async def _ask(self, is_waiting: bool) -> _Choice | None:
        """Ask the members for their current summaries, and choose a model to download or a round to move to."""
        voters, answers = await collect_ballots(self._members, self._replica)
        view = self._view(voters)
        if any(is_contested(view, each) and each.summary.tokens > view.own.tokens for each in find_groups(view)):
            records = await self._members.find_last_records()
            self._last_seen = {each.peer_id: each.summary for each in records if self._is_possible(each)}
            view = self._view(voters)
        challengers = self._find_challengers(view)
        if not self._replica.is_auxiliary:
            if declined := find_unverifiable(view):
                self._set_rejected(name for each in declined for name in each.holders)
            may_move = not (view.partners or self._choose(voters, challengers))
            if may_move and (round := find_later_round(self._view(answers))):
                logger.info("moving to round %d of the other peers, and keeping this peer's model", round)
                self._move_to(round)
        # While training waits, a single member could stall this peer with false claims. Models with one holder are
        # therefore tried last. If this peer has partners that contest such a claim, it is left to `poll`.
        if is_waiting:
            lone = [each for each in challengers if each.group.sole_trainer and not is_contested(view, each.group)]
            # A peer without trained weights starts with the one that claims the least work. It then has a trained model
            # against which it can measure the bolder claims.
            lone = lone[::-1] if view.needs_state else lone
            challengers = [each for each in challengers if not each.group.sole_trainer] + lone
            # Damage is only a suspicion until it has been measured, so it is no reason to stop training.
            challengers = [each for each in challengers if each.cause is not Cause.DAMAGED]
        choice = self._choose(voters, challengers)
        self.has_met_swarm = choice is None and any(map(self._is_possible, answers))
        return choice

    def _move_to(self, round: int, gap_tokens: int = 0) -> None:
        """Call `Replica.set_round` after the current step, unless the state has been replaced by then."""
        replica = self._replica
        status = replica.status

        def move() -> None:
            if replica.revision == status.revision and not replica.status.is_final:
                passed = replica.clock.round - status.round  # A slow step delays this command.
                last = replica.clock.amendment.last_round(self._run.rounds)
                replica.set_round(min(round + passed, last), gap_tokens)

        replica.queue.send("round", move)

    @property
    def _needs_state(self) -> bool:
        return self._replacer.view.needs_state

    def _view(self, voters: Sequence[Member]) -> SwarmView:
        others = {each.peer_id: each.summary for each in voters if self._is_possible(each)}
        view = self._replacer.view
        return replace(
            view,
            finishers=tuple(self.final_model.find_finishers(view.own, view.origin).values()),
            others=others,
            now_s=self._members.now(),
            last_seen=self._last_seen,
            peer_id=self._members.peer_id,
        )

    def _find_challengers(self, view: SwarmView) -> list[Challenger]:
        challengers = find_challengers(view)
        if isinstance(replica := self._replica, AuxiliaryReplica) and not view.needs_state:
            return [each for each in challengers if _may_follow(replica, each)]
        return challengers

    def _is_possible(self, voter: Member) -> bool:
        is_possible = self._members.is_possible(voter.summary)
        if not (is_possible or self._has_warned_of_progress):
            self._has_warned_of_progress = True
            logger.warning(
                f"ignoring the model of peer {voter.peer_id[:8]}: it reports more progress than is possible since the "
                "run was created. If it is honest, the organizer's clock was wrong, and the organizer's peer corrects "
                "that while it is online"
            )
        return is_possible

    def _choose(self, voters: Sequence[Member], challengers: Sequence[Challenger]) -> _Choice | None:
        """Return the first model that has holders whose state has not just been rejected.

        The donor of an incomplete download is listed first, and then the auxiliary peers. Donors that have been
        rejected before are listed last.
        """
        for group, _, _ in challengers:
            backoff = self._backoff_of(group.summary)
            holders = [each for each in voters if each.peer_id in group.holders]
            if ready := [each for each in holders if not backoff.is_resting(each.peer_id, runtime.monotonic())]:
                donors = rank_donors(ready, self._members.peer_id, self._run.exchange.max_lag)
                donors.sort(key=lambda each: not self._members.is_auxiliary(each.peer_id))
                donors.sort(key=lambda each: (backoff.count(each.peer_id), each.peer_id != self.fetcher.donor))
                order = self._members.amendment.rollback
                # A loss cannot verify a rollback. Without enough witnesses either, prefer the organizer's peer as the
                # only donor.
                if order and self._needs_state and len(donors) <= MIN_WITNESSES:
                    donors = [each for each in donors if each.peer_id == order.donor] or donors
                return _Choice(group, holders, donors)
        return None

    def _backoff_of(self, model: StateSummary) -> Backoff:
        return self._backoffs[model.generation, model.stage]

    def _reject(self, donors: Iterable[str], is_certain: bool = True) -> None:
        """Record that the state of some donors was rejected.

        If `is_certain` is False, it is unknown which of them is at fault, so they are ranked last instead of skipped.
        """
        lag_s = self._run.exchange.max_lag * self._replica.status.round_s
        backoff_s = max(MIN_BACKOFF_S, 2 * lag_s, self._download_s / DOWNLOAD_SHARE)
        for donor in donors:
            # An auxiliary peer is skipped only briefly, because it returns to its fallback once members reject its
            # model.
            rest_s = LIFE_S if self._members.is_auxiliary(donor) else backoff_s
            self._backoff.reject([donor], runtime.monotonic(), rest_s if is_certain else 0.0)

    def _set_rejected(self, holders: Iterable[str]) -> None:
        """Publish whose model this peer has declined, for its holders and for the peers that cannot measure it."""
        ordered = sorted(holders, key=lambda each: (not self._members.is_auxiliary(each), each))
        rejected = tuple(each[:ID_PREFIX] for each in ordered[:MAX_REJECTED])
        if rejected != self._replica.summary.rejected:
            self._replica.queue.send("rejected", partial(self._replica.record_rejected, rejected))

    # ------------------------------------------------------------------ measuring and replacing

    async def _consider(self, candidate: Candidate) -> Decision:
        """Ask the members again, apply the replacement rule to a downloaded state, and delete the download."""
        replica = self._replica
        voters, _ = await collect_ballots(self._members, replica)
        view = self._view([candidate.donor, *voters])  # The donor may have left.
        challenger = next((each for each in self._find_challengers(view) if _is_source(each.group, candidate)), None)
        group = challenger.group if challenger else None
        measuring_s = 0.0

        def consider(cancelled: Callable[[], bool]) -> Decision:
            nonlocal measuring_s
            began_s = replica.clock.now()
            decision = OUTDATED
            if challenger is not None:
                decision = self._replacer.consider(candidate.state, challenger, candidate.is_confirmed, cancelled)
            measuring_s = replica.clock.now() - began_s
            self._log_decision(decision, candidate)
            return decision

        try:
            with self._replacer.suspend_exchanges():
                decision = await replica.queue.run(consider)
        finally:
            # Always delete the file. If this task is cancelled, the training thread may still adopt the tensors that
            # are mapped from it, so a later download must not write to the same file.
            await self.fetcher.delete()
        was_contested = group is not None and is_contested(view, group)
        if group is not None and decision.replaces:
            await self._follow_holders(group, measuring_s + 2 * replica.status.step_s)
        if group is not None and decision.replaces and was_contested:
            # Back off although the model was adopted. A member can pass the measurement with a copy of the swarm's own
            # model, and could otherwise cause one download after another by claiming more work each time.
            self._reject(group.holders)
        elif not decision.replaces and decision.reason != "unmeasured":
            suspects = group.holders if group and candidate.is_confirmed else candidate.sources
            self._reject(suspects, is_certain=candidate.is_confirmed or len(suspects) == 1)
            if decision.reason in ("worse", "non-finite") or (was_contested and decision.reason == "unproven"):
                self._set_rejected(group.holders if group else suspects)
        return decision

    async def _follow_holders(self, group: Group, delay_s: float) -> None:
        """Move on to the round that the holders of an adopted model have reached while this peer was measuring it."""
        if delay_s < (self._run.round_seconds or self._replica.status.round_s) or group.summary.is_done:
            return
        _, answers = await collect_ballots(self._members, self._replica)
        view = self._view([each for each in answers if each.peer_id in group.holders])
        for present in find_groups(view)[:1]:
            round = min(present.summary.round, group.summary.round + self._run.limits.max_rounds(delay_s))
            if round > view.own.round:
                self._move_to(round, present.summary.tokens - view.own.tokens)

    def _log_decision(self, decision: Decision, candidate: Candidate) -> None:
        donor = candidate.donor.peer_id
        round = self._replica.clock.round
        outcome = f"continuing at round {round} with" if decision.replaces else "rejected"
        others = f" and {counted(len(helpers), 'other')}" if (helpers := candidate.sources - {donor}) else ""
        detail = f"{outcome} the weights of peer {donor[:8]}{others}: {decision.detail}"
        if decision.reason == "worse" and not self._needs_state:
            detail += ". To use that model anyway, join with a new --home"
            if self._run.organizer:
                detail += "; the organizer can make its holders give it up with `peer run rollback`"
        if decision.reason == "worse" and not self._run.exchange.non_iid:
            detail += f". {NON_IID_ADVICE}"
        self.obstacle = f"this peer has {detail}" if decision.reason == "worse" else ""
        self._events.write(StateDecision(round, donor, decision.replaces, str(decision.reason), detail))


def _may_follow(replica: AuxiliaryReplica, challenger: Challenger) -> bool:
    """Return whether an auxiliary peer, which cannot measure a model, may take it on the word of its holders."""
    group = challenger.group
    if group.sole_trainer is None:
        return True
    return challenger.margin > 0 and replica.allows_claim(group.sole_trainer, group.summary)


def _is_source(group: Group, candidate: Candidate) -> bool:
    state = candidate.state
    is_same_model = (state.generation, state.init_hash[:16]) == (group.summary.generation, group.summary.init_hash)
    return is_same_model and candidate.donor.peer_id in group.holders
