"""A peer's bandwidth and CPU time for exchanges: fills its token buckets, and charges each exchange to one of them."""

from collections.abc import Callable
from itertools import chain

from peer.averaging.delta import SlicedModel
from peer.averaging.exchange import Exchange
from peer.averaging.pacing import BandwidthBudget, Pacer, Pacers
from peer.averaging.partners import PartnerTable
from peer.membership.member_list import MemberList
from peer.net.ledbat import Bandwidth
from peer.progress.stage import Stage
from peer.replica.replica import Replica
from peer.system import runtime

MIN_EXCHANGE_S = 0.1
"""A peer takes part in at most one exchange per this many seconds, because each has a fixed cost in CPU time."""

FINAL_EXCHANGE_S = 0.5
"""Upper limit on the time between exchanges during the final averaging, in seconds."""

FIRST_ROUND_S = 10.0
"""Assumed duration of a round in seconds, used until the first step has been timed."""

CPU_SHARE = 0.1
"""Maximum fraction of the time that a peer without a GPU spends on encoding, which competes with training."""


class BandwidthAccount:
    """Keeps the pacers of one peer up to date with its connection, its partners and its exchanges.

    Args:
        budget: The user's bandwidth limits.

    Attributes:
        pacers: The token buckets.
        is_serving_state: Returns whether joiners are downloading from this peer. Exchanges then leave them half of the
            available bandwidth.
    """

    def __init__(
        self, budget: BandwidthBudget, members: MemberList, replica: Replica, table: PartnerTable, model: SlicedModel
    ) -> None:
        self.pacers = Pacers(budget, model.slice_bytes, runtime.monotonic(), model.count)
        self.pacers.main.bandwidth = members.network.bandwidth
        self.is_serving_state: Callable[[], bool] = lambda: False
        self._is_server = budget.is_server
        self._members = members
        self._replica = replica
        self._run = replica.run
        self._table = table
        self._model = model
        self._cpu_s = 0.0  # CPU time of the last exchange
        if budget.is_server:
            members.network.disable_pacing()

    def advance(self) -> None:
        """Refill the token buckets."""
        available, capacity = self._members.network.bandwidth
        self.pacers.uplink.bandwidth = Bandwidth(available / (2 if self.is_serving_state() else 1), capacity)
        self.pacers.local.bandwidth = self._members.network.local_bandwidth
        are_local = [self._table.get(each.peer_id).is_local for each in self._members.live]
        self.pacers.advance(runtime.monotonic(), self.interval_s, are_local)

    @property
    def interval_s(self) -> float:
        """Minimum time between two offers. A peer also answers offers, so it takes part in twice as many exchanges.

        After the last step, there is no training to leave time for, and the peers should agree as soon as possible.
        """
        status = self._replica.status
        round_s = status.round_s
        # In such a run, the idle time between steps grows with this interval (see `peer.replica.step_throttling`). It
        # is left out of the round's duration here, or else the two would prolong each other without limit.
        if self._run.exchange.is_throttled:
            round_s = self._run.round_seconds or (self._run.inner_steps or 0) * status.busy_s
        exchange_s = (round_s or FIRST_ROUND_S) / max(1, self._run.exchange.per_round)
        stages = chain([status.stage], (each.summary.stage for each in self._members.live))
        if status.stage >= Stage.ENDED or Stage.TRAINING not in stages:
            exchange_s = min(exchange_s, FINAL_EXCHANGE_S)
        cpu_s = self._cpu_s if self._replica.device.type == "cpu" and status.stage is Stage.TRAINING else 0.0
        return 2 * max(exchange_s, cpu_s / CPU_SHARE, MIN_EXCHANGE_S)

    @property
    def capacity(self) -> float | None:
        """The upload bandwidth in bit/s, or None if it has not been measured.

        It is always None on a server, whose connection is too fast for any one partner to measure.
        """
        network = self._members.network
        bandwidth = network.local_bandwidth if self.pacers.main is self.pacers.local else network.bandwidth
        return None if self._is_server else bandwidth.capacity

    def pacer_of(self, exchange: Exchange) -> Pacer:
        """Return the bucket that pays for an exchange."""
        return self.pacers.select(exchange.is_local)

    def charge_offer(self, exchange: Exchange) -> None:
        """Reserve one slice for an offer that is about to be made, and postpone the next one."""
        self._reserve(exchange, self.pacer_of(exchange).slice_bytes)
        self.pacer_of(exchange).record_offer()

    def correct_bucket(self, exchange: Exchange, is_local: bool) -> None:
        """Charge an offer to the right token bucket, once it is known whether its stream is on the local network."""
        if is_local != exchange.is_local:
            self._reserve(exchange, 0.0)
            exchange.is_local = is_local
            self._reserve(exchange, self.pacer_of(exchange).slice_bytes)

    def charge_slices(self, exchange: Exchange, one_bit: bool, projected_bytes: float) -> None:
        """Reserve the planned upload of an accepted exchange, whose projections cost `projected_bytes` per slice."""
        slice_bytes = self._model.one_bit_bytes[exchange.is_encoder] if one_bit else self._model.slice_bytes
        slice_bytes += projected_bytes
        self.pacer_of(exchange).record_cost(slice_bytes, len(exchange.slices))
        self._reserve(exchange, len(exchange.slices) * slice_bytes)

    def settle(self, exchange: Exchange) -> None:
        """Charge what an exchange that has ended has really sent, and record its download rate and its CPU time."""
        self._reserve(exchange, exchange.bytes[0])
        if exchange.protocol is not None and not exchange.policy.is_partner_paced:
            self.pacer_of(exchange).download.add(exchange.partner, *exchange.protocol.download)
        if exchange.driver is not None:
            self._cpu_s = max(exchange.driver.cpu_s, 0.0 if exchange.applied else self._cpu_s)

    def _reserve(self, exchange: Exchange, size_bytes: float) -> None:
        """Set the total cost of an exchange, and charge or refund the difference from its previous cost."""
        self.pacer_of(exchange).spend(size_bytes - exchange.reserved_bytes)
        exchange.reserved_bytes = size_bytes
