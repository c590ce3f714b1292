"""Obtain a peer's training state from its checkpoints, another peer, or the run's initial weights.

This module carries out the decisions made by `peer.statesync.replacement` in the following steps:

    records ─► vote on current summaries ─► download ─► measure both models ─► save the old state ─► replace

`peer.statesync.fetcher` performs the download, and `peer.statesync.replacer` the last three steps.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace

from peer.core.liveness import LIFE_S, is_fresh
from peer.core.member import Member
from peer.core.state import State, describe_mismatch, shapes_of
from peer.core.summary import StateSummary
from peer.core.validation import ValidationMonitor
from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.membership.member_list import MemberList
from peer.monitoring.event_log import EventLog
from peer.monitoring.events import Skip, StateDecision
from peer.optim.outer import reset_to_anchor
from peer.replica.round_clock import STALL_S
from peer.statesync.donors import Rejections, rank_donors
from peer.statesync.fetcher import Candidate, StateFetcher
from peer.statesync.recovery import RecoveryPolicy
from peer.statesync.replacement import Decision, Group, find_final_holders, find_groups
from peer.statesync.replacer import StateReplacer
from peer.statesync.witnesses import MIN_WITNESSES
from peer.storage import checkpoint
from peer.storage.home import Home
from peer.system import runtime
from peer.units import counted, duration
from peer.wire.peer_pb2 import Message, SummaryRequest

MAX_VOTERS = 16
"""Number of peers whose current summaries decide. In a larger swarm, they are a secret random sample."""

MAX_DOWNLOADS = 6
"""Maximum number of states that a peer considers before it starts training."""

MIN_BACKOFF_S = 20.0
"""Shortest backoff from a rejected donor. It gives the other peers time to read this peer's record and to follow it."""

SUMMARY_TIMEOUT_S = 15.0
"""Timeout for peers to send their current state summaries, in seconds."""

FIRST_PAUSE_S, MAX_PAUSE_S = 1.0, 60.0
"""Initial and maximum delay between donor searches, in seconds. The delay doubles after each search."""

DOWNLOAD_SHARE = 0.2
"""Maximum fraction of training time spent on repeated state downloads."""

SEARCHES, SEARCH_PAUSE_S = 10, 3.0
"""Maximum number of donor searches by a peer without initial weights, and the delay between searches in seconds."""

BUSY_S, MAX_BUSY_S = 600.0, 3600.0
"""Time that an untrained peer waits per busy donor, and the maximum for any number of donors, in seconds.

Peers that have already trained retry in the background instead of waiting.
"""

logger = logging.getLogger(__name__)


class StateSync:
    """Obtains the initial training state and later replaces it according to the rules in `peer.statesync.replacement`.

    Args:
        suspend_exchanges: Function that returns a context replacer for suspending exchanges. Exchanges are suspended
            while the state is being replaced, because open exchanges refer to the old weights.

    Attributes:
        is_busy: Whether `poll` is downloading or measuring a state.
    """

    def __init__(
        self,
        members: MemberList,
        replacer: StateReplacer,
        home: Home,
        events: EventLog,
        suspend_exchanges: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._members, self._replacer, self._home, self._events = members, replacer, home, events
        self._replica, self._run, self._suspend_exchanges = replacer.replica, replacer.replica.run, suspend_exchanges
        self.fetcher = StateFetcher(members, self._replica, home, events, lambda donor: self._reject([donor]))
        self.is_busy = False
        self._recovery = RecoveryPolicy()
        self._generation = 0
        self._pause_s = FIRST_PAUSE_S
        self._next_s = self._download_s = 0.0
        self._rejections = Rejections()
        self._voters: list[Member] = []  # of the latest vote
        self._stage = (0, False, False, False)  # A change outdates all rejections and delays (see `_update_stage`).
        # Use a separate generator so that the training script's global random state is not affected.
        self._random = runtime.rng()
        self._secret = self._random.randbytes(16)

    # ------------------------------------------------------------------ checkpoints

    async def load_checkpoint(self, name: str | None = None) -> bool:
        """Load the named checkpoint, or the latest checkpoint by default.

        Returns:
            True if a checkpoint was loaded, or False if no checkpoint exists.

        Raises:
            ConfigError: If the checkpoint cannot be read.
        """
        loaded = await asyncio.to_thread(checkpoint.load, self._home.path, self._run.run_id)
        if loaded is not None:
            for warning in loaded.warnings:
                logger.warning(warning)
            resumed, checkpoints = self._checked_state(loaded), self._replacer.checkpoints
            await self._replica.queue.run(lambda _: self._replica.load_state(resumed))
            self._replacer.validator.monitor = ValidationMonitor(
                checkpoints.best if checkpoints else None, resumed.validation
            )
            age = duration(loaded.age_s)
            logger.info("resuming at round %d from a checkpoint that is %s old", self._replica.status.round, age)
            best = checkpoint.clearly_better(self._home.path, self._run.run_id, resumed.validation)
            if name is None and best is not None and best.time > loaded.time:
                logger.warning(
                    f"the weights of round {best.round} are newer and better, but were saved without the optimizer's "
                    "state; to continue from them, restart with --checkpoint best"
                )
        if name is not None:
            state = await asyncio.to_thread(self._read_checkpoint, name, self._replacer.view().generation)
            await self._restore(state, "checkpoint", "requested", f"--checkpoint {name} was given")
        return loaded is not None or name is not None

    async def recover(self) -> None:
        """Replace non-finite weights with the anchor, a checkpoint or a donor's state.

        Raises:
            ConfigError: If training has diverged again after recovering from each of these sources.
        """
        own = self._replica.state
        why = f"the weights or the loss became non-finite after round {own.round}"
        for source in self._recovery.record_failure(own.round):
            state = None
            if source == "anchor":
                state = reset_to_anchor(own)
            elif source != "donor":
                with suppress(ConfigError):
                    state = await asyncio.to_thread(self._read_checkpoint, source, own.generation)
            elif await self.catch_up():
                return
            if state is not None and state.is_finite:
                await self._restore(state, "anchor" if source == "anchor" else "checkpoint", "non-finite", why)
                return
        advice = f"; list the available checkpoints with: peer checkpoints{self._home.option}"
        raise ConfigError(
            f"training diverged again after restoring an earlier state: {why}. Check the data and the hardware, try "
            f"float32, or lower the learning rate{advice if checkpoint.newest(self._home.path) else ''}"
        )

    def _read_checkpoint(self, name: str, min_generation: int) -> State:
        entry = checkpoint.select(self._home.path, name)
        if entry.generation < min_generation:
            raise ConfigError(
                f"checkpoint '{entry.path}' predates the organizer's rollback; export it, or choose a later one: "
                f"peer checkpoints{self._home.option}"
            )
        return self._checked_state(checkpoint.read(entry.path, self._run.run_id))

    def _checked_state(self, loaded: checkpoint.LoadedCheckpoint) -> State:
        """Check that a checkpoint matches the model, and return its state.

        Raises:
            ConfigError: If the checkpoint belongs to a different model.
        """
        # The shapes of buffers may change during training.
        layouts = (
            shapes_of(each.weights) | shapes_of(each.fixed) | dict.fromkeys(each.buffers, ())
            for each in (self._replica.state, loaded.state)
        )
        if mismatch := describe_mismatch(*layouts):
            raise ConfigError(f"checkpoint '{loaded.path}' is from another model: {mismatch}; use another home folder")
        return loaded.state

    async def _restore(self, state: State, source: str, reason: str, why: str) -> None:
        """Resume training from a state that is stored locally."""
        with self._suspend_exchanges():
            await self._replica.queue.run(lambda _: self._replacer.replace_state(state))
        detail = f"continuing from the {source} of round {state.round}: {why}"
        self._events.write(StateDecision(state.round, source, True, reason, detail))

    async def _follow_rollback(self) -> None:
        """Apply a new rollback request from the organizer.

        The local rollback checkpoint is used if it is available. Otherwise, a search for a donor is started.
        """
        order = self._members.amendment.rollback
        if order is None or order.generation <= max(self._generation, self._replica.status.generation):
            return
        logger.info("the organizer has rolled the run back to round %d", order.round)
        if self._home.rollback.exists():
            try:
                if checkpoint.select(self._home.path, str(self._home.rollback)).sha256 == order.sha256:
                    state = await asyncio.to_thread(self._read_checkpoint, str(self._home.rollback), 0)
                    state.generation = order.generation
                    await self._restore(state, "checkpoint", "rollback", "the organizer has rolled the run back")
            except ConfigError as error:
                logger.warning("cannot load the rollback checkpoint: %s. Repeat `peer run rollback`.", error)
        self._generation = order.generation

    # ------------------------------------------------------------------ other peers

    @property
    def has_missed_end(self) -> bool:
        """Whether most other peers have completed the run, but this peer has not."""
        live = self._members.live
        return 2 * sum(map(self._is_at_end, live)) > len(live) and not self._replica.status.has_run_ended

    def _is_at_end(self, member: Member) -> bool:
        return self._run.has_ended(self._members.amendment, member.round, member.summary.tokens)

    async def download_initial_weights(self) -> None:
        """Download a state from another peer because the initial weights are not available locally.

        Raises:
            ConfigError: If no peer provides a state.
        """
        for _ in range(SEARCHES):
            if await self.catch_up():
                return
            if self._members.network.is_isolated and not self._members.live:
                break
            await asyncio.sleep(SEARCH_PAUSE_S)
        raise ConfigError(
            "the initial weights of this run were not found on this machine and could not be downloaded "
            f"(known peers: {len(self._members.live)}); specify the folder that contains them with --init, or retry "
            "when peers are online"
        )

    async def catch_up(self) -> bool:
        """Look for a better state before training starts, and return whether a donor's state was adopted."""
        await self._follow_rollback()
        has_vote = not self._replacer.view().needs_state
        is_replaced = False
        for _ in range(MAX_DOWNLOADS):
            if (candidate := await self._wait_for_donor(has_vote)) is None:
                break
            is_tied = len(find_groups(self._replacer.view(self._voters, has_vote))) > 1
            is_replaced |= (await self._consider(candidate, has_vote)).action == "replace"
            if has_vote or (is_replaced and not is_tied):  # A new peer considers both sides of a tie.
                break
        return is_replaced

    async def _wait_for_donor(self, has_vote: bool) -> Candidate | None:
        """Download a state before training. A peer that has no trained weights waits for busy donors."""
        pause_s, began_s = FIRST_PAUSE_S, runtime.monotonic()
        while (candidate := await self.fetch(True, has_vote)) is None and self._replacer.view().needs_state:
            if runtime.monotonic() - began_s >= min(BUSY_S * self.fetcher.busy_donors, MAX_BUSY_S):
                break
            logger.info("%d donors cannot serve this peer yet; retrying shortly", self.fetcher.busy_donors)
            # Add jitter so that waiting peers do not all retry at the same time.
            await asyncio.sleep(pause_s * self._random.uniform(0.5, 1.5))
            pause_s = min(2 * pause_s, MAX_PAUSE_S)
        return candidate

    def check_same_model(self) -> None:
        """Check that this peer's model is compatible with the swarm.

        Raises:
            ConfigError: If the model's tensor shapes are known to differ from those of every live peer. A single
                such peer causes only a warning.
        """
        mismatches = self.fetcher.mismatches
        if len(live := self._members.live) > 1 and all(each.peer_id in mismatches for each in live):
            raise ConfigError(f"{mismatches[live[0].peer_id]}; build the same model as the other peers")

    async def poll(self) -> bool:
        """Look for a better state during training, and return whether the state has been replaced.

        States and summaries are requested only if the other peers' records suggest that a donor is available.
        """
        revision = self._replica.status.revision
        await self._follow_rollback()
        live = self._extrapolate_members()
        self._update_stage(live)
        if not self._choose_donors(live)[0]:
            self._pause_s = FIRST_PAUSE_S
            if live:
                await self.fetcher.delete()
        elif runtime.monotonic() >= self._next_s:
            try:
                self.is_busy = True
                if (candidate := await self.fetch()) is not None:
                    await self._consider(candidate)
            finally:
                self.is_busy = False
            self._next_s = max(self._next_s, runtime.monotonic() + self._pause_s * self._random.uniform(1.0, 1.5))
            self._pause_s = min(2 * self._pause_s, MAX_PAUSE_S)
        return self._replica.status.revision != revision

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
        self.fetcher.busy_donors = 0
        donors, holders = self._choose_donors(await self._ask_voters(), has_vote)
        if not donors:
            return None
        # Without witnesses, a rejected mixture does not reveal who is at fault, so the donors are then tried singly.
        can_mix = len(holders) > MIN_WITNESSES or not any(self._rejections.count(each.peer_id) for each in holders)
        try:
            candidate = await self.fetcher.fetch(donors, holders, can_mix)
        except ConfigError as error:
            if is_waiting and self._replica.status.weights != "trained":
                raise
            self._events.write(Skip(None, "failed", "state-sync", str(error)))
            await self.fetcher.delete()  # This peer's own checkpoints are more important.
            candidate = None
        if candidate is not None:
            self._download_s = candidate.seconds
            if not is_waiting:  # A download before training has not used any training time.
                self._next_s = runtime.monotonic() + candidate.seconds * (1 / DOWNLOAD_SHARE - 1)
        return candidate

    def _update_stage(self, live: list[Member]) -> None:
        """End all delays after a rollback and at the end of the run, whose last downloads cannot wait."""
        view = self._replacer.view(live)
        stage = view.generation, view.own.is_done, self.has_missed_end, bool(find_final_holders(view))
        if any(new > old for new, old in zip(stage, self._stage, strict=True)):
            self._rejections.clear()
            self._pause_s = FIRST_PAUSE_S
            self._next_s = 0.0
        self._stage = stage

    def _reject(self, donors: Iterable[str], is_certain: bool = True) -> None:
        lag_s = self._run.exchange.max_lag * self._replica.status.round_s
        backoff_s = max(MIN_BACKOFF_S, 2 * lag_s, self._download_s / DOWNLOAD_SHARE)
        self._rejections.add(donors, runtime.monotonic(), backoff_s if is_certain else 0.0)

    def _extrapolate_members(self) -> list[Member]:
        """Return the live members, with their round numbers extrapolated to the current time.

        Extrapolation is needed because records can be stale. Without it, this peer might fail to detect that it has
        fallen behind, even though its partners are already rejecting its offers.
        """

        def advance(member: Member) -> Member:
            age_s = max(0.0, self._members.now() + LIFE_S - member.expires_s)
            return member.with_summary(replace(member.summary, round=self._round_after(member.round, age_s, member)))

        return list(map(advance, self._members.live))

    def _round_after(self, start: int, seconds: float, member: Member) -> int:
        """Estimate which round a member will have reached `seconds` after round `start`.

        If the member is not training or the run's rounds have no fixed duration, `start` is returned unchanged.
        """
        round_s = member.claims.tokens_per_s and self._run.round_seconds
        return max(start, min(start + round(seconds / round_s), self._replica.status.rounds)) if round_s else start

    def _choose_donors(self, members: list[Member], has_vote: bool = True) -> tuple[list[Member], list[Member]]:
        """Return the peers to download from in order of preference, and all holders of their model.

        The donor of an incomplete download is listed first, and donors that have been rejected before are listed last.
        """

        def order(donor: Member) -> tuple[int, bool]:
            return self._rejections.count(donor.peer_id), donor.peer_id != self.fetcher.donor

        for group in find_groups(self._replacer.view(members, has_vote)):
            holders = [each for each in members if each.peer_id in group.holders]
            ready = [each for each in holders if not self._rejections.is_resting(each.peer_id, runtime.monotonic())]
            if donors := rank_donors(ready, self._members.peer_id, self._run.exchange.max_lag):
                return sorted(donors, key=order), holders
        return [], []

    async def _ask_voters(self) -> list[Member]:
        """Return the voters with their current summaries, because records can be stale or belong to dead peers.

        The sample is the same in each call, so that a minority cannot wait for a lucky one. A silent voter still
        counts for as long as its record is fresh, unless this peer has no weights to lose.
        """

        def order(member: Member) -> tuple[bool, bytes]:
            lot = hashlib.sha256(self._secret + member.peer_id.encode()).digest()
            return not is_fresh(member, self._members.now()), lot

        await self._members.refresh()
        asked = sorted(self._members.live, key=order)[:MAX_VOTERS]
        began_s = runtime.monotonic()
        answers = await self._request_summaries(asked)
        # If the requests took a long time, the earliest responses are outdated and must be requested again.
        if runtime.monotonic() - began_s > max(1.0, self._replica.status.round_s):
            answers = await self._request_summaries(answers)
        silent = {each.peer_id for each in asked} - {each.peer_id for each in answers}
        fresh = [each for each in self._extrapolate_members() if is_fresh(each, self._members.now())]
        if not self._replacer.view().needs_state:
            answers += [replace(each, addresses=()) for each in fresh if each.peer_id in silent]
        self._voters = answers
        return answers

    async def _request_summaries(self, members: list[Member]) -> list[Member]:
        request = Message(summary_request=SummaryRequest())

        async def ask(member: Member) -> Member | None:
            with suppress(Unreachable, ProtocolError, TimeoutError):
                async with asyncio.timeout(SUMMARY_TIMEOUT_S):
                    answer = await self._members.request(member, request, SUMMARY_TIMEOUT_S)
                if answer is not None and answer.HasField("summary"):
                    return member.with_summary(StateSummary.from_wire(answer.summary))
            return None

        return [member for member in await asyncio.gather(*map(ask, members)) if member is not None]

    # ------------------------------------------------------------------ measuring and replacing

    async def _consider(self, candidate: Candidate, has_vote: bool = True) -> Decision:
        """Repeat the vote, apply the replacement rule to a downloaded state, and delete the download."""
        donor, replica = candidate.donor, self._replica
        voters = [donor, *await self._ask_voters()]  # The donor may have left, but its model is still here.
        viewed_s = replica.clock.now()
        max_wait_s = 2 * replica.status.step_s + max(STALL_S, self._run.exchange.max_lag * replica.status.round_s)
        group = self._find_group(candidate, voters, has_vote)

        def consider(cancelled: Callable[[], bool]) -> Decision:
            if group is None:
                return Decision("keep", "outvoted", "the swarm has changed during the download")
            # If the training loop has paused since the download, the state keeps its round and is replaced again.
            began_s = replica.clock.now()
            since_s = viewed_s if began_s - viewed_s <= max_wait_s else began_s
            decision = self._replacer.consider(candidate.state, group, candidate.is_confirmed, cancelled)
            # On a slow device, the swarm may complete further rounds while this peer evaluates and saves the models.
            round = self._round_after(replica.clock.round, replica.clock.now() - since_s, donor)
            if decision.action != "keep" and round > replica.clock.round:
                replica.set_round(round, replica.state.tokens)
            return decision

        def consider_and_log(cancelled: Callable[[], bool]) -> Decision:
            decision = consider(cancelled)
            self._log_decision(decision, candidate, group)
            return decision

        try:
            with self._suspend_exchanges():
                decision = await replica.queue.run(consider_and_log)
        finally:
            # A cancelled job may still adopt what it has measured, so no later download may write to the same file.
            await self.fetcher.delete()
        if decision.action == "keep" and decision.reason != "unmeasured":
            suspects = group.holders if group and candidate.is_confirmed else candidate.sources
            self._reject(suspects, is_certain=candidate.is_confirmed or len(suspects) == 1)
        return decision

    def _find_group(self, candidate: Candidate, voters: list[Member], has_vote: bool) -> Group | None:
        """Return the group from which a state has come, if that group still wins the vote."""
        state = candidate.state
        for group in find_groups(self._replacer.view(voters, has_vote)):
            is_same_model = state.generation == group.summary.generation
            is_same_model &= state.init_hash.startswith(group.summary.init_hash)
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
        if decision.reason == "worse" and group and group.is_majority and not self._replacer.view().needs_state:
            detail += ". Most peers hold the worse model, and they do not follow a minority"
            if self._run.organizer:
                detail += "; the organizer can make them continue from a checkpoint with `peer run rollback`"
            detail += ". To use their model anyway, join with a new --home"
        self._events.write(StateDecision(round, donor, decision.action == "replace", decision.reason, detail))
