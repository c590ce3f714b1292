"""The end of a run: exchange until agreement is measured or until a deadline, and give the verdict.

Peers learn of each other's models only through the fingerprints in their records. A peer that leaves keeps its
fingerprint in its tombstone, so that nobody has to wait for the last peer to see it. `peer.node.verdict` makes the
decisions.
"""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable
from statistics import median_high, median_low
from typing import Any

from peer.averaging.averager import Averager
from peer.membership.final_model import QUORUM_KEY, SUCCESS_KEY
from peer.membership.member_list import MemberList
from peer.membership.quorum import ABSENCE_S, Presence, Quorum
from peer.net.records.liveness import is_fresh
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary
from peer.node.final_check import FinalCheck
from peer.node.verdict import TARGET_DISTANCE, Convergence, Outcome, Verdict, has_agreed, judge
from peer.progress.fingerprint import Fingerprint
from peer.progress.stage import Stage
from peer.replica.replica import Replica
from peer.replica.state import size_of
from peer.statesync.offline_models import OfflineModelAlarm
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

LOOKUP_S = 5.0
"""Time after which a lookup is taken to show that a member has stepped out."""

REPORT_S = 60.0
"""Interval at which the progress is logged."""

MIN_INTERVAL_S, MAX_INTERVAL_S = 0.5, 10.0
"""Bounds on the time between two measurements, which is otherwise a quarter of a round."""

AWAITS_ROLLBACK = Verdict(
    Outcome.UNCONFIRMED,
    "the organizer has rolled the run back, but no peer has sent these weights; join again later. If they are lost, "
    "the organizer has to roll back to another checkpoint",
)

AWAITS_RETURNED_MODEL = Verdict(
    Outcome.UNCONFIRMED,
    "a member has returned with a model that has more work, which this peer lacks; run the same command again while "
    "that member is online",
)

UNSAVED = Verdict(
    Outcome.UNCONFIRMED,
    "the final model could not be saved; free some disk space, and run the same command again while a peer serves it",
)

logger = logging.getLogger(__name__)


class Ending:
    """Runs a peer's final averaging, and gives its verdict.

    Args:
        members: The member list.
        replica: The peer's replica.
        final_check: Checks the quality of the final model.
        averager: The averager, which must be running during `run`.
        server: Serves this peer's state.
        sync: Downloads the state of other peers.
        offline_models: Knows of the models that members have taken offline.

    Attributes:
        progress: What the final averaging was waiting for at the last report, or an empty string.
    """

    def __init__(
        self,
        members: MemberList,
        replica: Replica,
        final_check: FinalCheck,
        averager: Averager,
        server: StateServer,
        sync: StateSync,
        offline_models: OfflineModelAlarm,
    ) -> None:
        self._members = members
        self._replica = replica
        self._final_check = final_check
        self._averager = averager
        self._server = server
        self._sync = sync
        self._offline_models = offline_models
        self.progress = ""
        self._reported_s = 0.0
        self._reached: dict[tuple[str, int], int] = {}  # the highest round of each partner in each generation
        self._known = set[str]()  # the members of the quorum after the last lookup
        self._defect: tuple[Fingerprint | None, str] = None, ""  # the last model that has been checked, and the result
        self._verdict = Verdict(Outcome.UNFINISHED, "")  # that of the last final averaging
        replica.state_hooks.append(self._state_dict)

    @property
    def verdict(self) -> Verdict:
        """The verdict if this peer were to leave now."""
        stage = self._replica.stage
        if stage is Stage.TRAINING:
            return Verdict(Outcome.UNFINISHED, "this peer left before the end of the run")
        if stage >= Stage.UNCONFIRMED:
            return AWAITS_ROLLBACK if self._awaits_rollback else self._verdict
        detail = (
            "this peer left before the final averaging was complete, so its model may differ from that of the others; "
            "to complete it, run the same command again"
        )
        return Verdict(Outcome.UNCONFIRMED if stage is Stage.ENDED else Outcome.UNFINISHED, detail)

    async def restore(self) -> None:
        """Restore the quorum and a success from the checkpoint that the replica has loaded, if there is one."""
        replica = self._replica
        if saved := replica.state.extra.get(QUORUM_KEY):
            self._members.quorum = Quorum.from_state_dict(saved)
        if replica.stage is not Stage.ENDED or self._awaits_rollback:
            return
        if success := replica.state.extra.get(SUCCESS_KEY):
            self._verdict = Verdict(Outcome.ONE_MODEL, success)
            await replica.queue.run(lambda _: replica.conclusion.record(Stage.FINAL))
        else:
            await self._members.find_last_records()
            await self.recognize_final_model()

    def observe_members(self) -> None:
        """Forget the votes that belong to an earlier end of the run, and the downloads of members that are back."""
        self._members.quorum = self._voters
        served_s = self._server.last_served_s
        for name in self._members.quorum.select(Presence.ONLINE):
            # One that has just arrived has caught up. Any other may have called because it is about to step out.
            if name not in self._known or served_s.get(name, math.inf) < runtime.monotonic() - LOOKUP_S:
                served_s.pop(name, None)
        self._known = set(self._members.quorum.known)

    async def recognize_final_model(self) -> None:
        """Give the verdict at once if the run has already ended on this peer's model."""
        if Stage.ENDED <= self._replica.stage < Stage.FINAL and self._finishers:
            await self._conclude_if_confirmed()

    async def reconsider(self) -> None:
        """Revise the verdict of a peer that is still online, if the others have come to agree or have trained on."""
        if self._is_overtaken:
            await self._replica.queue.run(lambda _: self._replica.conclusion.reopen())
        elif self._replica.stage is Stage.UNCONFIRMED:
            await self._conclude_if_confirmed()
            if self.verdict.outcome is Outcome.ONE_MODEL:
                logger.info("%s", self._verdict.detail)

    async def run(self) -> None:
        """Run the final averaging, log the verdict, and stay for the peers that still need this one.

        Returns early, without a verdict, if the run is amended, or if the weights are replaced or become non-finite.
        """
        replica = self._replica
        self.progress = ""
        self._reported_s = runtime.monotonic() - REPORT_S + 2 * MAX_INTERVAL_S  # The first report comes early.
        with activity(lambda: f"final averaging: {self.progress or 'measuring the model'}"):
            if replica.stage < Stage.UNCONFIRMED:
                await self._average()
            await self._wait_for_others()
        if replica.stage is Stage.UNCONFIRMED:
            logger.warning("%s", self.verdict.detail)
        elif replica.stage is Stage.FINAL and (self._voters.known or self._voters.absent):
            logger.info("%s", self.verdict.detail)

    async def _average(self) -> None:
        """Let the averager work until the peers agree or the deadline has passed, and then give the verdict."""
        replica = self._replica
        revision = replica.status.revision
        await self._members.refresh(voters=True)
        await self._members.find_last_records()
        if await self._members.refresh_amendment():  # This also tells the others of this peer's amendment.
            return
        if self._find_online():
            self._announce()
        elif self._voters.known and not self._finishers:
            waiting_s = ABSENCE_S if self._absence_s else self._patience_s
            logger.info("the other peers are offline; waiting up to %s for them", duration(waiting_s))
        progress_s = runtime.monotonic()
        convergence = Convergence()
        by_partner = defaultdict[str, Convergence](Convergence)
        while self._is_averaging(revision):
            self._averager.matchmaker.retry_partners()
            await replica.queue.run(lambda _: replica.conclusion.measure())
            await self._compare_records()
            partners = self._find_partners()
            if self._record_progress(partners):
                progress_s = runtime.monotonic()
                await self._follow_round(partners)
            elif partners and min(each.round for each in partners) > replica.status.round:
                await self._follow_round(partners)  # The partner that this peer has waited for is gone.
            if self._record_distances(convergence, by_partner, partners):
                progress_s = runtime.monotonic()
            left_s = progress_s + self._patience_s + self._absence_s - runtime.monotonic()
            is_overdue = left_s <= 0 and not self._sync.is_busy
            if is_overdue or self._has_agreed:
                # A final model binds the others, so it must not be taken back for an amendment that they know of.
                if await self._members.refresh_amendment():
                    return
                await self._conclude(revision, is_overdue)
            if self._is_averaging(revision):
                self._report(self._describe(convergence, partners, max(0.0, left_s)))
                await asyncio.sleep(self._interval_s)

    async def _conclude_if_confirmed(self) -> None:
        replica = self._replica
        await replica.queue.run(lambda _: replica.conclusion.measure())
        if replica.summary.fingerprint is None:  # Another task has reopened the replica in the meantime.
            return
        checked, defect = self._defect
        if self._judge(defect if checked == replica.summary.fingerprint else "").outcome is Outcome.ONE_MODEL:
            await self._conclude(replica.status.revision, is_overdue=True)

    async def _conclude(self, revision: int, is_overdue: bool) -> None:
        """Check the model and give the verdict, unless a late delta or a download has changed the weights."""
        replica = self._replica

        def is_current() -> bool:
            return replica.revision == revision and Stage.TRAINING < replica.stage < Stage.FINAL

        def conclude(cancelled: Callable[[], bool]) -> None:
            if not (is_current() and replica.check_finite()):
                return
            replica.conclusion.measure()
            if is_overdue or self._has_agreed:
                defect = self._find_defect(cancelled)
                if replica.weights_status == "missing" or cancelled():
                    return
                verdict = self._judge(defect)
                if not self._is_premature(is_success=verdict.outcome is Outcome.ONE_MODEL):
                    self._verdict = self._save_if_successful(verdict)
                    replica.conclusion.record(
                        Stage.FINAL if self._verdict.outcome is Outcome.ONE_MODEL else Stage.UNCONFIRMED
                    )

        await self._offline_models.refresh()  # The public node may know of a model that is final, or has more work.
        await replica.queue.run(conclude)

    def _save_if_successful(self, verdict: Verdict) -> Verdict:
        """Return the verdict that holds after saving. A final model binds the others, so it must be on a disk first."""
        if verdict.outcome is not Outcome.ONE_MODEL:
            return verdict
        success = verdict.detail if self._replica.clock.stage is Stage.ENDED else ""
        return verdict if self._final_check.save({SUCCESS_KEY: success}) else UNSAVED

    def _find_defect(self, cancelled: Callable[[], bool]) -> str:
        """Return what is wrong with the present model, or an empty string. Each model is checked only once."""
        fingerprint = self._replica.summary.fingerprint
        checked, defect = self._defect
        if fingerprint != checked:
            defect = self._final_check.find_defect(cancelled)
            self._defect = None if cancelled() else fingerprint, defect
        return defect

    def _judge(self, defect: str) -> Verdict:
        if self._awaits_rollback:
            return AWAITS_ROLLBACK
        if defect:
            return Verdict(Outcome.DEGRADED, f"the final model is degraded: {defect}")
        replica = self._replica
        finishers = self._finishers
        if replica.is_auxiliary and not finishers:
            return Verdict(Outcome.UNCONFIRMED, "no member has confirmed a final model yet")
        if not finishers and (warning := self._offline_models.warning):
            advice = "Then run the same command again. If that model is lost, this peer's can still be exported"
            if replica.run.organizer:
                advice += ", and the organizer can let the run end by blocking that member"
            return Verdict(Outcome.UNCONFIRMED, f"{warning}. {advice}")
        if not finishers and self._offline_models.has_returned:
            return AWAITS_RETURNED_MODEL
        names = self._members.amendment.access.invited
        return judge(self._voters, finishers, replica.summary, replica.status.origin, names)

    async def _wait_for_others(self) -> None:
        """Publish the verdict, and stay while other peers download the model or may be about to."""
        replica = self._replica
        active_s = awaited_s = runtime.monotonic()
        limit_s = active_s + MIN_SERVING_S + 8 * size_of(replica.state.model_tensors) / SERVING_BITS_PER_S
        while replica.stage >= Stage.UNCONFIRMED:
            await self._compare_records()
            if self._is_overtaken:
                return await self.reconsider()
            await self.recognize_final_model()  # A peer that has confirmed this model no longer keeps this one waiting.
            now_s = runtime.monotonic()
            readers = len(set(self._server.readers))
            if readers or self._sync.is_busy:
                active_s = min(now_s, limit_s)
            return_s = self._find_return_deadline_s()
            awaited_s = max(awaited_s, min(return_s, limit_s))
            # A peer measures its model before it decides, and its record takes time to arrive.
            decided_s = active_s + max(self._waiting_s, 2 * self._members.record_age_s) + self._interval_s
            left_s = max(decided_s, awaited_s) - now_s
            if not (readers or now_s < return_s or self._has_pending_peers()) or left_s <= 0:
                return
            if readers:
                self._report(f"sending the final model to {counted(readers, 'peer')} (press Ctrl-C to leave now)")
            else:
                self._report(f"waiting up to {duration(left_s)} for the other peers to confirm the model")
            await asyncio.sleep(self._interval_s)

    async def _compare_records(self) -> None:
        status = self._replica.status
        await self._members.publish(status.round, status.shard, self._averager.claims)
        await self._members.refresh(voters=True)

    async def _follow_round(self, partners: list[Member]) -> None:
        """Keep the round of a peer that takes no more steps close to that of the others, so that exchanges continue.

        It follows them to the very end. Otherwise, it would train on from a confirmed model if it were started again.
        A peer that has spent the budget follows only those that still train, because its work has yet to reach them.
        """
        replica = self._replica
        training = [each.round for each in partners if each.summary.stage is Stage.TRAINING]
        round = median_low(training) if training else median_high(each.round for each in partners)
        if replica.stage is Stage.FOLLOWING or (training and round > replica.status.round):
            await replica.queue.run(lambda _: replica.follow_round(round))
            status = replica.status
            position = f"round {status.round} of {status.expected_rounds}"
            log_progress("round", f"{position}: waiting for the other peers to finish")

    def _state_dict(self) -> dict[str, Any]:
        success = self._verdict.detail if self._members.is_finisher(self._replica.summary) else ""
        return {QUORUM_KEY: self._voters.state_dict(), SUCCESS_KEY: success}

    def _describe(self, convergence: Convergence, partners: list[Member], left_s: float) -> str:
        """Return what the final averaging is waiting for, given the time until its deadline."""
        if self._finishers:
            return f"the run has ended on another model; waiting up to {duration(left_s)} for its weights"
        if training := [each for each in partners if each.summary.stage is Stage.TRAINING]:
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
        if self._replica.stage is Stage.ENDED:
            logger.info("all rounds are done; running the final averaging")
        elif not self._replica.is_auxiliary:
            logger.info(
                "the loop ended; running the final averaging until the other peers have finished too. To leave "
                "instead, press Ctrl-C, or call swarm.close() in place of opt.finish() or opt.end_run()"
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
        return 2 * ABSENCE_S if self._voters.select(Presence.MISSING) and not self._finishers else 0.0

    @property
    def _interval_s(self) -> float:
        return min(max(self._replica.status.round_s / 4, MIN_INTERVAL_S), MAX_INTERVAL_S)

    @property
    def _voters(self) -> Quorum:
        return self._members.find_voters(self._replica.summary)

    @property
    def _finishers(self) -> dict[str, StateSummary]:
        return self._members.find_finishers(self._replica.summary, self._replica.status.origin)

    @property
    def _has_agreed(self) -> bool:
        """Whether further averaging is pointless. An auxiliary peer only follows the decision of the members."""
        replica = self._replica
        finishers = self._finishers
        if self._awaits_rollback or (replica.is_auxiliary and not finishers):
            return False
        return has_agreed(self._voters, finishers, replica.summary, replica.status.origin)

    def _is_averaging(self, revision: int) -> bool:
        status = self._replica.status
        is_current = status.revision == revision and status.weights != "missing"
        return is_current and status.stage in (Stage.FOLLOWING, Stage.ENDED)

    @property
    def _is_overtaken(self) -> bool:
        """Whether this peer gave its verdict because all loops had ended early, but another one has trained on."""
        stage = self._replica.stage
        return stage >= Stage.UNCONFIRMED and self._is_premature(is_success=stage is Stage.FINAL)

    def _is_premature(self, is_success: bool) -> bool:
        """Return whether a verdict cannot stand, because this peer's loop has ended early and another went on."""
        if self._replica.clock.stage is not Stage.FOLLOWING:
            return False
        online = [each for each in self._find_online() if not self._members.is_auxiliary(each.peer_id)]
        # A member has no record while it downloads. If that fails, it returns and trains on with less work.
        # Its speed is unknown until it completes a round, and 0 once its loop stands still.
        training = [each.claims for each in online if each.summary.stage is Stage.TRAINING]
        is_training = any(each.step_work and each.tokens_per_s != 0 for each in training)
        counts = [each.summary.tokens for each in online if each.summary.stage in (Stage.TRAINING, Stage.ENDED)]
        own = self._replica.summary
        final = self._finishers.values()
        has_final_model = any(own.has_same_model(each, self._replica.status.origin) for each in final)
        has_other_end = any(map(self._members.is_finisher, final)) and not has_final_model
        return ((is_training or has_other_end) and is_success) or max(counts, default=0) > own.tokens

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

    def _record_progress(self, partners: list[Member]) -> bool:
        """Return whether a partner has appeared or completed a round. Each round counts once, which bounds the wait."""
        rounds = {(each.peer_id, self._replica.status.generation): each.round for each in partners}
        advanced = {key: round for key, round in rounds.items() if round > self._reached.get(key, -1)}
        self._reached |= advanced
        return bool(advanced)

    def _record_distances(
        self, overall: Convergence, by_partner: defaultdict[str, Convergence], partners: list[Member]
    ) -> bool:
        """Return whether any partner has come closer. The median distance is only displayed."""
        own = self._replica.summary
        now_s = runtime.monotonic()
        distances = {each.peer_id: own.distance(each.summary, self._replica.status.origin) for each in partners}
        if (median := median_high(distances.values() or [math.inf])) < math.inf:
            overall.add(median, now_s)
        progress = [by_partner[name].add(each, now_s) for name, each in distances.items() if each < math.inf]
        return any(progress)

    def _find_return_deadline_s(self) -> float:
        """Return the time until which this peer waits for those that have downloaded from it, and have no record."""
        # A peer has no record while it catches up, and may need the final weights after measuring its first download.
        # One that has left the quorum in order to download is sure to return, unlike an exporter.
        members = self._members
        present = members.quorum.known.keys() | {each.peer_id for each in members.live}
        deadlines_s = [
            served_s + (MAX_PATIENCE_S if name in members.quorum.absent else self._waiting_s)
            for name, served_s in self._server.last_served_s.items()
            if name not in present
        ]
        return max(deadlines_s, default=-math.inf)

    def _has_pending_peers(self) -> bool:
        """Return whether a peer that is online may still need this one's model."""
        own = self._replica.summary
        origin = self._replica.status.origin
        others = [each.summary for each in self._find_online() if each.summary.stage < Stage.FINAL]
        if own.stage is Stage.UNCONFIRMED:
            return any(each.stage < Stage.UNCONFIRMED for each in others)
        return not all(each.stage >= Stage.UNCONFIRMED and own.has_same_model(each, origin) for each in others)
