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

A partner whose score stays low while its deltas raise the loss is *reported*. None of its deltas is applied until it
has proved its benefit again. A new identity inherits the score of the recent newcomers if that score is negative (the
adaptive stranger policy of Feldman et al., EC 2004), so changing keys does not clear a bad score.

Amounts of exchanged weights are measured in *sweeps*, where one sweep is the whole model.
"""

from __future__ import annotations

from collections import deque
from statistics import median_high

from peer.averaging.partners import PartnerTable
from peer.averaging.score import MAX_SUSPICION, MIN_SUSPICIOUS_STEPS, SUSPICIOUS_SCORE, Effect, PartnerScore

MARGIN = 1 / 3
"""Fraction by which a partner's benefit may be below the median without lowering its score."""

AUXILIARY_BENEFIT = 0.5
"""The benefit that is expected of an auxiliary peer, relative to that of other partners.

The benefit is measured per unit of `Exchange.pull`. By that measure, an honest auxiliary peer has about two thirds of a
neighbor's benefit. One reason is that a one-bit reply captures less of the difference. The other is that a member moves
most of the way toward an auxiliary peer, and the loss falls less on the last part of that way.
"""

ZERO_TRUST_SCORE, FULL_TRUST_SCORE = -2.0, -1.0
"""Between these scores, the trust in a partner grows linearly from 0 to 1."""

LASTING_SHARE = 1 / 8
"""A low score is kept for the final averaging only if it has been low for this fraction of this peer's steps."""

CLEARED_SCORE = 2.0
"""Score that a reported partner has to reach before its deltas are applied again.

A delta that is not applied cannot raise the loss, so even a random one then has a measured benefit of about 0. The
partner therefore has to show a clearly positive benefit.
"""

MIN_TRUST = 0.5
"""Trust below which a partner has no effect on this peer's other exchanges.

Such a partner does not reserve slices, and does not count toward the clipping radius or the divergence.
"""

MAX_STRANGERS = 32
"""Number of new identities after which an attacker is assumed to be changing keys, if their deltas raise the loss.

The count restarts whenever a new identity stays long enough to lose `PartnerScore.is_new`.
"""

RECENT_DELTAS = 32
"""Number of recent deltas whose senders determine the threshold."""

NEWCOMERS = "newcomers"
"""Key of the row that holds the score which all new identities share. It is forgotten like any other row."""


class PartnerTrust:
    """Keeps the scores in a table of partners up to date, and derives the trust from them."""

    def __init__(self, table: PartnerTable) -> None:
        self._table = table
        # The new identities that have made offers since a partner last ceased to be new, up to `MAX_STRANGERS`.
        self._strangers: list[str] = []
        self._recent: deque[str] = deque(maxlen=RECENT_DELTAS)
        self._threshold = 0.0

    def trust(self, partner: str) -> float:
        """Return the factor, from 0 to 1, by which a partner's next delta is multiplied."""
        record = self._table.get(partner).score or self._initial_score()
        share = (record.score - ZERO_TRUST_SCORE) / (FULL_TRUST_SCORE - ZERO_TRUST_SCORE)
        return 0.0 if record.is_reported else min(1.0, max(0.0, share))

    def is_trusted(self, partner: str) -> bool:
        """Return whether the trust in a partner is at least `MIN_TRUST`."""
        return self.trust(partner) >= MIN_TRUST

    def is_harmful(self, partner: str) -> bool:
        """Return whether a partner's recent deltas have raised the loss on average, however insignificantly."""
        return self._score_of(partner).is_harmful

    @property
    def distrusted(self) -> set[str]:
        """The partners whose deltas have clearly raised the loss, and that have not regained trust since."""
        return {partner for partner, record in self._scores.items() if record.is_reported}

    @property
    def accused(self) -> list[str]:
        """The partners that are not trusted because their deltas have raised the loss, starting with the worst."""
        harmful = [name for name, record in self._scores.items() if record.is_harmful and not self.is_trusted(name)]
        return sorted(harmful, key=lambda name: self._score_of(name).score)

    @property
    def changing_identity(self) -> str | None:
        """The id of one of many short-lived identities whose deltas raise the loss, or None (see `MAX_STRANGERS`)."""
        is_harmful = self._newcomers.is_harmful and self._newcomers.score < SUSPICIOUS_SCORE
        return self._strangers[-1] if is_harmful and len(self._strangers) == MAX_STRANGERS else None

    def record_offer(self, partner: str) -> None:
        """Record that a peer has offered an exchange."""
        is_new = self._score_of(partner).is_new
        if is_new and partner not in self._strangers and len(self._strangers) < MAX_STRANGERS:
            self._strangers.append(partner)

    def record_effect(self, partner: str, effect: Effect) -> None:
        """Record the measured effect of a partner's delta."""
        row = self._table.touch(partner)
        record = row.score = row.score or self._initial_score()
        was_new = record.is_new
        record.add(effect, self._threshold)
        if was_new:
            shared = self._table.touch(NEWCOMERS).score = self._newcomers
            shared.add(effect, self._threshold)
            if not record.is_new:
                self._strangers.clear()
        self._recent.append(partner)
        self._update_threshold()
        suspicious_steps = effect.step - record.suspected_since_step
        has_lasted = record.suspicion >= MAX_SUSPICION and suspicious_steps >= MIN_SUSPICIOUS_STEPS
        if has_lasted and record.is_harmful:
            record.is_reported = True
        elif record.score >= CLEARED_SCORE:
            record.is_reported = False

    def forgive(self, step: int) -> None:
        """Reset the scores that may be low by chance, before the final averaging. `step` is this peer's last step.

        All scores fall while the learning rate decays. Only further measurements could correct that, but they need
        gradients, which a peer no longer computes after its last step. It would thus keep discarding an honest
        partner's deltas, and their weights would never agree. A score is kept if the partner has been reported, or if
        the score has been low for `LASTING_SHARE` of this peer's steps.
        """

        def is_lasting(record: PartnerScore) -> bool:
            suspicious_steps = step - record.suspected_since_step if record.suspicion else 0
            return record.is_reported or suspicious_steps >= max(MIN_SUSPICIOUS_STEPS, LASTING_SHARE * step)

        if not is_lasting(self._newcomers):
            self._table.touch(NEWCOMERS).score = None
        for partner, record in self._scores.items():
            if not is_lasting(record):
                self._table.touch(partner).score = self._initial_score() if record.is_new else PartnerScore()

    @property
    def _scores(self) -> dict[str, PartnerScore]:
        return {name: row.score for name, row in self._table.items() if row.score and name != NEWCOMERS}

    @property
    def _newcomers(self) -> PartnerScore:
        return self._score_of(NEWCOMERS)

    def _score_of(self, partner: str) -> PartnerScore:
        return self._table.get(partner).score or PartnerScore()

    def _update_threshold(self) -> None:
        """Derive the threshold from the median of the recent partners.

        If most partners raise this peer's loss, the cause is probably this peer, for example because it has other data,
        so the threshold falls. The median includes a benefit of 0 for the peer itself, and only one value for all new
        identities together. Neither a single partner nor a series of new identities can therefore make it negative.
        """
        records = [self._score_of(partner) for partner in set(self._recent)]
        voters = [record for record in records if not record.is_new]
        if len(voters) < len(records):
            voters.append(self._newcomers)
        benefit = median_high([0.0, *(record.mean_benefit for record in voters)])
        self._threshold = benefit - MARGIN * abs(benefit)

    def _initial_score(self) -> PartnerScore:
        """Return the score of a new identity, which inherits the newcomers' shared score if that is negative."""
        if self._newcomers.score >= 0:
            return PartnerScore()
        return PartnerScore(self._newcomers.excess, self._newcomers.excess_squares)
