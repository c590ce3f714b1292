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

Deltas of ordinary size do lasting harm only if they keep pointing in the same direction, whereas honest deltas are
mostly noise. A partner's *persistence* is the cosine between its successive deltas of the same weights. A partner is
presumed honest unless it is more persistent than the others, in which case it needs a high score. A much faster
partner is persistent too, because it is always ahead. It needs only a positive score: this peer adopts its weights
almost entirely, so its deltas have a benefit only if its model is better.

A new identity starts with half of the full influence, and inherits the score of the recent newcomers if that score is
negative (the adaptive stranger policy of Feldman et al., EC 2004). Changing keys therefore does not clear a bad score.

Amounts of exchanged weights are measured in *sweeps*, where one sweep is the whole model.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from statistics import median_high, median_low
from typing import NamedTuple

import numpy as np
from cachetools import FIFOCache
from numpy.typing import NDArray

from peer.averaging.slices import Piece
from peer.core.token_count import LIGHT_PULL

MEMORY_SWEEPS = 4.0
"""Number of sweeps with a partner after which the weight of a measurement has decayed to 1/e."""

MARGIN = 1 / 3
"""Fraction by which a partner's benefit may be below the median without lowering its score."""

ZERO_TRUST_SCORE, FULL_TRUST_SCORE = -2.0, -0.5
"""Between these scores, the trust in an ordinary partner grows linearly from 0 to 1."""

MAX_PERSISTENCE = 0.1
PERSISTENCE_PENALTY = 20.0
"""Persistence above the median partner's that is tolerated, and the decrease in the score per unit beyond that."""

MAX_PENALTY, MAX_LEADER_PENALTY = 5.0, 2.0
"""Largest decrease in the score of a partner with a pull of at most ½, and of a partner with a pull of 1.

Only a partner whose deltas consistently beat the threshold makes up for it.
"""

PERSISTENCE_SWEEPS = 0.25
"""Amount of compared deltas over which the persistence is averaged."""

DISTRUSTED_SCORE = -2.5
DISTRUSTED_SWEEPS = 1.5
DISTRUSTED_STEPS = 64
"""A partner whose deltas raise the loss is reported once its score has stayed this low for this many sweeps and steps.

The score of an honest partner can be low for a few deltas by chance, especially if training has reached a plateau. Its
deltas also do raise the loss while it is a few steps behind, which can last for many sweeps on a fast connection.
"""

MIN_TRUST = 0.5
"""Trust below which a partner has no effect on this peer's other exchanges."""

NEWCOMER_SHARE = 0.5
NEWCOMER_SWEEPS = 1.0
"""The influence of a new identity grows from `NEWCOMER_SHARE` to 1 over this many sweeps."""

RECENT_DELTAS = 32
"""Number of recent deltas whose senders determine the threshold."""

MAX_RECORDS = 256
MAX_SKETCHES = 256
"""Maximum number of partners that are tracked, and of pieces whose latest direction is stored for each of them."""

Sketch = Mapping[Piece, NDArray[np.float32]]
"""A fixed subset of the elements of each piece of a delta."""


class Effect(NamedTuple):
    """The measured effect of one delta.

    Attributes:
        benefit: Decrease in the loss per sweep and per unit of `pull`.
        sweeps: Fraction of the model that the delta covers.
        pull: Fraction of the delta that this peer would apply if it fully trusted the partner.
        step: Number of inner steps that this peer had taken at the time of the measurement.
        sketch: The direction of the delta, or None if the exchange produced no delta.
        is_partial: Whether only the gradient after the delta was available. An honest partner then has a benefit of
            about 0, because the peer has moved to the minimum along the delta.
    """

    benefit: float
    sweeps: float
    pull: float
    step: int
    sketch: Sketch | None = None
    is_partial: bool = False


@dataclass
class PartnerScore:
    """Exponentially decaying sums over the deltas of one partner.

    Attributes:
        excess: Sum of x, the weighted benefit above the threshold.
        excess_squares: Sum of x².
        benefit: Sum of the weighted benefits.
        weight: Sum of the weights, each of which is the product of a delta's size in sweeps and its pull.
        sweeps: Sum of the sizes.
        persistence: Moving average of the cosine between successive deltas of the same piece.
        sketches: The latest direction of each piece, least recently updated first.
        distrusted_sweeps: Amount of deltas since the score was last above `DISTRUSTED_SCORE`.
        low_since_step: The inner step at which the first of those deltas was measured.
        is_reported: Whether the partner has been found harmful, and has not regained trust since.
        measured_sweeps: Amount of deltas that have been measured. It does not decay.
        applied_sweeps: Amount of deltas that have been applied. It does not decay.
    """

    excess: float = 0.0
    excess_squares: float = 0.0
    benefit: float = 0.0
    weight: float = 0.0
    sweeps: float = 0.0
    persistence: float = 0.0
    sketches: dict[Piece, NDArray[np.float32]] = field(default_factory=dict)
    distrusted_sweeps: float = 0.0
    low_since_step: int = 0
    is_reported: bool = False
    measured_sweeps: float = 0.0
    applied_sweeps: float = 0.0

    @property
    def score(self) -> float:
        """The z-statistic, which is about normal with unit variance if the benefit equals the threshold."""
        return self.excess / math.sqrt(self.excess_squares) if self.excess_squares else 0.0

    @property
    def mean_benefit(self) -> float:
        """The weighted mean of the benefits."""
        return self.benefit / self.weight if self.weight else 0.0

    @property
    def mean_pull(self) -> float:
        """The mean of the pulls, weighted by the sizes of the deltas."""
        return self.weight / self.sweeps if self.sweeps else 0.0

    def add(self, effect: Effect, threshold: float) -> None:
        """Add a measurement, weighted by how far the delta moves the model."""
        decay = math.exp(-effect.sweeps / MEMORY_SWEEPS)
        weight = effect.sweeps * effect.pull
        excess = weight * (effect.benefit - (min(0.0, threshold) if effect.is_partial else threshold))
        self.excess = decay * self.excess + excess
        self.excess_squares = decay**2 * self.excess_squares + excess**2
        self.benefit = decay * self.benefit + weight * effect.benefit
        self.weight = decay * self.weight + weight
        self.sweeps = decay * self.sweeps + effect.sweeps
        self.measured_sweeps += effect.sweeps
        if effect.sketch:
            self._compare_direction(effect.sketch, effect.sweeps / sum(piece.size for piece in effect.sketch))

    def _compare_direction(self, sketch: Sketch, sweeps_per_element: float) -> None:
        for piece, values in sketch.items():
            previous = self.sketches.pop(piece, None)
            if previous is not None and (norms := math.hypot(*previous) * math.hypot(*values)):
                share = 1 - math.exp(-piece.size * sweeps_per_element / PERSISTENCE_SWEEPS)
                self.persistence += share * (float(previous @ values) / norms - self.persistence)
            self.sketches[piece] = values
        for piece in list(self.sketches)[:-MAX_SKETCHES]:
            del self.sketches[piece]


class PartnerTrust:
    """The records of the `MAX_RECORDS` most recent partners."""

    def __init__(self) -> None:
        self._records = FIFOCache[str, PartnerScore](MAX_RECORDS)
        self._newcomers = PartnerScore()
        self._recent: deque[str] = deque(maxlen=RECENT_DELTAS)
        self._threshold = 0.0
        self._usual_persistence = 0.0

    def trust(self, partner: str) -> float:
        """Return a value from 0, if a partner's deltas clearly do not help, to 1."""
        score = self._score(self._records.get(partner) or self._new_record())
        return min(1.0, max(0.0, (score - ZERO_TRUST_SCORE) / (FULL_TRUST_SCORE - ZERO_TRUST_SCORE)))

    def is_trusted(self, partner: str) -> bool:
        """Return whether the trust in a partner is at least `MIN_TRUST`."""
        return self.trust(partner) >= MIN_TRUST

    def influence(self, partner: str) -> float:
        """Return the factor, from 0 to 1, by which a partner's next delta is multiplied."""
        record = self._records.get(partner, PartnerScore())
        earned = min(1.0, record.applied_sweeps / NEWCOMER_SWEEPS)
        return self.trust(partner) * (NEWCOMER_SHARE + (1 - NEWCOMER_SHARE) * earned)

    @property
    def distrusted(self) -> set[str]:
        """The partners whose deltas have clearly raised the loss, and that have not regained trust since."""
        return {partner for partner, record in self._records.items() if record.is_reported}

    def record_delta(self, partner: str, sweeps: float) -> None:
        """Record that a delta has been received from a partner."""
        self._use_record(partner).applied_sweeps += sweeps

    def record_effect(self, partner: str, effect: Effect) -> None:
        """Record the measured effect of a partner's delta."""
        record = self._use_record(partner)
        if record.measured_sweeps < NEWCOMER_SWEEPS:
            self._newcomers.add(effect, self._threshold)
        record.add(effect, self._threshold)
        self._recent.append(partner)
        self._update_standards()
        is_low = self._score(record) < DISTRUSTED_SCORE
        if not record.distrusted_sweeps:
            record.low_since_step = effect.step
        record.distrusted_sweeps = record.distrusted_sweeps + effect.sweeps if is_low else 0.0
        low_steps = effect.step - record.low_since_step
        has_lasted = record.distrusted_sweeps >= DISTRUSTED_SWEEPS and low_steps >= DISTRUSTED_STEPS
        # Slow partners are expected to lag, so they are not reported.
        if has_lasted and record.mean_benefit < 0 and effect.pull >= LIGHT_PULL:
            record.is_reported = True
        elif self.is_trusted(partner):
            record.is_reported = False

    def forgive(self) -> None:
        """Forget the scores of all partners that have not been reported.

        A low score may be chance, and all scores fall while the learning rate decays. Only further measurements would
        correct that, and a peer takes none after its last step, so it could never agree with such a partner.
        """
        self._newcomers = PartnerScore()
        for partner, record in self._records.items():
            forgiven = PartnerScore(applied_sweeps=record.applied_sweeps)
            self._records[partner] = record if record.is_reported else forgiven  # keeps the order of eviction

    def _score(self, record: PartnerScore) -> float:
        excess = record.persistence - self._usual_persistence - MAX_PERSISTENCE
        lead = max(0.0, 2 * record.mean_pull - 1)
        max_penalty = MAX_PENALTY + lead * (MAX_LEADER_PENALTY - MAX_PENALTY)
        return record.score - min(max_penalty, PERSISTENCE_PENALTY * max(0.0, excess))

    def _update_standards(self) -> None:
        """Derive the threshold and the usual persistence from the median of the recent partners.

        If most partners raise this peer's loss, it is this peer that differs, for example because it has other data.
        The peer itself votes for a benefit of 0, and all newcomers share one vote, so neither one partner nor a series
        of new identities can lower the threshold.
        """
        records = [self._records.get(partner, PartnerScore()) for partner in set(self._recent)]
        voters = [record for record in records if record.measured_sweeps >= NEWCOMER_SWEEPS]
        if len(voters) < len(records):
            voters.append(self._newcomers)
        benefit = median_high([0.0, *(record.mean_benefit for record in voters)])
        self._threshold = benefit - MARGIN * abs(benefit)
        self._usual_persistence = max(0.0, median_low(record.persistence for record in voters))

    def _use_record(self, partner: str) -> PartnerScore:
        record = self._records.pop(partner, None) or self._new_record()
        self._records[partner] = record
        return record

    def _new_record(self) -> PartnerScore:
        if self._score(self._newcomers) >= 0:
            return PartnerScore()
        return replace(self._newcomers, benefit=0.0, weight=0.0, sweeps=0.0, measured_sweeps=0.0, sketches={})
