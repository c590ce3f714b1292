"""Simulation of the daemon's averaging and state synchronization logic on a virtual clock.

This module delivers messages between the peers and advances the virtual clock. It makes the following simplifying
assumptions:

- The weights of both peers are read at the start of an exchange.
- Exchanges and validation take no compute time.
- Every peer has a complete list of the other peers and knows its own upload bandwidth exactly.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from statistics import fmean, median_low
from typing import Any

from peer.averaging.base import BaseAverager
from peer.averaging.delta import Batch
from peer.averaging.exchange import LEAVING, Exchange
from peer.averaging.negotiation import EXCHANGE_ID_BYTES
from peer.averaging.outcomes import ExchangeStats
from peer.averaging.pacing import BandwidthBudget
from peer.averaging.protocol import ExchangeProtocol, Read
from peer.core.member import Member
from peer.core.state import State
from peer.errors import ProtocolError, Refusal
from peer.lm.data.sampler import heldout_batches
from peer.lm.evaluation import mean_loss
from peer.lm.trainer import MIN_VALIDATION_BATCHES
from peer.optim.outer import reset_to_anchor
from peer.replica.validator import VALIDATION_SHARE, Validator, in_eval_mode
from peer.simulation.virtual_peers import World
from peer.statesync.donors import rank_donors
from peer.statesync.state_manager import StateManager

TURNS = 6
"""Number of one-way trips in an exchange: the offer, the answer with leg 1, legs 2 and 3, Commit and Done."""

UNLIMITED_BITS_PER_S = 1e12
VALIDATION_TOKENS = 1024
"""Number of validation tokens that a peer uses to evaluate downloaded states."""

POLLS = 4
"""Number of times per round that the peer records are refreshed."""

TICKS_PER_STEP = 4
"""Number of times per inner step of the fastest peer that each peer checks whether an offer is due."""


class AsyncGossip:
    """The event loop of a simulated swarm.

    Attributes:
        nodes: All peers, keyed by peer id, in the order of `World.peers`.
        records: The records of the active peers.
    """

    def __init__(self, world: World) -> None:
        self.world, self.records = world, dict[str, Member]()
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order, self._ticks = itertools.count(), 0
        step_s = min(link.step_s for link in world.links.peers)
        self._ticks_per_poll = math.ceil(TICKS_PER_STEP * world.round_s / step_s / POLLS)
        nodes = [VirtualNode(self, index) for index in range(len(world.peers))]
        self.nodes = {node.peer_id: node for node in nodes}
        for index in world.present:
            nodes[index].join()
        for change in world.presence.between(0.0, math.inf):
            self.call_later(change.at_s, nodes[change.peer].join if change.present else nodes[change.peer].leave)

    def call_later(self, delay_s: float, callback: Callable[[], object]) -> None:
        """Schedule `callback` to run after `delay_s` seconds of virtual time."""
        heapq.heappush(self._events, (self.world.now_s + delay_s, next(self._order), callback))

    def simulate_round(self, number: int) -> float | None:
        """Run the simulation until at least one peer has finished round `number` (zero-based).

        Returns:
            The mean training loss, or None if no inner step was taken.
        """
        losses = []
        while all(peer.state.round <= number for peer in self.world.peers):
            losses += self._advance()
        return fmean(losses) if losses else None

    def finish(self) -> None:
        """Simulate the final averaging."""
        end_s = self.world.now_s + median_low(node.final_averaging_s for node in self.nodes.values())
        while self.world.run.exchange.per_round and len(self.records) > 1 and not self._is_due(end_s):
            self._advance()
        for node in self.nodes.values():
            node.run_jobs()

    def _is_due(self, time_s: float) -> bool:
        return time_s <= self.world.now_s * (1 + 1e-12)

    def _advance(self) -> list[float]:
        """Advance to the next event and return the losses of the steps that complete at that time."""
        world, nodes = self.world, list(self.nodes.values())
        tick_s = self._ticks * world.round_s / (POLLS * self._ticks_per_poll)
        world.now_s = min(tick_s, *(node.step_end_s for node in nodes), *(event[0] for event in self._events[:1]))
        stepping = [node for node in nodes if self._is_due(node.step_end_s)]
        if any(node.peer.loss is None for node in stepping):
            # Weights only change between steps, so the gradients of all steps in progress can be computed together.
            world.compute_gradients([node.peer for node in nodes if node.is_training and node.peer.loss is None])
        losses = [node.end_step() for node in stepping]
        between_steps = stepping + [node for node in nodes if not node.is_training]
        self._run_events(between_steps)
        if self._is_due(tick_s):
            active = [self.nodes[peer_id] for peer_id in self.records]
            if self._ticks % self._ticks_per_poll == 0:
                self.records.update({node.peer_id: node.record for node in active})
                for node in active:
                    node.follow_swarm()
            for node in world.random.sample(active, len(active)):
                if node.offer_if_due():
                    self._run_events(between_steps)
            self._ticks += 1
        return losses

    def _run_events(self, between_steps: list[VirtualNode]) -> None:
        while self._events and self._is_due(self._events[0][0]):
            heapq.heappop(self._events)[2]()
        for node in between_steps:
            node.run_jobs()


class VirtualNode(BaseAverager):
    """Connects a virtual peer to its swarm, as `peer.swarm` does for a real peer.

    Attributes:
        step_end_s: Virtual time at which the current inner step ends, or infinity if no step is in progress.
        shown_state: Function that takes a partner's index and returns the state to use in exchanges with that partner.
            Override this attribute to simulate attacks.
        validate_at_work: Amount of work after which the validation loss is next measured and published.
    """

    def __init__(self, swarm: AsyncGossip, index: int) -> None:
        self._swarm, self._world, self.index = swarm, swarm.world, index
        world, peer = swarm.world, swarm.world.peers[index]
        self.peer, self.peer_id, self.record_age_s = peer, world.random.randbytes(16).hex(), world.round_s
        super().__init__(BandwidthBudget(), self, peer.replica, ExchangeStats(None, world.now), self.peer_id.encode())
        self.pacer.bandwidth.bits_per_s = min(1e6 * world.links.peers[index].up_mbit, UNLIMITED_BITS_PER_S)
        length = world.run.data.sequence_length
        size = math.ceil(VALIDATION_TOKENS / length / MIN_VALIDATION_BATCHES)
        batches = list(heldout_batches(world.corpus.heldout, length, size, size * MIN_VALIDATION_BATCHES))
        validator = Validator(
            peer.replica,
            lambda: (mean_loss(peer.model, [batch], world.device) for batch in batches),
            lambda event: None,
            lambda: in_eval_mode(peer.model),
        )
        self._manager = StateManager(validator)
        self.step_end_s, self.validate_at_work = math.inf, 0.0
        self.shown_state: Callable[[int], State] = lambda partner: peer.state
        self._download: State | None = None
        self._jobs: list[Future[Any]] = []

    @property
    def live(self) -> list[Member]:
        """The records of the other active peers."""
        return [record for peer_id, record in self._swarm.records.items() if peer_id != self.peer_id]

    @property
    def record(self) -> Member:
        """The member record that describes this peer's current state."""
        claims = replace(self._replica.claims, up_bits_per_s=self.pacer.bandwidth.bits_per_s)
        return Member(self._run.run_id, self.peer_id, ("virtual",), self.peer.state.round, self.index, math.inf, claims)

    @property
    def is_training(self) -> bool:
        """Whether an inner step is in progress."""
        return self.step_end_s < math.inf

    def now(self) -> float:
        """Return the virtual time in seconds."""
        return self._world.now_s

    def join(self) -> None:
        """Bring the peer online. If the peer needs to download state, training starts after the download."""
        self.follow_swarm()
        if self._download is None:
            self._activate()

    def leave(self) -> None:
        """Take the peer offline, aborting any step, download or exchange in progress."""
        self._swarm.records.pop(self.peer_id, None)
        self._replica.is_active, self.step_end_s, self.peer.loss, self._download = False, math.inf, None, None
        self._abandon_exchanges()

    def change_identity(self) -> None:
        """Continue under a new peer id, as if this peer had replaced its key. Its old record disappears at once."""
        swarm = self._swarm
        was_active = swarm.records.pop(self.peer_id, None) is not None
        self.peer_id = self._world.random.randbytes(16).hex()
        swarm.nodes = {node.peer_id: node for node in swarm.nodes.values()}
        if was_active:
            swarm.records[self.peer_id] = self.record

    def end_step(self) -> float:
        """Simulate `peer.Optimizer.step` and return the loss."""
        replica, loss = self._replica, self.peer.step()
        self.run_jobs()
        if replica.clock.round_is_over and not replica.check_finite():
            self._manager.replace_state(reset_to_anchor(replica.state))
        elif replica.clock.round_is_over:
            stats = replica.end_round()
            if replica.state.work >= self.validate_at_work:
                self._manager.validate(stats.loss)
                self.validate_at_work = replica.state.work + VALIDATION_TOKENS / VALIDATION_SHARE
        self._begin_step()
        return loss

    def run_jobs(self) -> None:
        """Apply any received deltas and downloaded state. This method must be called between inner steps."""
        self._replica.queue.serve()
        while self._jobs:
            self._jobs.pop().result()  # Re-raise the exception if the job failed.

    def _activate(self) -> None:
        self._replica.is_active, self._swarm.records[self.peer_id] = True, self.record
        self._replica.clock.begin_round()
        self._start_period()
        self._begin_step()

    def _begin_step(self) -> None:
        step_s = self._world.links.peers[self.index].step_s
        self.step_end_s = math.inf if self._replica.clock.run_is_over else self.now() + step_s

    # ------------------------------------------------------------------ catching up

    def follow_swarm(self) -> None:
        """Read the other peers' records and start a state download if this peer needs to catch up."""
        live = self.live
        self.observe_swarm(len(live))
        if self._download is None and (donors := self._manager.find_donors(live)):
            ranked = rank_donors(
                (each for each in live if each.peer_id in donors), self.peer_id, self._run.exchange.max_lag
            )
            donor = self._swarm.nodes[min(ranked, key=lambda each: donors[each.peer_id]).peer_id]
            self._download, size_bytes = donor.peer.serve_state()
            consider = partial(self._consider, self._download, donor)
            took_s = self._world.links.transfer_s(donor.index, self.index, size_bytes)
            self._swarm.call_later(took_s, lambda: self._jobs.append(self._replica.queue.post(consider)))

    def _consider(self, state: State, donor: VirtualNode) -> None:
        if state is self._download:
            self._download = None
            self._abandon_exchanges()
            self._manager.consider(state, donor.peer_id, self._manager.view([*self.live, donor.record]))
            if not self._replica.is_active:
                self._activate()

    # ------------------------------------------------------------------ exchanges

    def offer_if_due(self) -> bool:
        """Send an exchange offer if the next exchange is due and a partner is available.

        Returns:
            True if an offer was made.
        """
        if not isinstance(member := self._next_partner(), Member):
            return False
        partner, links = self._swarm.nodes[member.peer_id], self._world.links
        own = self._open_exchange(member, self._world.random.randbytes(EXCHANGE_ID_BYTES))
        offer = self._make_offer(own)
        assert offer is not None  # Dialing takes no time, so the slices are still free.
        answer, other = partner._answer(self.peer_id, offer)
        self._read_answer(own, offer, answer)
        sent, received = offer.ByteSize(), answer.ByteSize()
        if own.protocol is not None and other is not None and other.protocol is not None:
            own.model_norm, other.model_norm = self._view.norm(), partner._view.norm()
            own_read, other_read = self._reader(partner.index), partner._reader(self.index)
            for _ in range(TURNS // 2):
                received += _take_turn(other.protocol, own.protocol, other_read)
                sent += _take_turn(own.protocol, other.protocol, own_read)
            other.bytes = received, sent
        own.bytes = sent, received
        self.peer.sent_bytes += sent
        partner.peer.sent_bytes += received
        took_s = links.exchange_s(self.index, partner.index, sent, received, TURNS if other else 2)
        self._swarm.call_later(took_s, lambda: self._end_exchange(own))
        return True

    def _reader(self, partner: int) -> Read:
        return partial(Batch.read, state=self.shown_state(partner), lookahead=self._replica.lookahead)

    def _abandon_exchanges(self) -> None:
        for exchange in list(self._open):
            self._end_exchange(exchange, is_abandoned=True)

    def _end_exchange(self, exchange: Exchange, is_abandoned: bool = False) -> None:
        """Finish an exchange on both peers, unless the exchange was already aborted."""
        for node in self._swarm.nodes.values():
            for side in [each for each in node._open if each.exchange_id == exchange.exchange_id]:
                if is_abandoned:
                    side.protocol, side.failed = None, LEAVING
                node._conclude(side)

    def _on_queued(self, exchange: Exchange, adding: Future[None]) -> None:
        self._jobs.append(adding)
        adding.add_done_callback(lambda done: self._deltas.record_result(done, exchange))


def _take_turn(sender: ExchangeProtocol, receiver: ExchangeProtocol, read: Read) -> int:
    """Deliver all pending messages from `sender` to `receiver` and return their total size in bytes."""
    sent_bytes = 0
    try:
        if sender.has_work:
            sender.compute(read)
        while not receiver.ended and (message := sender.next_message()) is not None:
            sent_bytes += message.ByteSize()
            receiver.receive(message)
    except ProtocolError as error:
        for side in (sender, receiver):
            side.abort(Refusal(error.reason, error.detail))
    return sent_bytes
