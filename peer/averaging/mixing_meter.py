"""Measures the `Mixing` from which two partners tell work in transit from a backlog (see `catch_up`)."""

import math
from statistics import fmean

from peer.averaging.catch_up import TRANSIT_SWEEPS
from peer.membership.member_list import MemberList
from peer.net.wire.peer_pb2 import Mixing
from peer.progress.token_count import bound_speeds
from peer.replica.replica import Replica


class MixingMeter:
    """Measures how fast work arises elsewhere in the swarm, and how fast it reaches this peer."""

    def __init__(self, members: MemberList, replica: Replica) -> None:
        self._members = members
        self._replica = replica
        self._speeds: dict[str, float] = {}

    def measure(self, allowed_sweep_s: float) -> Mixing:
        """Return the present values, given the duration of a sweep that the bandwidth allows.

        A member that has stopped training keeps its last speed while it is online, because its work is still spreading.
        Work that was done while this peer stood still is not in transit to it, however slow that has made the sweeps.
        The speed is therefore a mean over `TRANSIT_SWEEPS`, in which the time until the end of a stall counts as 0.
        """
        replica = self._replica
        trainers = self._members.trainers
        claims = [replica.clock.work_per_s or None, *(each.claims.tokens_per_s for each in trainers)]
        speeds = zip(trainers, bound_speeds(claims, replica.max_speed)[1:], strict=True)
        self._speeds = {each.peer_id: speed or self._speeds.get(each.peer_id, 0.0) for each, speed in speeds}
        sweep_s = replica.sweep_s if replica.sweep_s < math.inf else allowed_sweep_s
        sweep_s = max(sweep_s, replica.clock.longest_step_s)  # Deltas are applied only between steps.
        presence = min(1.0, replica.clock.since_stall_s / (TRANSIT_SWEEPS * sweep_s))
        others_per_s = self._members.count * fmean(self._speeds.values() or [0.0])
        return Mixing(sweep_s=sweep_s, others_per_s=presence * others_per_s)
