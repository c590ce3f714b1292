"""What a node tells its user about the course of the run: the start, the link, each round, amendments and the end."""

import logging
import math
import os
from dataclasses import asdict
from statistics import median, median_low

from peer import __version__
from peer.events import Amended, Round, Start, Stop, TaskInfo
from peer.membership.member_list import MemberList
from peer.net.addresses import location_of
from peer.net.link_scope import describe_scope
from peer.net.records.liveness import is_fresh
from peer.node.access import OwnAccess
from peer.node.components import Components
from peer.node.config import SwarmConfig
from peer.node.verdict import Outcome, Verdict
from peer.progress.stage import Stage
from peer.replica.replica import Replica, RoundStats
from peer.replica.status import ReplicaStatus
from peer.run.amendment import Amendment
from peer.run.organizer import is_organizer
from peer.system.event_log import EventLog
from peer.system.home import Home

logger = logging.getLogger(__name__)


class Announcer:
    """Builds a node's events and messages. `peer.node.health` reports what goes wrong in between.

    Attributes:
        has_started: Whether the `start` event has been logged.
    """

    def __init__(
        self, home: Home, config: SwarmConfig, members: MemberList, events: EventLog, info: TaskInfo, own: OwnAccess
    ) -> None:
        self.has_started = False
        self._home = home
        self._config = config
        self._members = members
        self._run = members.definition
        self._events = events
        self._info = info
        self._own = own

    def log_start(self, how: str, replica: Replica) -> None:
        """Log the `start` event. `how` is the source of the state (see `events.Start.how`)."""
        network = self._members.network
        config = self._config
        if how == "fresh-alone" and config.bootstrap and not is_organizer(self._home, self._run):
            logger.warning(
                "no other peers are online for this run, so training starts at round 0. If the run has already been "
                "trained, this peer will load the existing model when another peer reconnects."
            )
        if not self._run.organizer:
            logger.info(
                "this run has no organizer, so nobody can block a member or roll back what it does on purpose; train "
                "only with people whom you trust"
            )
        start = Start(
            peer_id=self._members.peer_id,
            run_id=self._run.run_id,
            name=self._run.name,
            model=self._info.model,
            parameters=self._info.parameters,
            device=str(replica.device),
            dtype=self._info.dtype,
            processes=self._info.processes,
            unit=self._run.unit,
            round=replica.status.round,
            rounds=replica.status.expected_rounds,
            how=how,
            addresses=tuple(map(location_of, network.addresses)),
            bootstraps=network.bootstraps,
            link=self._own.shared_link,
            pid=os.getpid(),
            version=__version__,
            max_upload=config.max_upload,
            max_download=config.max_download,
            quota=config.quota,
            is_auxiliary=replica.is_auxiliary,
        )
        self.has_started = True
        self._events.write(start)

    def log_link(self) -> None:
        """Log the join command, unless other peers can use the link that this peer has used."""
        is_isolated = self._members.network.is_isolated
        link = self._own.link
        if self._members.amendment.access.is_invitation_only and is_organizer(self._home, self._run):
            logger.info("this run is invitation-only; get a link with: peer run invite NAME%s", self._home.option)
        elif self._own.may_share_link and (self._config.link is None or is_isolated):
            if is_isolated:
                logger.info(
                    "No bootstrap node is reachable, so this peer starts its own swarm. It keeps retrying, and the "
                    "swarms merge once a node answers"
                )
            if self._members.network.bootstraps:
                logger.info("the join link %s", describe_scope(link.bootstraps))
            if self._info.install_command:
                logger.info("others can install this version with:\n  %s", self._info.install_command)
            logger.info("other peers can join with:\n  %s", self._info.join_command.format(link))

    def log_round(self, parts: Components, stats: RoundStats) -> None:
        """Log the round that the replica has just completed. Call this method on the training thread."""
        replica = parts.replica
        averager = parts.averager
        members = self._members
        info = self._info
        losses = [(member.claims.loss, member.round) for member in members.live if member.claims.loss is not None]
        event = Round(
            round=replica.clock.round,
            rounds=replica.clock.expected_rounds,
            peers=members.count,
            others_loss=median(loss for loss, _ in losses) if losses else None,
            others_round=median_low(round for _, round in losses) if losses else None,
            stall_s=averager.take_stall_s(),
            gain=replica.outer.gain,
            lr_scale=replica.outer.swarm_lr_scale,
            max_step_scale=replica.outer.max_step_scale,
            target_divergence=replica.outer.target_divergence,
            sweep_s=replica.sweep_s if members.count and replica.sweep_s < math.inf else None,
            sent_bits_per_s=8 * averager.take_sent_bytes() / max(stats.seconds, 1e-6),
            allowance_bits_per_s=averager.pacer.allowance,
            work_share=replica.work_share,
            swarm_tokens=replica.state.tokens,
            epoch=info.epoch(replica.state.tokens),
            micro_batch=info.micro_batch,
            data_wait_s=info.data_wait_s,
            bad_rows=info.bad_rows,
            relayed_bytes=members.network.relayed_bytes,
            **(asdict(forecast) if (forecast := replica.swarm.forecast(replica.sweep_s, replica.pull)) else {}),
            **asdict(stats),
            **asdict(averager.counts),
        )
        self._events.write(event)
        info.data_wait_s = 0.0

    def log_amendment(self, amendment: Amendment, status: ReplicaStatus) -> None:
        """Log that the organizer has changed the run."""
        rounds = self._run.expected_rounds(amendment, status.round, status.tokens)
        detail = amendment.describe(self._run.rounds, self._run.tokens)
        self._events.write(Amended(amendment.version, rounds, detail, self._own.shared_link))

    def warn_if_last_holder(self) -> None:
        """Tell the user if the unfinished model goes offline with this peer."""
        members = self._members
        if not any(each.summary.weights == "trained" and is_fresh(each, members.now()) for each in members.live):
            detail = "no other peer with this run's model is online, so nobody can join or catch up until one returns"
            if self._run.organizer and not members.amendment.access.auxiliaries:
                detail += ". To keep the model online, the organizer can add a server with: peer run appoint HOST"
            has_had_company = members.quorum.known or members.quorum.absent
            logger.log(logging.WARNING if has_had_company else logging.INFO, "%s", detail)

    def describe_end(self, parts: Components | None, verdict: Verdict, is_finished: bool, is_saved: bool) -> Stop:
        """Return the `stop` event of a peer that has left without an error. It warns if the ending was cut short."""
        if parts is None or not self.has_started:
            round = parts.replica.status.round if parts else 0
            if verdict.outcome is Outcome.ONE_MODEL:
                detail = f"all {round} rounds were already completed"
                return Stop(round, "finished", detail, is_saved, verdict.outcome.value)
            return Stop(round, "signal", "stopped before training began", is_saved, verdict.outcome.value)
        status = parts.replica.status
        if status.stage in (Stage.FOLLOWING, Stage.ENDED):
            logger.warning("%s", verdict.detail)
        detail = f"at round {status.round}" + (f" of {status.expected_rounds}" if status.expected_rounds else "")
        if not is_saved:
            detail += f", which could not be saved; {parts.checkpoints.fallback}"
        reason = "finished" if is_finished or status.stage >= Stage.UNCONFIRMED else "signal"
        return Stop(status.round, reason, detail, is_saved, verdict.outcome.value)
