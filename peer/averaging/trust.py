"""Trust in a partner, based on what its deltas have done to this peer's training loss.

The *benefit* of a delta δ is the decrease in the loss along δ. It is estimated with the trapezoidal rule from the
gradients of the inner steps just before and just after δ is applied:

    benefit = −δ · (g_before + g_after) / 2

The estimate is unbiased, because δ was computed before either gradient had changed the weights. It needs no validation
set and no additional forward pass. Averaging with an honest partner removes noise from the weights, so it has a
positive benefit, whereas an arbitrary direction has a negative one.

A partner's *score* is the z-statistic Σx / √Σx² of its recent deltas, where x is the benefit minus a threshold that
follows from the other partners. A negative score reduces the fraction of the partner's deltas that is applied. The
deltas are still measured, so an honest partner that was behind regains its influence.

A partner at the usual distance is presumed honest, whereas a distant partner needs a positive score.

A new identity starts with half of the full influence, and inherits the score of the recent newcomers if that score is
negative (the adaptive stranger policy of Feldman et al., EC 2004). Changing keys therefore does not clear a bad score.

Amounts of exchanged weights are measured in *sweeps*, where one sweep is the whole model.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, replace
from statistics import median_high
from typing import NamedTuple

MEMORY_SWEEPS = 4.0
"""Number of sweeps with a partner after which the weight of a measurement has decayed to 1/e."""

MARGIN = 1 / 3
"""Fraction by which a partner's benefit may be below the median without lowering its score."""

ZERO_TRUST_SCORE, FULL_TRUST_SCORE = -2.0, -0.5
"""Between these scores, the trust in a partner at the usual distance grows linearly from 0 to 1."""

NEAR, FAR = 1.75, 2.5
"""Between these multiples of the median partner's distance, the trust at a given score decreases by 1."""

DISTRUSTED_SCORE = -2.5
"""Score below which a partner whose deltas raise the loss is reported to the user."""

MIN_TRUST = 0.5
"""Trust below which a partner has no effect on this peer's other exchanges."""

NEWCOMER_SHARE = 0.5
NEWCOMER_SWEEPS = 1.0
"""The influence of a new identity grows from `NEWCOMER_SHARE` to 1 over this many sweeps."""

RECENT_DELTAS = 32
"""Number of recent deltas whose senders determine the threshold."""

MAX_RECORDS = 1024


class Effect(NamedTuple):
    """The measured effect of one delta.

    Attributes:
        benefit: Decrease in the loss per sweep and per unit of `pull`.
        sweeps: Fraction of the model that the delta covers.
        pull: Fraction of the delta that this peer would apply if it fully trusted the partner.
    """

    benefit: float
    sweeps: float
    pull: float


@dataclass
class Record:
    """Exponentially decaying sums over the deltas of one partner.

    Attributes:
        excess: Sum of x, the weighted benefit above the threshold.
        excess_squares: Sum of x².
        benefit: Sum of the weighted benefits.
        weight: Sum of the weights.
        distance: Moving average of the distance to the partner, as a multiple of the median partner's.
        measured_sweeps: Amount of deltas that have been measured. It does not decay.
        applied_sweeps: Amount of deltas that have been applied. It does not decay.
    """

    excess: float = 0.0
    excess_squares: float = 0.0
    benefit: float = 0.0
    weight: float = 0.0
    distance: float = 1.0
    measured_sweeps: float = 0.0
    applied_sweeps: float = 0.0

    @property
    def score(self) -> float:
        """The z-statistic, which is about normal with unit variance if the benefit equals the threshold."""
        return self.excess / math.sqrt(self.excess_squares) if self.excess_squares else 0.0

    @property
    def merit(self) -> float:
        """The trust that follows from the score alone, before it is limited to [0, 1]."""
        return (self.score - ZERO_TRUST_SCORE) / (FULL_TRUST_SCORE - ZERO_TRUST_SCORE)

    @property
    def mean_benefit(self) -> float:
        """The weighted mean of the benefits."""
        return self.benefit / self.weight if self.weight else 0.0

    def add(self, effect: Effect, threshold: float) -> None:
        """Add a measurement, weighted by how far the delta moves the model."""
        decay = math.exp(-effect.sweeps / MEMORY_SWEEPS)
        weight = effect.sweeps * effect.pull
        excess = weight * (effect.benefit - threshold)
        self.excess = decay * self.excess + excess
        self.excess_squares = decay**2 * self.excess_squares + excess**2
        self.benefit = decay * self.benefit + weight * effect.benefit
        self.weight = decay * self.weight + weight
        self.measured_sweeps += effect.sweeps


class PartnerTrust:
    """The records of the `MAX_RECORDS` most recent partners."""

    def __init__(self) -> None:
        self._records: dict[str, Record] = {}  # least recently used first
        self._newcomers = Record()
        self._recent: deque[str] = deque(maxlen=RECENT_DELTAS)

    def trust(self, partner: str) -> float:
        """Return a value from 0, if a partner's deltas clearly do not help, to 1."""
        record = self._records.get(partner) or self._new_record()
        remoteness = min(1.0, max(0.0, (record.distance - NEAR) / (FAR - NEAR)))
        return min(1.0, max(0.0, record.merit - remoteness))

    def has_vote(self, partner: str) -> bool:
        """Return whether a partner counts toward the median distance, which does not depend on its own distance."""
        return self._records.get(partner, self._newcomers).merit >= MIN_TRUST

    def is_trusted(self, partner: str) -> bool:
        """Return whether the trust in a partner is at least `MIN_TRUST`."""
        return self.trust(partner) >= MIN_TRUST

    def influence(self, partner: str) -> float:
        """Return the factor, from 0 to 1, by which a partner's next delta is multiplied."""
        record = self._records.get(partner, Record())
        earned = min(1.0, record.applied_sweeps / NEWCOMER_SWEEPS)
        return self.trust(partner) * (NEWCOMER_SHARE + (1 - NEWCOMER_SHARE) * earned)

    @property
    def distrusted(self) -> set[str]:
        """The partners whose deltas clearly raise the loss."""
        return {
            partner
            for partner, record in self._records.items()
            if record.score < DISTRUSTED_SCORE and record.mean_benefit < 0
        }

    def record_distance(self, partner: str, distance: float) -> None:
        """Record the distance to a partner, as a multiple of the median partner's."""
        record = self._use_record(partner)
        record.distance = (record.distance + min(distance, 2 * FAR)) / 2

    def record_delta(self, partner: str, sweeps: float) -> None:
        """Record that a delta has been received from a partner."""
        self._use_record(partner).applied_sweeps += sweeps

    def record_effect(self, partner: str, effect: Effect) -> None:
        """Record the measured effect of a partner's delta."""
        record = self._use_record(partner)
        threshold = self._threshold()
        if record.measured_sweeps < NEWCOMER_SWEEPS:
            self._newcomers.add(effect, threshold)
        record.add(effect, threshold)
        self._recent.append(partner)

    def _threshold(self) -> float:
        """Return a benefit that is somewhat below that of the median partner.

        If most partners raise this peer's loss, it is this peer that differs, for example because it has other data.
        The peer itself votes for 0, and all newcomers share one vote, so neither one partner nor a series of new
        identities can lower the threshold.
        """
        records = [self._records.get(partner, Record()) for partner in set(self._recent)]
        votes = [record.mean_benefit for record in records if record.measured_sweeps >= NEWCOMER_SWEEPS]
        if len(votes) < len(records):
            votes.append(self._newcomers.mean_benefit)
        typical = median_high([0.0, *votes])
        return typical - MARGIN * abs(typical)

    def _use_record(self, partner: str) -> Record:
        record = self._records.pop(partner, None) or self._new_record()
        self._records[partner] = record
        if len(self._records) > MAX_RECORDS:
            del self._records[next(iter(self._records))]
        return record

    def _new_record(self) -> Record:
        if self._newcomers.score >= 0:
            return Record()
        return replace(self._newcomers, benefit=0.0, weight=0.0, measured_sweeps=0.0)
