"""Catch up with the swarm, before training and during it.

    collect ballots ─► choose a model ─► download it ─► vote again ─► measure both models ─► replace
    `ballots`          `replacement`     `fetcher`                    `replacer`

States from the peer's own home are loaded by `resume`, `recovery` and `rollback`.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from peer.errors import ConfigError
from peer.events import Skip, StateDecision
from peer.membership.member_list import MemberList
from peer.net.records.member import Member
from peer.net.records.summary import NON_IID_ADVICE, Stage, StateSummary
from peer.replica.round_clock import STALL_S
from peer.statesync.ballots import collect_ballots, read_ballots, round_after
from peer.statesync.donors import Backoff, rank_donors
from peer.statesync.fetcher import Candidate, StateFetcher
from peer.statesync.replacement import Decision, Group, find_groups
from peer.statesync.replacer import StateReplacer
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

BUSY_S, MAX_BUSY_S = 600.0, 3600.0
"""Time that an untrained peer waits per busy or silent donor, and the maximum for any number of donors, in seconds.

Peers that have already trained retry in the background instead of waiting.
"""

OUTVOTED = Decision("keep", "outvoted", "the swarm has changed during the download")

logger = logging.getLogger(__name__)


class _Choice(NamedTuple):
    """A model to download, all of its holders, and those of them that can be asked for it, in order of preference."""

    summary: StateSummary
    holders: list[Member]
    donors: list[Member]


class StateSync:
    """Replaces a peer's state with that of other peers, according to the rule in `peer.statesync.replacement`.

    Args:
        suspend_exchanges: Function that returns a context manager. Exchanges are suspended while the state is being
            replaced, because open exchanges refer to the old weights.

    Attributes:
        is_busy: Whether `poll` is downloading or measuring a state.
        has_met_swarm: Whether a member has answered the last vote, and no model was left to download.
        obstacle: The reason if this peer has rejected the last model that it measured, or else an empty string.
    """

    def __init__(
        self,
        members: MemberList,
        replacer: StateReplacer,
        home: Home,
        events: EventLog,
        suspend_exchanges: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._members = members
        self._replacer = replacer
        self._replica = replacer.replica
        self._run = replacer.replica.run
        self._events = events
        self._suspend_exchanges = suspend_exchanges
        self.fetcher = StateFetcher(members, self._replica, home, events, lambda donor: self._reject([donor]))
        self.is_busy = False
        self.has_met_swarm = False
        self.obstacle = ""
        # The weights of a rollback and those at the end of the run are new models, which no earlier failure delays.
        self._backoffs = defaultdict[tuple[int, Stage], Backoff](Backoff)
        self._backoff = Backoff()  # that of the latest download
        self._download_s = 0.0
        self._is_tied = False
        self._has_warned_of_progress = False
        self._random = runtime.rng()

    # ------------------------------------------------------------------ before training

    async def catch_up(self) -> bool:
        """Look for a better state before training starts, and return whether a donor's state was adopted."""
        has_vote = not self._needs_state
        is_replaced = False
        for _ in range(MAX_DOWNLOADS):
            if (candidate := await self._wait_for_donor(has_vote)) is None:
                break
            is_replaced |= (await self._consider(candidate, has_vote)).action == "replace"
            if has_vote or (is_replaced and not self._is_tied):  # A new peer considers both sides of a tie.
                break
        return is_replaced

    async def download_initial_weights(self) -> None:
        """Download a state from another peer because the initial weights are not available locally.

        Raises:
            ConfigError: If no peer provides a state.
        """
        for _ in itertools.count() if self._replica.is_auxiliary else range(SEARCHES):  # A server is unattended.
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

    async def _wait_for_donor(self, has_vote: bool) -> Candidate | None:
        """Download a state. A peer that has no trained weights waits for donors that are busy or silent."""
        pauses = Backoff()
        began_s = runtime.monotonic()
        while (candidate := await self.fetch(True, has_vote)) is None and self._needs_state:
            if runtime.monotonic() - began_s >= min(BUSY_S * self.fetcher.busy_donors, MAX_BUSY_S):
                break
            logger.info("%s cannot serve this peer yet; retrying shortly", counted(self.fetcher.busy_donors, "donor"))
            # Add jitter so that waiting peers do not all retry at the same time.
            await asyncio.sleep(pauses.take_pause() * self._random.uniform(0.5, 1.5))
        return candidate

    # ------------------------------------------------------------------ during training

    async def poll(self, min_stage: Stage = Stage.TRAINING) -> None:
        """Adopt a better state if the records suggest that there is one whose holders have reached `min_stage`."""
        voters = read_ballots(self._members, self._replica)
        choice = self._choose(voters, self._find_groups(voters))
        if choice is None or not choice.donors:
            self._backoff.reset_pause()
            if voters:
                await self.fetcher.delete()
            return
        backoff = self._backoff = self._backoff_of(choice.summary)
        if choice.summary.stage < min_stage or runtime.monotonic() < backoff.next_s:
            return
        try:
            self.is_busy = True
            if (candidate := await self.fetch()) is not None:
                await self._consider(candidate)
        finally:
            self.is_busy = False
        backoff.next_s = max(backoff.next_s, runtime.monotonic() + backoff.take_pause() * self._random.uniform(1, 1.5))

    def retry_donors(self) -> None:
        """End all delays, because this peer is done and has no training time left to lose."""
        self._backoffs.clear()

    # ------------------------------------------------------------------ voting and downloading

    async def fetch(self, is_waiting: bool = False, has_vote: bool = True) -> Candidate | None:
        """Hold a vote, and download the swarm's model if it is not this peer's. A partial download is resumed.

        Args:
            is_waiting: Whether training waits for the result.
            has_vote: See `SwarmView`.

        Returns:
            The state and its donors, or None if no download is needed or no donor has provided a state.

        Raises:
            ConfigError: If the download cannot be stored, and training waits for it because it has no other weights.
        """
        voters, answers = await collect_ballots(self._members, self._replica)
        groups = self._find_groups(voters, has_vote)
        choice = self._choose(voters, groups)
        self._is_tied = len(groups) > 1
        self.has_met_swarm = choice is None and any(map(self._is_possible, answers))
        self.fetcher.busy_donors = len(choice.holders) if choice and not choice.donors else 0
        if choice is None or not choice.donors:
            return None
        self._backoff = self._backoff_of(choice.summary)
        # Without witnesses, a rejected mixture does not reveal who is at fault, so the donors are then tried singly.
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
        if candidate is not None:
            self._download_s = candidate.seconds
            if not is_waiting:  # A download before training has not used any training time.
                self._backoff.next_s = runtime.monotonic() + candidate.seconds * (1 / DOWNLOAD_SHARE - 1)
        return candidate

    @property
    def _needs_state(self) -> bool:
        return self._replacer.view().needs_state

    def _find_groups(self, voters: Sequence[Member], has_vote: bool = True) -> list[Group]:
        possible = list(filter(self._is_possible, voters))
        return find_groups(self._replacer.view(possible, self._members.quorum, has_vote))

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

    def _choose(self, voters: Sequence[Member], groups: Sequence[Group]) -> _Choice | None:
        """Return the first model that has holders whose state has not just been rejected.

        The donor of an incomplete download is listed first, and then the auxiliary peers. Donors that have been
        rejected before are listed last.
        """
        for group in groups:
            backoff = self._backoff_of(group.summary)
            holders = [each for each in voters if each.peer_id in group.holders]
            if ready := [each for each in holders if not backoff.is_resting(each.peer_id, runtime.monotonic())]:
                donors = rank_donors(ready, self._members.peer_id, self._run.exchange.max_lag)
                donors.sort(key=lambda each: not self._members.is_auxiliary(each.peer_id))
                donors.sort(key=lambda each: (backoff.count(each.peer_id), each.peer_id != self.fetcher.donor))
                return _Choice(group.summary, holders, donors)
        return None

    def _backoff_of(self, model: StateSummary) -> Backoff:
        return self._backoffs[model.generation, model.stage]

    def _reject(self, donors: Iterable[str], is_certain: bool = True) -> None:
        lag_s = self._run.exchange.max_lag * self._replica.status.round_s
        backoff_s = max(MIN_BACKOFF_S, 2 * lag_s, self._download_s / DOWNLOAD_SHARE)
        self._backoff.reject(donors, runtime.monotonic(), backoff_s if is_certain else 0.0)

    # ------------------------------------------------------------------ measuring and replacing

    async def _consider(self, candidate: Candidate, has_vote: bool = True) -> Decision:
        """Repeat the vote, apply the replacement rule to a downloaded state, and delete the download."""
        replica = self._replica
        group = await self._vote_again(candidate, has_vote)
        viewed_s = replica.clock.now()
        max_wait_s = 2 * replica.status.step_s + max(STALL_S, self._run.exchange.max_lag * replica.status.round_s)

        def consider(cancelled: Callable[[], bool]) -> Decision:
            # If the training loop has paused since the download, the state keeps its round and is replaced again.
            since_s = viewed_s if replica.clock.now() - viewed_s <= max_wait_s else replica.clock.now()
            decision = OUTVOTED
            if group is not None:
                decision = self._replacer.consider(candidate.state, group, candidate.is_confirmed, cancelled)
            # On a slow device, the swarm may complete further rounds while this peer evaluates and saves the models.
            round = round_after(replica.clock.round, replica.clock.now() - since_s, candidate.donor, replica)
            if decision.action != "keep" and round > replica.clock.round:
                replica.set_round(round, replica.state.tokens)
            self._log_decision(decision, candidate, group)
            return decision

        try:
            with self._suspend_exchanges():
                decision = await replica.queue.run(consider)
        finally:
            # A cancelled job may still adopt what it has measured, so no later download may write to the same file.
            await self.fetcher.delete()
        if decision.action == "keep" and decision.reason != "unmeasured":
            suspects = group.holders if group and candidate.is_confirmed else candidate.sources
            self._reject(suspects, is_certain=candidate.is_confirmed or len(suspects) == 1)
        return decision

    async def _vote_again(self, candidate: Candidate, has_vote: bool) -> Group | None:
        """Return the group from which a state has come, if that group still wins the vote."""
        voters, _ = await collect_ballots(self._members, self._replica)
        model = candidate.state.generation, candidate.state.init_hash[:16]
        for group in self._find_groups([candidate.donor, *voters], has_vote):  # The donor may have left.
            is_same_model = model == (group.summary.generation, group.summary.init_hash)
            if is_same_model and candidate.donor.peer_id in group.holders:
                return group
        return None

    def _log_decision(self, decision: Decision, candidate: Candidate, group: Group | None) -> None:
        donor = candidate.donor.peer_id
        round = self._replica.clock.round
        outcome = {
            "replace": f"continuing at round {round} with",
            "rejoin": f"moving to the swarm's round {round} without adopting",
            "keep": "rejected",
        }[decision.action]
        others = f" and {counted(len(helpers), 'other')}" if (helpers := candidate.sources - {donor}) else ""
        detail = f"{outcome} the weights of peer {donor[:8]}{others}: {decision.detail}"
        if decision.reason == "worse" and group and group.is_majority and not self._needs_state:
            detail += ". Most peers hold the worse model, and they do not follow a minority"
            if self._run.organizer:
                detail += "; the organizer can make them continue from a checkpoint with `peer run rollback`"
            detail += ". To use their model anyway, join with a new --home"
        if decision.reason == "worse" and not self._run.exchange.non_iid:
            detail += f". {NON_IID_ADVICE}"
        self.obstacle = f"this peer has {detail}" if decision.reason == "worse" else ""
        self._events.write(StateDecision(round, donor, decision.action == "replace", decision.reason, detail))
