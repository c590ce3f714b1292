"""Keeps a peer that is too far from its partners from downloading again and again for the same cause."""

import math
from dataclasses import dataclass

from peer.statesync.replacement import Cause, Decision

SETTLING_ROUNDS = 3
"""Number of rounds after which it shows what a parting, or a download, has done to the weights.

The round that was under way does not count, and a partner may have been one round ahead of its record.
"""

MAX_ROUNDS = 64
"""Number of rounds after which both models count as new ones. Otherwise, two equal peers might never reunite."""


@dataclass
class Straying:
    """One period in which a peer has strayed. If a download does not help for a few rounds, the period goes on.

    Attributes:
        first_round: The swarm's round when the peer strayed.
        last_round: The swarm's round when it last had strayed.
        has_compared: Whether it has downloaded a model to find out which side is at fault.
        has_downloaded: Whether it has downloaded a model to give way.
    """

    first_round: float = math.inf
    last_round: float = -math.inf
    has_compared: bool = False
    has_downloaded: bool = False

    def advance(self, round: int, has_strayed: bool) -> Straying:
        """Return the period to which a round of the swarm belongs."""
        is_recent = abs(round - self.last_round) <= SETTLING_ROUNDS  # A rollback lowers the round.
        period = self if is_recent and round <= self.first_round + MAX_ROUNDS else Straying()
        if has_strayed:
            period.first_round = min(period.first_round, round)
            period.last_round = round
        return period

    def record(self, cause: Cause, decision: Decision) -> None:
        """Record what has become of a model that was downloaded for the given cause."""
        self.has_compared = True
        self.has_downloaded |= decision.replaces or cause is Cause.STRAYED
