"""Catch up with the swarm, before training and during it.

    collect ballots ─► choose a model ─► download it ─► ask again ─► measure both models ─► replace
    `ballots`          `replacement`     `fetcher`                   `replacer`

A peer that is behind leaves the swarm until it has caught up, because its steps would be lost. If waiting has already
failed, it keeps training during further downloads.
"""

import asyncio
import itertools
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from peer.errors import ConfigError
from peer.events import Alarm, Skip, StateDecision
from peer.membership.member_list import MemberList
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Member
from peer.net.records.summary import ID_PREFIX, MAX_REJECTED, NON_IID_ADVICE, StateSummary
from peer.progress.stage import Stage
from peer.statesync.ballots import collect_ballots, read_ballots
from peer.statesync.donors import DownloadBackoff, rank_donors
from peer.statesync.fetcher import Candidate, StateFetcher
from peer.statesync.replacement import Cause, Challenger, Decision, find_challengers, find_later_round
from peer.statesync.replacer import StateReplacer
from peer.statesync.straying import SETTLING_ROUNDS, Straying
from peer.statesync.swarm_view import Group, SwarmView, find_groups
from peer.system import runtime
from peer.system.event_log import EventLog
from peer.system.home import Home
from peer.system.tasks import cleaning_up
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
IMPOSSIBLE = Decision(False, "impossible", "that model holds more work than has been possible since the run began")

_OWN_FAULTS = ("unmeasured", "unsaved")
"""Reasons for declining a model that are not due to that model."""

logger = logging.getLogger(__name__)


class _Choice(NamedTuple):
    """A model to download, all of its holders, and those of them that can be asked for it, in order of preference."""

    group: Group
    holders: list[Member]
    donors: list[Member]


class StateSync:
    """Replaces a peer's state with that of other peers, according to the rule in `peer.statesync.replacement`.

    Args:
        has_strayed: Function that returns whether most partners are too far from this peer to average with it.

    Attributes:
        is_busy: Whether `poll` is downloading or measuring a state.
        has_met_swarm: Whether a member has answered the last poll, and no model was left to download.
        obstacle: An explanation for the user if this peer has rejected another model, or if others have rejected its
            own. Otherwise, an empty string.
        disk_problem: Why the model that this peer needs cannot be stored, or an empty string.
    """

    def __init__(
        self,
        members: MemberList,
        replacer: StateReplacer,
        home: Home,
        events: EventLog,
        has_strayed: Callable[[], bool] = bool,
    ) -> None:
        self._members = members
        self._replacer = replacer
        self._replica = replacer.replica
        self._run = replacer.replica.run
        self._events = events
        self.fetcher = StateFetcher(members, self._replica, home, events, lambda donor: self._reject([donor]))
        self._has_strayed = has_strayed
        self._straying = Straying()
        self.is_busy = False
        self.has_met_swarm = False
        self.obstacle = ""
        self.disk_problem = ""
        # There is one backoff per generation and stage. The weights of a rollback and those at the end of the run are
        # new models, so earlier failures must not delay their download.
        self._backoffs = defaultdict[tuple[int, Stage], DownloadBackoff](DownloadBackoff)
        self._backoff = DownloadBackoff()  # that of the latest download
        # Spaces out the calls to members that hold another model, if their records do not show which side is ahead.
        self._ask_backoff = DownloadBackoff()
        self._download_s = 0.0
        self._rejections = 0
        self._max_wait_s = 0.0  # how long the donors of the last attempt are worth waiting for
        # Whether training has stopped for a download that was not adopted. Further downloads then run during training.
        self._has_waited_in_vain = False
        self._has_warned_of_progress = False
        self._random = runtime.rng()

    # ------------------------------------------------------------------ before training

    async def catch_up(self) -> bool:
        """Look for a better state before training starts, and return whether a donor's state was adopted."""
        for _ in range(MAX_DOWNLOADS):
            rejections = self._rejections
            if (candidate := await self._wait_for_donor()) is None:
                # There may be another model if a donor has sent invalid data, or if the attempt has taken long.
                if self._rejections > rejections or (self._has_waited_in_vain and await self._has_new_members()):
                    continue
                break
            decision = await self._consider(candidate)
            if decision.replaces:
                self._has_waited_in_vain = False
                return True
            if decision.reason in _OWN_FAULTS:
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
        pauses = DownloadBackoff()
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
        """Adopt a better state if the records suggest that there is one of which a holder has reached `min_stage`.

        Returns:
            Whether this peer should instead stop training and call `catch_up`. Always False unless `can_wait` is set.
        """
        records = read_ballots(self._members, self._replica)
        view = self._view(records)
        latest_round = max(each.round for each in (view.own, *view.others.values()))
        self._straying = self._straying.advance(latest_round, self._has_strayed())
        self._end_round_with_partners(view)
        if rejections := len(view.find_critics([view.peer_id], view.own)):
            self.obstacle = f"this peer's model was rejected by {counted(rejections, 'other peer')}. {NON_IID_ADVICE}"
        if not (challengers := find_challengers(view)):
            self._has_waited_in_vain = False
            self._set_disk_problem("")
            # A worse model stays rejected while it is offline, so that it does not keep the run from ending.
            online = {each.peer_id[:ID_PREFIX] for each in records}
            self._set_rejected(set(view.own.rejected) - online)
        choice = self._choose(records, challengers) or await self._ask_if_undecided(view)
        if choice is None or not choice.donors:
            self._backoff.reset_pause()
            if records:
                await self.fetcher.delete()
            return False
        backoff = self._backoff = self._backoff_of(choice.group.summary)
        if all(each.summary.stage < min_stage for each in choice.holders) or runtime.monotonic() < backoff.next_s:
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

    def _end_round_with_partners(self, view: SwarmView) -> None:
        """End this peer's round if a partner has ended it."""
        round = view.own.round
        if any(each.round > round for each in self._members.live if each.peer_id in view.partners):
            self._replica.queue.send("end round", partial(self._replica.clock.cut_short, round))

    def retry_donors(self) -> None:
        """Reset all backoffs. This peer has finished training, so further downloads no longer cost training time."""
        self._backoffs.clear()
        self._straying = Straying(self._straying.first_round, self._straying.last_round)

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
        # If a state from several donors is rejected, trying them one at a time shows which of them is at fault.
        can_mix = not any(self._backoff.count(each.peer_id) for each in choice.holders)
        try:
            candidate = await self.fetcher.fetch(choice.donors, can_mix)
        except ConfigError as error:
            replica = self._replica
            is_stuck = replica.awaits_rollback and not replica.is_auxiliary
            if is_stuck or (is_waiting and replica.status.weights != "trained"):
                raise
            self._set_disk_problem(str(error))
            self._events.write(Skip(None, "failed", "state-sync", str(error)))
            await self.fetcher.delete()  # This peer's own checkpoints are more important.
            return None
        busy_s = max(BUSY_S, BUSY_ROUNDS * (self._run.round_seconds or 0.0))
        self._max_wait_s = busy_s * min(self.fetcher.busy_donors, MAX_AWAITED)
        if candidate is not None:
            self._set_disk_problem("")
            self._download_s = candidate.seconds
            if not is_waiting:  # A download before training has not used any training time.
                self._backoff.next_s = runtime.monotonic() + candidate.seconds * (1 / DOWNLOAD_SHARE - 1)
        return candidate

    def _set_disk_problem(self, problem: str) -> None:
        if bool(problem) != bool(self.disk_problem):
            self._events.write(Alarm("disk-full", bool(problem), problem or "no download is waiting for space anymore"))
        self.disk_problem = problem

    async def _ask(self, is_waiting: bool) -> _Choice | None:
        """Ask the members for their current summaries, and choose a model to download or a round to move to."""
        voters, answers = await collect_ballots(self._members, self._replica)
        view = self._view(voters)
        challengers = find_challengers(view)
        may_move = not (self._replica.is_auxiliary or view.partners or self._choose(voters, challengers))
        if may_move and (round := find_later_round(self._view(answers))):
            logger.info("moving to round %d of the other peers, and keeping this peer's model", round)
            self._move_to(round)
        if is_waiting:  # A suspicion that has yet to be measured is no reason to stop training.
            challengers = [each for each in challengers if each.cause not in (Cause.REJECTED, Cause.STRAYED)]
        choice = self._choose(voters, challengers)
        self.has_met_swarm = choice is None and any(map(self._is_possible, answers))
        return choice

    def _move_to(self, round: int, gap_tokens: int = 0) -> None:
        """Call `Replica.set_round` after the current step, unless the state has been replaced by then."""
        replica = self._replica
        status = replica.status

        def move() -> None:
            if replica.revision == status.revision and replica.stage < Stage.FINAL:
                passed = replica.clock.round - status.round  # A slow step delays this command.
                last = replica.clock.amendment.last_round(self._run.rounds)
                replica.set_round(min(round + passed, last), gap_tokens)

        replica.queue.send("round", move)

    @property
    def _needs_state(self) -> bool:
        return self._view([]).needs_state

    def _view(self, voters: Sequence[Member]) -> SwarmView:
        others = {each.peer_id: each.summary for each in voters if self._is_possible(each)}
        view = self._replacer.view
        return replace(
            view,
            amendment=self._members.amendment,  # The replica receives it only after its current step.
            finishers=tuple(self._members.find_finishers(view.own, view.origin).values()),
            others=others,
            has_strayed=self._has_strayed() and not self._straying.has_downloaded,
            has_compared=self._straying.has_compared,
            lower_losses=self._find_lower_losses(),
            peer_id=self._members.peer_id,
        )

    def _find_lower_losses(self) -> frozenset[str]:
        """Return `SwarmView.lower_losses`. A loss from before the peers parted says nothing about their weights."""
        min_round = self._straying.first_round + SETTLING_ROUNDS
        if self._replica.status.round < min_round or (own := self._replica.claims.loss) is None:
            return frozenset()
        losses = {each.peer_id: each.claims.loss for each in self._members.trainers if each.round >= min_round}
        return frozenset(name for name, loss in losses.items() if loss is not None and loss < own)

    def _is_possible(self, voter: Member) -> bool:
        is_possible = self._members.is_possible(voter.summary)
        if not (is_possible or self._has_warned_of_progress):
            self._has_warned_of_progress = True
            logger.warning(
                f"ignoring the model of peer {voter.peer_id[:8]}: it reports more progress than is possible since the "
                "run was created. If it is honest, the organizer's clock was ahead. Their peer corrects that while it "
                "is online, or else they can run: peer run amend --clock-error TIME"
            )
        return is_possible

    def _choose(self, voters: Sequence[Member], challengers: Sequence[Challenger]) -> _Choice | None:
        """Return the first model that has holders whose state has not just been rejected.

        A model whose holders are all out of reach is chosen only if there is no other. The donor of an incomplete
        download is listed first, and then the auxiliary peers. Donors that have been rejected before are listed last.
        """
        choices = []
        for group, _ in challengers:
            backoff = self._backoff_of(group.summary)
            holders = [each for each in voters if each.peer_id in group.holders]
            if ready := [each for each in holders if not backoff.is_resting(each.peer_id, runtime.monotonic())]:
                donors = rank_donors(ready, self._members.peer_id, self._run.exchange.max_lag)
                donors.sort(key=lambda each: not self._members.is_auxiliary(each.peer_id))
                donors.sort(key=lambda each: (backoff.count(each.peer_id), each.peer_id != self.fetcher.donor))
                choices.append(_Choice(group, holders, donors))
        return min(choices, key=lambda each: not each.donors, default=None)

    def _backoff_of(self, model: StateSummary) -> DownloadBackoff:
        return self._backoffs[model.generation, model.stage]

    def _reject(self, donors: Iterable[str], is_certain: bool = True) -> None:
        """Record that the state of some donors was rejected.

        If `is_certain` is False, it is unknown which of them is at fault, so they are ranked last instead of skipped.
        """
        lag_s = self._run.exchange.max_lag * self._replica.status.round_s
        backoff_s = max(MIN_BACKOFF_S, 2 * lag_s, self._download_s / DOWNLOAD_SHARE)
        self._rejections += 1
        for donor in donors:
            # An auxiliary peer is skipped only briefly, because it takes the model of the members that reject its own.
            rest_s = LIFE_S if self._members.is_auxiliary(donor) else backoff_s
            self._backoff.reject([donor], runtime.monotonic(), rest_s if is_certain else 0.0)

    def _set_rejected(self, holders: Iterable[str]) -> None:
        """Publish whose model this peer has measured as worse, for its holders and for peers that cannot measure."""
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
        challenger = next((each for each in find_challengers(view) if _is_source(each.group, candidate)), None)
        group = challenger.group if challenger else None
        measuring_s = 0.0

        def consider(cancelled: Callable[[], bool]) -> Decision:
            nonlocal measuring_s
            began_s = replica.clock.now()
            decision = OUTDATED
            if not self._members.is_possible(StateSummary(tokens=candidate.state.tokens)):
                decision = IMPOSSIBLE
            elif challenger is not None and (replica.stage < Stage.FINAL or replica.is_auxiliary):
                decision = self._replacer.consider(candidate.state, challenger, cancelled)
            measuring_s = replica.clock.now() - began_s
            self._log_decision(decision, candidate)
            return decision

        # Always delete the file. If this task is cancelled, the training thread may still adopt the tensors that are
        # mapped from it, so a later download must not write to the same file.
        async with cleaning_up(self.fetcher.delete):
            with self._replacer.suspend_exchanges():
                decision = await replica.queue.run(consider)
        if challenger is not None and view.has_strayed and decision.reason not in _OWN_FAULTS:
            self._straying.record(challenger.cause, decision)
        if group is not None and decision.replaces:
            await self._follow_holders(group, measuring_s + 2 * replica.status.longest_step_s)
            if decision.reason == Cause.STRAYED:  # If this peer strays again, one of these donors may be the cause.
                self._reject(candidate.sources, is_certain=False)
        elif decision.reason not in _OWN_FAULTS:
            self._reject(candidate.sources, is_certain=len(candidate.sources) == 1)
            if group is not None and decision.reason == "worse":
                self._set_rejected(group.holders)
        return decision

    async def _follow_holders(self, group: Group, delay_s: float) -> None:
        """Move on to the round that the holders of an adopted model have reached while this peer was measuring it."""
        if delay_s < (self._run.round_seconds or self._replica.status.round_s) or group.summary.stage > Stage.TRAINING:
            return
        _, answers = await collect_ballots(self._members, self._replica)
        view = self._view([each for each in answers if each.peer_id in group.holders])
        for present in find_groups(view)[:1]:
            if present.summary.round > view.own.round:
                self._move_to(present.summary.round, present.summary.tokens - view.own.tokens)

    def _log_decision(self, decision: Decision, candidate: Candidate) -> None:
        donor = candidate.donor.peer_id
        round = self._replica.clock.round
        outcome = f"continuing at round {round} with" if decision.replaces else "rejected"
        others = f" and {counted(len(helpers), 'other')}" if (helpers := candidate.sources - {donor}) else ""
        detail = f"{outcome} the weights of peer {donor[:8]}{others}: {decision.detail}"
        if decision.reason == "worse":
            detail += ". To use that model anyway, join with a new --home"
            if self._run.organizer:
                detail += "; the organizer can make its holders give it up with `peer run rollback`"
            detail += f". {NON_IID_ADVICE}"
        self.obstacle = f"this peer has {detail}" if decision.reason == "worse" else ""
        self._events.write(StateDecision(round, donor, decision.replaces, str(decision.reason), detail))


def _is_source(group: Group, candidate: Candidate) -> bool:
    state = candidate.state
    is_same_model = (state.generation, state.init_hash[:16]) == (group.summary.generation, group.summary.init_hash)
    return is_same_model and candidate.donor.peer_id in group.holders
