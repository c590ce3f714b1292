"""The end of a run: exchange until agreement is measured or until a deadline, make the weights final, and count votes.

Peers learn of each other's models only through the fingerprints in their records. A peer that leaves keeps its
fingerprint in its tombstone, so that nobody has to wait for the last peer to see it. `peer.node.verdict` makes the
decisions.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from statistics import median_high, median_low
from typing import Any

from peer.averaging.averager import Averager
from peer.membership.member_list import MemberList
from peer.membership.quorum import ABSENCE_S, Presence, Quorum
from peer.net.records.fingerprint import Fingerprint
from peer.net.records.liveness import is_fresh
from peer.net.records.member import Member
from peer.net.records.summary import MAX_ROUND, StateSummary
from peer.node.convergence import Convergence
from peer.node.final_check import FinalCheck
from peer.node.verdict import TARGET_DISTANCE, Outcome, Verdict, has_agreed, judge, judge_latecomer
from peer.replica.state import size_of
from peer.replica.validator import Validator
from peer.statesync.server import StateServer
from peer.statesync.sync import StateSync
from peer.system import runtime
from peer.system.progress import activity, log_progress
from peer.system.units import counted, duration

MIN_PATIENCE_S, MAX_PATIENCE_S = 30.0, 300.0
"""Bounds on the wait for peers that have not finished, which is otherwise `max_lag` rounds."""

SWEEPS, MAX_SWEEPS_S = 8, 2 * 3600.0
"""Number of sweeps without progress after which the final averaging gives up, and an upper bound on their time."""

MIN_SERVING_S, SERVING_BITS_PER_S = 3600.0, 1e6
"""A peer stays for downloads of its final model for at most this time, plus the time for the model at this rate."""

REPORT_S = 60.0
"""Interval at which the progress is logged."""

MIN_INTERVAL_S, MAX_INTERVAL_S = 0.5, 10.0
"""Bounds on the time between two measurements, which is otherwise a quarter of a round."""

QUORUM_KEY, FINAL_MODEL_KEY, SUCCESS_KEY = "peer.quorum", "peer.final_model", "peer.success"
"""Keys in `State.extra` of the quorum, of the other members' successes, and of the explanation of this peer's."""

logger = logging.getLogger(__name__)


class Ending:
    """Runs a peer's final averaging, and gives its verdict.

    Args:
        members: The member list.
        validator: Holds the replica, and checks that the final averaging has not harmed it.
        final_check: Checks the quality of the final model.
        averager: The averager, which must be running during `run`.
        server: Serves this peer's state.
        sync: Downloads the state of other peers.

    Attributes:
        progress: What the final averaging was waiting for at the last report, or an empty string.
    """

    def __init__(
        self,
        members: MemberList,
        validator: Validator,
        final_check: FinalCheck,
        averager: Averager,
        server: StateServer,
        sync: StateSync,
    ) -> None:
        self._members = members
        self._validator = validator
        self._replica = validator.replica
        self._final_check = final_check
        self._checked: Fingerprint | None = None  # the last final model that has been checked
        self._defect = ""
        self._averager = averager
        self._server = server
        self._sync = sync
        self.progress = ""
        self._reported_s = 0.0
        self._quorum = members.quorum  # It stops following the member list once it has confirmed the model.
        self._reached: dict[tuple[str, int], int] = {}  # the highest round of each partner in each generation
        self._success = ""  # the detail of the verdict with which this peer has succeeded
        self._replica.state_hooks.append(self._state_dict)

    @property
    def verdict(self) -> Verdict:
        """The verdict if this peer were to leave now."""
        status = self._replica.status
        if status.is_final and self._awaits_rollback:
            detail = "the organizer has rolled the run back, but no peer has sent these weights; join again later"
            return Verdict(Outcome.UNCONFIRMED, detail)
        if status.is_final and self._defect:
            return Verdict(Outcome.DEGRADED, f"the final model is degraded: {self._defect}")
        if status.is_final and self._checked:
            verdict = self._judge()
            if self._replica.summary.has_succeeded or not verdict.is_one_model:
                return verdict
        if status.is_done:
            detail = "this peer left before the final averaging was complete, so its model may differ from that of the "
            outcome = Outcome.UNCONFIRMED if status.has_run_ended else Outcome.UNFINISHED
            return Verdict(outcome, f"{detail}others; to complete it, run the same command again")
        return Verdict(Outcome.UNFINISHED, "this peer left before the end of the run")

    @property
    def is_confirmed(self) -> bool:
        """Whether this peer's model is confirmed, so that peers that appear later no longer change it.

        A peer that has succeeded alone may still follow others that have succeeded without knowing of it.
        """
        if not self._replica.status.is_final or self._awaits_rollback:
            return False
        if self._quorum.known:
            return self._judge().is_one_model
        own = self._replica.summary
        others = [each.summary for each in self._members.live if each.summary.has_succeeded]
        return self._has_ended_run and all(own.has_same_model(each, self._replica.status.origin) for each in others)

    async def restore(self) -> None:
        """Restore what the verdict depends on from the checkpoint that the replica has loaded, if there is one."""
        await self._replica.queue.run(self._validator.set_baseline)
        if saved := self._replica.state.extra.get(QUORUM_KEY):
            self._quorum = self._members.quorum = Quorum.from_state_dict(saved)
        self._sync.final_model.load_state_dict(self._replica.state.extra.get(FINAL_MODEL_KEY, {}))
        self._success = self._replica.state.extra.get(SUCCESS_KEY, "")
        if self._success and self._is_at_end:
            await self._replica.queue.run(lambda _: self._replica.finalize())
            await self._replica.queue.run(lambda _: self._replica.record_success())
        elif self._is_at_end:
            await self._sync.final_model.look_up()
        await self.recognize_final_model(is_restored=True)

    def observe_members(self) -> None:
        """Update the quorum from the member list."""
        self._members.quorum = self._members.quorum.without(lambda _, summary: self._is_superseded(summary))
        if not (self.is_confirmed or self._has_ended_run):
            self._quorum = self._members.quorum

    async def recognize_final_model(self, is_restored: bool = False) -> None:
        """Make the weights final if they are those of a finished run that the quorum has already confirmed."""
        replica = self._replica
        if self._is_at_end:
            await replica.queue.run(lambda _: replica.measure_fingerprint())
            if replica.summary.fingerprint and self._judge().is_one_model:
                await replica.queue.run(lambda _: replica.finalize())
                await self._check_model(is_restored)
                await self.declare_success()

    async def declare_success(self) -> None:
        """Succeed if the final model is confirmed and checked, unless the public node knows of an earlier one."""
        replica = self._replica
        checked = self._checked

        def is_due() -> bool:
            own = replica.summary
            return own.is_final and own.fingerprint == checked and not (own.has_succeeded or self._defect)

        if is_due() and not self._awaits_rollback and self._judge().is_one_model:
            await self._sync.final_model.look_up()
            if is_due() and (verdict := self._judge()).is_one_model:
                self._success = verdict.detail
                await replica.queue.run(lambda _: replica.record_success() if is_due() else None)

    async def run(self) -> None:
        """Run the final averaging, and log the verdict.

        Returns early, without final weights, if the run is amended, the weights are replaced or become non-finite, or
        a partner resumes training before the model is confirmed.
        """
        replica = self._replica
        self.progress = ""
        self._reported_s = runtime.monotonic() - REPORT_S + 2 * MAX_INTERVAL_S  # The first report comes early.
        with activity(lambda: f"final averaging: {self.progress or 'measuring the model'}"):
            if not replica.status.is_final:
                await self._average()
            if replica.status.is_final:
                await self._collect_votes()
        verdict = self.verdict
        if replica.status.is_final and (self._quorum.known or self._quorum.absent or not verdict.is_one_model):
            logger.log(logging.INFO if verdict.is_one_model else logging.WARNING, "%s", verdict.detail)

    async def _check_model(self, is_restored: bool = False) -> None:
        """Check the quality of the final model, unless that has been done."""

        def is_due() -> bool:
            return self._replica.status.is_final and self._replica.summary.fingerprint != self._checked

        def check(cancelled: Callable[[], bool]) -> None:
            if is_due():
                self._defect = self._final_check.find_defect(cancelled, is_restored)
                self._checked = None if cancelled() else self._replica.summary.fingerprint

        if is_due():
            await self._replica.queue.run(check)

    async def _average(self) -> None:
        """Let the averager work until the peers agree or the deadline has passed, and then make the weights final."""
        replica = self._replica
        revision = replica.status.revision

        def is_current() -> bool:
            status = replica.status
            return status.is_done and status.revision == revision and status.weights != "missing"

        def finalize(cancelled: Callable[[], bool]) -> None:
            if is_current() and replica.check_finite():
                replica.finalize()

        await self._members.refresh(voters=True)
        if await self._members.refresh_amendment():  # This also tells the others of this peer's amendment.
            return
        self._checked = None
        if self._find_online():
            self._announce()
        elif not has_agreed(self._quorum, replica.summary, replica.status.origin):
            waiting_s = ABSENCE_S if self._absence_s else self._patience_s
            logger.info("the other peers are offline; waiting up to %s for them", duration(waiting_s))
        self._averager.trust.forgive(replica.status.step)
        began_s = progress_s = runtime.monotonic()
        convergence = Convergence()
        first_round = replica.status.round
        while is_current():
            self._averager.matchmaker.retry_partners()
            await replica.queue.run(lambda _: replica.measure_fingerprint())
            await self._compare_records()
            max_round = first_round + replica.limits.max_rounds(runtime.monotonic() - began_s)
            partners = self._find_partners()
            if self._record_progress(partners, max_round):
                progress_s = runtime.monotonic()
                await self._follow_round(partners, max_round)
            if has_agreed(self._quorum, replica.summary, replica.status.origin) and not self._awaits_rollback:
                break
            if self._record_distance(convergence, partners):
                progress_s = runtime.monotonic()
            if (left_s := progress_s + self._patience_s + self._absence_s - runtime.monotonic()) <= 0:
                break
            self._report(self._describe(convergence, partners, left_s))
            await asyncio.sleep(self._interval_s)
        # Other peers count a final model as a vote, so it must not be taken back for an amendment that they know of.
        if not await self._members.refresh_amendment():
            await replica.queue.run(finalize)

    async def _collect_votes(self) -> None:
        """Stay until the peers that are online hold this model too, or have stopped making progress toward it."""
        replica = self._replica
        active_s = runtime.monotonic()
        limit_s = active_s + MIN_SERVING_S + 8 * size_of(replica.state.model_tensors) / SERVING_BITS_PER_S
        while replica.status.is_final:
            await self._compare_records()
            await self._check_model()
            await self.declare_success()
            training = [each for each in self._find_partners() if not each.summary.is_done]
            if not self.is_confirmed and self._record_progress(training, MAX_ROUND):
                await replica.queue.run(lambda _: replica.reopen())  # A partner has returned just too late.
                return
            now_s = runtime.monotonic()
            readers = len(set(self._server.readers))
            if readers or self._sync.is_busy:
                active_s = min(now_s, limit_s)
            # A peer measures its model before it votes, and its record takes time to arrive.
            voting_s = max(self._waiting_s, 2 * self._members.record_age_s) + self._interval_s
            left_s = active_s + voting_s + self._absence_s - now_s
            if not (readers or self._has_pending_peers()) or left_s <= 0:
                return
            if readers:
                self._report(f"sending the final model to {counted(readers, 'peer')} (press Ctrl-C to leave now)")
            elif self._sync.is_busy:
                self._report("downloading the model of the other peers")
            else:
                self._report(f"waiting up to {duration(left_s)} for the other peers to confirm the model")
            await asyncio.sleep(self._interval_s)

    async def _compare_records(self) -> None:
        status = self._replica.status
        await self._members.publish(status.round, status.shard, self._averager.claims)
        await self._members.refresh(voters=True)

    async def _follow_round(self, partners: list[Member], max_round: int) -> None:
        """Keep the round of a peer that is done close to that of the others, so that exchanges continue.

        It follows them to the very end. Otherwise, it would train on from a confirmed model if it were started again.
        A peer that has spent the budget follows only those that still train, because its work has yet to reach them.
        """
        replica = self._replica
        training = [each.round for each in partners if not each.summary.is_done]
        round = min(median_low(training) if training else median_high(each.round for each in partners), max_round)
        if not replica.status.has_run_ended or (training and round > replica.status.round):
            await replica.queue.run(lambda _: replica.follow_round(round))
            status = replica.status
            position = f"round {status.round} of {status.expected_rounds}"
            log_progress("round", f"{position}: waiting for the other peers to finish")

    def _judge(self) -> Verdict:
        if self._has_ended_run:
            return Verdict(Outcome.ONE_MODEL, self._success)
        names = self._members.amendment.access.invited
        own = self._replica.summary
        origin = self._replica.status.origin
        if finishers := self._sync.final_model.find_finishers(own, origin):
            return judge_latecomer(finishers, own, origin, names)
        return judge(self._quorum, own, origin, names)

    def _state_dict(self) -> dict[str, Any]:
        return {
            QUORUM_KEY: self._quorum.state_dict(),
            FINAL_MODEL_KEY: self._sync.final_model.state_dict(),
            SUCCESS_KEY: self._success if self._has_ended_run else "",
        }

    def _describe(self, convergence: Convergence, partners: list[Member], left_s: float) -> str:
        """Return what the final averaging is waiting for, given the time until its deadline."""
        if training := [each for each in partners if not each.summary.is_done]:
            round = min(each.round for each in training)
            return f"waiting for {counted(len(training), 'peer')} to finish training; the last is at round {round}"
        if not (partners and TARGET_DISTANCE < convergence.distance < math.inf):
            return f"waiting up to {duration(left_s)} for the remaining peers"
        needed_s = convergence.estimate_left_s(runtime.monotonic(), self._sweep_s)
        apart = f"the weights differ by {convergence.distance:.1%} (target: {TARGET_DISTANCE:.1%})"
        return f"{apart}; about {duration(needed_s)} left"

    def _report(self, progress: str) -> None:
        if runtime.monotonic() >= self._reported_s + REPORT_S:
            self._reported_s = runtime.monotonic()
            self.progress = progress
            log_progress("final averaging", f"final averaging: {progress}")

    def _announce(self) -> None:
        if self._replica.status.has_run_ended:
            logger.info("all rounds are done; running the final averaging")
        elif not self._replica.is_auxiliary:
            logger.info(
                "the loop ended; running the final averaging until the other peers have finished too. To leave "
                "instead, press Ctrl-C, or call swarm.stop() after the loop"
            )

    @property
    def _patience_s(self) -> float:
        """The time from the swarm's last progress to the deadline."""
        replica = self._replica
        if not replica.run.exchange.per_round:
            return 0.0
        if not self._find_online():
            return self._waiting_s
        return max(self._waiting_s, 2 * replica.status.round_s) + min(SWEEPS * self._sweep_s, MAX_SWEEPS_S)

    @property
    def _waiting_s(self) -> float:
        lag_s = self._replica.limits.max_lag * self._replica.status.round_s
        return min(max(lag_s, MIN_PATIENCE_S), MAX_PATIENCE_S)

    @property
    def _sweep_s(self) -> float:
        """The time for a sweep. A peer with a fast connection cannot average faster than its partners."""
        claims = [each.claims.sweep_s or 0.0 for each in self._find_partners()]
        return max(self._averager.pacer.sweep_s, median_low(claims or [0.0]))

    @property
    def _absence_s(self) -> float:
        """The time by which a deadline is extended, so that the members that are missing are forgotten before it."""
        return 2 * ABSENCE_S if self._quorum.select(Presence.MISSING) and not self.is_confirmed else 0.0

    @property
    def _interval_s(self) -> float:
        return min(max(self._replica.status.round_s / 4, MIN_INTERVAL_S), MAX_INTERVAL_S)

    @property
    def _is_at_end(self) -> bool:
        status = self._replica.status
        return status.has_run_ended and status.weights == "trained" and not self._awaits_rollback

    @property
    def _has_ended_run(self) -> bool:
        """Whether this peer's success binds those who have missed it, so that it cannot be taken back."""
        return self._is_at_end and self._replica.summary.has_succeeded and not self._replica.is_auxiliary

    @property
    def _awaits_rollback(self) -> bool:
        return self._members.amendment.generation > self._replica.status.generation

    def _find_online(self) -> list[Member]:
        return [each for each in self._members.live if is_fresh(each, self._members.now())]

    def _find_partners(self) -> list[Member]:
        """Return the voters that are online and whose rounds are close enough for averaging."""
        own = self._replica.status.round
        near = [each for each in self._members.live_voters if self._replica.limits.are_near(own, each.round)]
        online = [each for each in near if is_fresh(each, self._members.now())]
        return [each for each in online if not self._members.is_auxiliary(each.peer_id)]

    def _record_progress(self, partners: list[Member], max_round: int) -> bool:
        """Return whether a partner has appeared or completed a round. Each round counts once, which bounds the wait."""
        rounds = {(each.peer_id, self._replica.status.generation): min(each.round, max_round) for each in partners}
        advanced = {key: round for key, round in rounds.items() if round > self._reached.get(key, -1)}
        self._reached |= advanced
        return bool(advanced)

    def _record_distance(self, convergence: Convergence, partners: list[Member]) -> bool:
        """Return whether most partners have come closer."""
        own = self._replica.summary
        origin = self._replica.status.origin
        distance = median_high([own.distance(each.summary, origin) for each in partners] or [math.inf])
        return distance < math.inf and convergence.add(distance, runtime.monotonic())

    def _has_pending_peers(self) -> bool:
        """Return whether another peer has yet to end on this model, or the verdict awaits a silent one."""
        # A peer has no record while it catches up, and may need the final weights after measuring its first download.
        since_s = runtime.monotonic() - self._waiting_s
        callers = {name for name, at_s in self._server.last_served_s.items() if at_s > since_s}
        if callers - self._members.quorum.known.keys() - {each.peer_id for each in self._members.live}:
            return True
        own = self._replica.summary
        origin = self._replica.status.origin
        others = [each.summary for each in self._find_online()]
        if not all(each.is_final and own.has_same_model(each, origin) for each in others):
            return True
        return bool(self._quorum.select(Presence.SILENT, Presence.MISSING)) and not self.is_confirmed

    def _is_superseded(self, other: StateSummary) -> bool:
        """Return whether a member's final model is that of an earlier end, so that the member has left this run."""
        amendment = self._members.amendment
        if not other.is_final:
            return False
        if other.generation < amendment.generation:
            return True
        if self._replica.run.has_ended(amendment, other.round, other.tokens):
            return False
        own = self._replica.status  # The run has been extended, or the member's loop has ended early.
        return not own.is_done or own.round > other.round + self._replica.limits.max_lag
