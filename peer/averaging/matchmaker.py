"""Chooses the partner of a peer's next offer. `peer.averaging.partners` has the rule by which neighbors take turns."""

import math
import random
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from peer.averaging.auxiliary import AuxiliaryShare, WithAuxiliary
from peer.averaging.exchange import Exchange
from peer.averaging.gate import Gate
from peer.averaging.neighbors import Neighbors
from peer.averaging.open_exchanges import OpenExchanges
from peer.averaging.pacing import Pacer
from peer.averaging.partners import MAX_PREFERENCE, PartnerTable, choose_partner
from peer.averaging.policy import Policy
from peer.errors import Refusal
from peer.membership.member_list import MemberList
from peer.net.records.liveness import is_fresh
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary, check_partner
from peer.replica.replica import Replica
from peer.system import runtime


class Matchmaker:
    """Keeps a peer's neighbors, and picks one of them or an auxiliary peer for each offer.

    Args:
        generator: Breaks ties between partners.

    Attributes:
        neighbors: The peers to which exchanges are offered.
        share: Divides the exchanges between them and the auxiliary peers.
    """

    def __init__(
        self,
        members: MemberList,
        replica: Replica,
        table: PartnerTable,
        gate: Gate,
        exchanges: OpenExchanges,
        generator: random.Random,
    ) -> None:
        self.neighbors = Neighbors(table, random.Random(runtime.rng().randbytes(16)))
        self._members = members
        self._replica = replica
        self._gate = gate
        self._table = table
        self._exchanges = exchanges
        self._random = generator
        self.share = AuxiliaryShare(replica)

    def choose(self, pacer: Pacer, is_local: bool = False) -> Member | Refusal:
        """Return the next partner on the local network or outside of it, or the reason why there is none.

        If it is the turn of the auxiliary peers and they are only busy, a peer without spare upload waits for them,
        because the same upload removes less noise in an exchange with a neighbor.
        """
        own = self._replica.summary
        round_s = self._replica.status.round_s
        max_lag = self._replica.limits.max_lag + (int(self._members.record_age_s / round_s) if round_s else 0)
        neighbors = self._select_neighbors(own, max_lag)
        has_neighbors = any(map(self._is_working, neighbors))
        self.share.keep_only({each.peer_id for each in self._members.auxiliaries}, has_neighbors)
        neighbors = self._filter_by_locality(neighbors, is_local)
        if not (auxiliaries := self._filter_by_locality(self._members.auxiliaries, is_local)):
            return self._choose_among(neighbors, own, max_lag)
        if self.share.is_due(pacer) or not neighbors:
            partner = self._choose_among(auxiliaries, own, max_lag)
            is_working = any(map(self._is_working, auxiliaries))
            if isinstance(partner, Member) or not neighbors or (is_working and not pacer.has_surplus):
                return partner
        partner = self._choose_among(neighbors, own, max_lag)
        return partner if isinstance(partner, Member) else self._choose_among(auxiliaries, own, max_lag)

    def policy_for(self, partner: str) -> Policy:
        """Return the rules for an exchange that this peer offers to a partner."""
        return WithAuxiliary(self.share) if self._members.is_auxiliary(partner) else Policy()

    def is_local(self, partner: str) -> bool:
        """Return whether the last exchange with a partner stayed on the local network."""
        return bool(self._table.get(partner).is_local)

    def slice_quota(self, partner: str, counted: Sequence[Exchange]) -> int:
        """Return the maximum number of slices in an offer to a partner, given the `counted` open exchanges."""
        held = sum(len(each.slices) for each in counted if each.partner == partner)
        return int(min(self._exchanges.slice_quota(partner, counted), self.share.room(partner, held)))

    def record_traffic(self, exchange: Exchange, pacer: Pacer) -> None:
        """Record the route of an exchange, and count it toward the share of auxiliary peers or of neighbors."""
        if exchange.applied and exchange.is_relayed is not None:
            self._table.touch(exchange.partner).is_relayed = exchange.is_relayed
        shares_bandwidth = not exchange.is_local or bool(self._filter_by_locality(self._members.auxiliaries, True))
        self.share.record(exchange, pacer, shares_bandwidth)

    def record_success(self, exchange: Exchange) -> None:
        """Record where the partner of a completed exchange is, whether it has chosen this peer, and if it must rest."""
        self._table.touch(exchange.partner).is_local = exchange.is_local
        if exchange.role == "responder":
            self.neighbors.accept(exchange.partner)
        if exchange.retry_after_s:
            self._table.record_busy(exchange.partner, runtime.monotonic(), exchange.retry_after_s)

    def record_failure(self, exchange: Exchange) -> None:
        """Count a failed exchange as the partner's turn if it is to blame, so that it cannot occupy this peer."""
        if exchange.is_wasted_by_partner:
            self._table.record_exchange(exchange.partner)

    def retry_partners(self) -> None:
        """End the backoff after failures, whose causes may be gone. Bans and requested delays remain."""
        for member in self._members.live:
            backoff = self._table.backoff(member.peer_id)
            if backoff.failures and not backoff.offenses:
                self._table.reset_failures(member.peer_id)

    def _is_working(self, member: Member) -> bool:
        return bool(member.addresses) and not self._table.backoff(member.peer_id).failures

    def _filter_by_locality(self, members: Sequence[Member], is_local: bool) -> list[Member]:
        """Return the members that are on the local network if `is_local` is True, and all other members otherwise."""
        return [each for each in members if self.is_local(each.peer_id) == is_local]

    def _choose_among(self, members: Sequence[Member], own: StateSummary, max_lag: int) -> Member | Refusal:
        checked = [(each, check_partner(own, each.summary)) for each in members if self._can_offer_to(each)]
        refusals = [refusal for _, refusal in checked if refusal is not None]
        if refusals and len(refusals) == len(checked):
            return refusals[0]
        return choose_partner(
            [member for member, refusal in checked if refusal is None],
            self._members.peer_id,
            own.round,
            max_lag,
            self._table,
            runtime.monotonic(),
            self._random,
            partial(self._preference, own),
        )

    def _preference(self, own: StateSummary, member: Member) -> float:
        """Return what an exchange with a member is worth, relative to one with an equal peer.

        The value grows with the member's work weight and its rate of sweeps. A partner that completes
        sweeps faster is closer to the swarm's mean, and passes this peer's work on to others sooner.

        The weight and the rate of an auxiliary peer result from the exchanges that it gets, so they cannot rank it.
        """
        if self._members.is_auxiliary(member.peer_id):
            return self.share.order.preference(member.peer_id, self._members.count + 1)
        mixing = self._replica.sweep_s / member.claims.sweep_s if member.claims.sweep_s else 1.0
        mixing = min(mixing, MAX_PREFERENCE) if mixing < math.inf else 1.0
        weight = self._replica.cap_weight(member.claims.state.work_weight)
        return mixing * min(weight / own.work_weight, MAX_PREFERENCE)

    def _select_neighbors(self, own: StateSummary, max_lag: int) -> list[Member]:
        """Update the neighbors and return their records.

        If a neighbor has no current record, its old one would make it seem to have fallen behind. It is instead assumed
        to have this peer's state until it refuses an offer.
        """
        members = self._members.trainers
        now_s = self._members.now()
        live = {each.peer_id: each for each in [each for each in members if is_fresh(each, now_s)] or members}

        def is_good(peer_id: str) -> bool:
            record = live.get(peer_id)
            if record and (abs(record.round - own.round) > max_lag or check_partner(own, record.summary)):
                return False
            has_failed = self._table.backoff(peer_id).failures or self._members.check_access(peer_id)
            return not (has_failed or self._gate.is_harmful(peer_id))

        return [
            each if each.peer_id in live else each.with_summary(replace(own, work_weight=each.summary.work_weight))
            for each in self.neighbors.select(list(live.values()), not self._members.knows_all, is_good)
        ]

    def _can_offer_to(self, member: Member) -> bool:
        exchanges = self._exchanges
        partner = member.peer_id
        is_reachable = self._members.network.reachability.route in ("direct", "mapped")
        if is_reachable and not member.is_dialed and self._table.get(partner).is_relayed:
            # This peer can reach the partner only through a relay, whereas the partner can dial it directly. It
            # therefore leaves the offers to the partner.
            return False
        if self._gate.is_harmful(partner):
            return False
        return not exchanges.unanswered(partner) and self.slice_quota(partner, list(exchanges)) > 0
