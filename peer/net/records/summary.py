"""The published summary of a peer's training state, and the checks that compare two summaries.

A summary is unverified. It decides which peers average with each other (`check_partner` and `check_lag`), and which
states are worth downloading (`peer.statesync.replacement`).
"""

import math
from dataclasses import dataclass
from typing import Literal

from peer.errors import ProtocolError, Refusal
from peer.net.wire.peer_pb2 import Summary
from peer.progress.fingerprint import Fingerprint, Projection, parse_projection
from peer.progress.stage import Stage
from peer.progress.token_count import MAX_TOKENS, MIN_WORK_WEIGHT, bound_weight
from peer.progress.validation import Validation

NON_IID_ADVICE = "If peers are meant to train on different data, use a run with exchange.non_iid = true"

CLEAR_MARGIN = 0.10
"""Relative difference above which one model has a clearly higher loss, or clearly more work, than another."""

CLOCK_TOLERANCE = 1.05
"""Factor by which rounds may pass faster than their shortest duration allows, since clocks are not exact."""

MAX_ROUND = 10**9

MAX_REJECTED = 4
"""Maximum number of peers in `StateSummary.rejected`."""

ID_PREFIX = 12
"""Number of leading characters of a peer id that `StateSummary.rejected` contains."""

WeightsStatus = Literal["missing", "initial", "trained"]


@dataclass(frozen=True)
class StateSummary:
    """The published summary of a peer's training state.

    Attributes:
        round: Number of completed rounds.
        generation: See `peer.replica.state.State`.
        validation: The latest validation result, if any.
        weights: Status of the weights. The status is "initial" before any significant training, "missing" if the
            weights are unavailable or not finite, and "trained" otherwise.
        tokens: See `peer.replica.state.State`.
        init_hash: The first 16 digits of `State.init_hash`.
        work_weight: See `Replica.work_weight`.
        stage: How far the peer has come.
        fingerprint: The latest measurement of the model of a peer that takes no more steps.
        rejected: Id prefixes of some peers whose model this peer has measured as worse than its own. Their holders,
            and peers that cannot measure a loss, rely on this information.
        recent_tokens: The work that the model has gained too recently to have reached all of its other holders. The
            `tokens` of two copies of one model can differ by the sum of their `recent_tokens`.
    """

    round: int = 0
    generation: int = 0
    validation: Validation | None = None
    weights: WeightsStatus = "trained"
    tokens: int = 0
    init_hash: str = ""
    work_weight: float = MIN_WORK_WEIGHT
    stage: Stage = Stage.TRAINING
    fingerprint: Fingerprint | None = None
    rejected: tuple[str, ...] = ()
    recent_tokens: int = 0

    def is_far_ahead_of(self, other: StateSummary) -> bool:
        """Return whether this model has more work than another, by more than the delay of gossip explains."""
        return self.tokens - other.tokens > self.recent_tokens + other.recent_tokens

    def has_clearly_more_work(self, other: StateSummary) -> bool:
        """Return whether this model would lose work that matters if it were replaced by another that trains no more."""
        return self.is_far_ahead_of(other) or self.tokens > (1 + CLEAR_MARGIN) * other.tokens

    def distance(self, other: StateSummary, origin: Projection) -> float:
        """Return `Fingerprint.distance`, or infinity unless both models have been measured."""
        if self.fingerprint is None or other.fingerprint is None:
            return math.inf
        return self.fingerprint.distance(other.fingerprint, origin)

    def has_same_model(self, other: StateSummary, origin: Projection) -> bool:
        """Return whether both models have been measured, and `Fingerprint.matches`."""
        return bool(self.fingerprint and other.fingerprint and self.fingerprint.matches(other.fingerprint, origin))

    def to_wire(self) -> Summary:
        """Return the protobuf message."""
        message = Summary(round=self.round, generation=self.generation, untrained=self.weights != "trained")
        message.tokens = self.tokens
        message.recent_tokens = self.recent_tokens
        message.init_hash = self.init_hash
        message.work_weight = self.work_weight
        message.stage = self.stage
        message.rejected.extend(self.rejected)
        if self.fingerprint is not None:
            message.fingerprint.weights.extend(self.fingerprint.weights)
            message.fingerprint.frozen.extend(self.fingerprint.frozen)
            message.fingerprint.statistics.extend(self.fingerprint.statistics)
        if (found := self.validation) is not None:
            message.loss = found.loss
            message.loss_round = found.round
            message.dataset = found.dataset
        return message

    @classmethod
    def from_wire(cls, message: Summary) -> StateSummary:
        """Parse a summary received from another peer.

        Raises:
            ProtocolError: If a value is out of range.
        """
        in_range = abs(message.loss) < 1e30 and message.stage <= Stage.FINAL  # False for NaN
        if not in_range or max(message.round, message.loss_round) > MAX_ROUND or len(message.dataset) > 64:
            raise ProtocolError("malformed", "the state summary has values out of range")
        validation = Validation(message.loss, message.loss_round, message.dataset) if message.dataset else None
        weights: WeightsStatus = "initial" if message.untrained else "trained"
        tokens = min(message.tokens, MAX_TOKENS)
        fingerprint = None
        if message.HasField("fingerprint"):
            sent = message.fingerprint
            fingerprint = Fingerprint(*map(parse_projection, (sent.weights, sent.frozen, sent.statistics)))
        return cls(
            round=message.round,
            generation=message.generation,
            validation=validation,
            weights=weights,
            tokens=tokens,
            init_hash=message.init_hash[:16],
            work_weight=bound_weight(message.work_weight),
            stage=Stage(message.stage if fingerprint else min(message.stage, Stage.ENDED)),  # An offer has none.
            fingerprint=fingerprint,
            rejected=tuple(each[:ID_PREFIX] for each in message.rejected[:MAX_REJECTED]),
            recent_tokens=min(message.recent_tokens, MAX_TOKENS),
        )


@dataclass(frozen=True)
class RoundLimits:
    """Limits on the round numbers and round duration of a run.

    Attributes:
        max_lag: Maximum number of rounds by which two peers can differ and still average their weights.
        min_round_s: Shortest possible duration of a round in seconds.
    """

    max_lag: int
    min_round_s: float

    def are_near(self, one: int, other: int) -> bool:
        """Return whether peers at these rounds can average their weights."""
        return abs(one - other) <= self.max_lag

    def min_seconds(self, rounds: int) -> float:
        """Return the shortest time in which a peer can advance by some rounds."""
        return max(0, rounds - self.max_lag - 1) * self.min_round_s / CLOCK_TOLERANCE


def check_partner(one: StateSummary, other: StateSummary) -> Refusal | None:
    """Return a refusal if two models do not descend from the same weights, or None otherwise."""
    if one.generation != other.generation:
        return Refusal("rollback", "only one of the two peers has applied the organizer's rollback")
    if one.init_hash != other.init_hash:
        return Refusal("init-hash", "the models started from different weights, so one has to replace the other")
    return None


def check_lag(one: StateSummary, other: StateSummary, max_lag: int) -> Refusal | None:
    """Return a refusal if two models are too far apart for averaging, in their work or in the run's schedule."""
    if one.is_far_ahead_of(other) or other.is_far_ahead_of(one):
        apart = f"the models hold {one.tokens:,} and {other.tokens:,} units of work"
    elif abs(one.round - other.round) > max_lag:
        apart = f"the peers are at rounds {one.round} and {other.round} (max_lag is {max_lag})"
    else:
        return None
    return Refusal("lag", f"{apart}, so one of them has to catch up")
