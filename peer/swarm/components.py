"""The parts of a node that need a replica, and how they are wired together."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import asdict, replace
from statistics import median

from peer.averaging.averager import Averager
from peer.core.member import Claims
from peer.core.state import State
from peer.errors import Refusal
from peer.membership.organizer import is_organizer
from peer.membership.shards import choose_shard
from peer.monitoring.events import Amended, Round
from peer.replica.checkpointer import Checkpointer
from peer.replica.replica import RoundStats
from peer.replica.validator import Validator
from peer.statesync.server import StateServer
from peer.statesync.state_manager import StateManager
from peer.statesync.sync import StateSync
from peer.swarm.context import NodeContext
from peer.swarm.request_server import RequestServer
from peer.swarm.verdict import Verdict
from peer.system.profiling import profiled


class Components:
    """A replica together with its checkpointing, averaging and state sync. The constructor starts no task.

    Args:
        context: The parts of the node that do not need a replica.
        validator: The validator that holds the replica.
        capture: Function that returns the complete state for a checkpoint.

    Attributes:
        verdict: The result of the final averaging, or None if there has been none.
    """

    def __init__(self, context: NodeContext, validator: Validator, capture: Callable[[], State]) -> None:
        run = context.run
        home = context.home
        events = context.events
        self.context = context
        self.members = members = context.members
        self.replica = replica = validator.replica
        validator.default_dataset = members.peer_id
        validator.epoch = lambda: context.info.epoch(replica.state.tokens)
        weights_bytes = sum(each.nbytes for each in replica.state.weights.values())
        max_bytes = context.config.max_disk or run.disk_budget(weights_bytes)
        self.checkpoints = Checkpointer(home.path, run.run_id, events, max_bytes, lost=lambda: home.lost)
        self.manager = StateManager(validator, self.checkpoints, capture)
        self.averager = Averager(context.config.bandwidth, members, replica, events, _block_advice(context))
        self.state_server = StateServer(replica, members, context.home.path)
        self.sync = StateSync(members, self.manager, home, events, self.averager.suspend)
        self.requests = RequestServer(members, context.run_config, self.averager, self.state_server, self._check_active)
        self.verdict: Verdict | None = None

    @property
    def awaited_peers(self) -> int:
        """Number of peers that must still join before training starts."""
        if self.replica.state.tokens or any(each.summary.tokens for each in self.members.live):
            return 0
        required = self.context.config.peers or self.context.run.peers or 1
        return max(0, required - 1 - self.members.count)

    @profiled("end_round")
    def end_round(self) -> None:
        """Finish and log the round, and run validation and checkpointing if they are due.

        Unlike the other methods, which belong to the event loop, this one must be called by the training thread.
        """
        stats = self.replica.end_round()
        self._log_round(stats)
        self.context.call_soon(self.observe_swarm)
        self.manager.end_round(stats.loss, self.context.gate.closed.is_set)

    def observe_swarm(self) -> None:
        """Update the replica's estimate of the other peers' work."""
        self.averager.observe_swarm(self.members.count)

    def retry_partners(self) -> None:
        """End the backoff from partners that have not misbehaved, because the reasons for their refusals are gone."""
        scores = self.averager.scores
        for member in self.members.live:
            if not scores.backoff(member.peer_id).offenses:
                scores.reset_failures(member.peer_id)

    def apply_amendment(self) -> None:
        """Apply the latest amendment and log an event if anything has changed."""
        clock = self.replica.clock
        previous = clock.amendment
        clock.amendment = amendment = self.members.amendment
        if replace(previous, version=amendment.version) != amendment:
            self.averager.abandon_refused()
            detail = amendment.describe(self.context.run.rounds, self.context.run.tokens)
            self.context.events.write(Amended(amendment.version, clock.expected_rounds, detail))

    def find_free_shard(self) -> int:
        """Return a data shard that no other peer is reading, if one exists."""
        taken = {member.shard for member in self.members.live}
        return choose_shard(self.members.peer_id, self.context.run.shards, taken)

    def collect_claims(self) -> Claims:
        """Return the statistics that this peer publishes in its record."""
        up_bits_per_s = self.averager.pacer.bandwidth.bits_per_s
        return replace(self.replica.claims, up_bits_per_s=up_bits_per_s, partners=self.averager.partners)

    def _log_round(self, stats: RoundStats) -> None:
        replica = self.replica
        info = self.context.info
        losses = [member.claims.loss for member in self.members.live if member.claims.loss is not None]
        event = Round(
            round=replica.clock.round,
            rounds=replica.clock.expected_rounds,
            peers=self.members.count,
            others_loss=median(losses) if losses else None,
            stall_s=self.averager.take_stall_s(),
            gain=replica.outer.gain,
            sweep_s=replica.sweep_s if self.members.count and replica.sweep_s < math.inf else None,
            sent_bits_per_s=8 * self.averager.take_sent_bytes() / max(stats.seconds, 1e-6),
            allowance_bits_per_s=self.averager.pacer.allowance,
            work_share=replica.work_share,
            swarm_tokens=replica.state.tokens,
            epoch=info.epoch(replica.state.tokens),
            micro_batch=info.micro_batch,
            data_wait_s=info.data_wait_s,
            bad_rows=info.bad_rows,
            relayed_bytes=self.context.network.relayed_bytes,
            **asdict(stats),
            **asdict(self.averager.counts),
        )
        self.context.events.write(event)
        info.data_wait_s = 0.0

    def _check_active(self) -> Refusal | None:
        """Return None if this peer is active, or a `Refusal` to send to other peers if it is not."""
        if self.replica.is_active:
            return None
        if (refusal := self.context.gate.refusal) is not None:
            return Refusal(refusal.reason, "this peer has left the swarm temporarily; try another peer")
        return Refusal("starting", "this peer is not ready yet; try another peer")


def _block_advice(context: NodeContext) -> str:
    """Return the sentence that explains how to block peers, with {} in place of their ids."""
    if is_organizer(context.home, context.run):
        return f"To exclude them, run: peer run block {{}}{context.home.option}"
    return "The organizer can exclude them with: peer run block {}" if context.run.organizer else ""
