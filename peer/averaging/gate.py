"""Decides with which partners a peer refuses to average, and whether the peer itself has strayed.

An exchange is refused before it is committed, so its delta is applied in full by both sides, or by neither. Apart from
invalid data (`peer.averaging.negotiation.check_norm`), there are three reasons:

    far       The delta shows that the partner is much farther away than the other partners, as garbage is.
    harmful   The partner's recent deltas have raised the loss, unlike those of several other partners (see
              `peer.averaging.score`), as stale weights and a wrong gradient do. This only pauses its exchanges.
    frozen    This peer's own weights do not change. Its partners could not tell, because weights without the noise of
              recent steps have a low loss. They would stay near these weights and stop learning.

The first two compare a partner with the others. If all partners are far away or raise the loss, the cause is this peer
or the run, and nobody is refused. In a run with `non_iid`, neither can be told from different data, so neither applies.
"""

import math
from collections import deque
from collections.abc import Mapping, Set
from itertools import dropwhile
from statistics import median_low

from peer.averaging.partners import OFFENSES_UNTIL_BAN, Partner, PartnerTable
from peer.averaging.refusal_streak import RefusalStreak
from peer.averaging.score import Effect
from peer.errors import Refusal
from peer.replica.state import Checksum

MAX_RATIO = 2.5
MIN_FAR_DIVERGENCE = 0.3
"""A partner is far if its divergence exceeds both `MAX_RATIO` times that of the median partner, and this value.

The step size holds the divergence of healthy peers at `peer.replica.outer_rule.MAX_DIVERGENCE` or below. Within that
range, their distances differ widely, because their speeds and connections do.
"""

MIN_COMPARED = 3
"""Number of other partners without which a partner is not scored. Honest partners differ too much for fewer."""

FIRST_REFUSAL_ROUNDS = 8
"""Number of rounds for which a harmful partner is refused. It doubles if the partner is then harmful again."""

FROZEN_ROUNDS = 2
MIN_MOVEMENT = 1e-3
"""Weights are frozen if their checksum is the same this many rounds after a delta of at least this relative size."""

FAR_DELTAS_UNTIL_NAMED, TIMES_HARMFUL_UNTIL_NAMED = 5, 2
"""A partner is reported to the user once it has been found far, or harmful, this many times in a row.

Fewer refusals can be chance. In the first rounds, for example, distances grow faster than the other partners show it.
"""

MIN_NEAR_DELTAS = 5
"""A sole partner that has been refused is far in only some slices if this many of its deltas have been applied since.

That is what a loss spike leaves behind, whereas garbage is far in all slices.
"""

RECENT_EXCHANGES = 32
"""Number of recent exchanges whose partners are compared with each other."""

MIN_REFUSING = 3
"""Number of partners that must disagree with a peer before it has strayed, unless the swarm has fewer."""

STRAY_REASONS = ("far", "proportion")
"""The refusals that follow from a measured distance. A score is only a guess, and no download cures frozen weights."""

HARMFUL = Refusal("harmful", "the partner's deltas have raised the training loss, so it is refused for some rounds")
FROZEN = Refusal("frozen", "this peer's weights do not change; check that nothing overwrites them after a step")


class Gate:
    """Compares the partners in a table with each other.

    Attributes:
        trailing: The members that take fewer steps or mix more slowly than this peer. They lag behind although they are
            healthy, so their deltas are not scored.
    """

    def __init__(self, table: PartnerTable) -> None:
        self.trailing: Set[str] = frozenset()
        self._table = table
        self._recent = deque[str](maxlen=RECENT_EXCHANGES)
        self._outcomes = deque[tuple[str, bool]](maxlen=RECENT_EXCHANGES)  # the partner; whether either side refused
        self._benefits = deque[tuple[str, float]](maxlen=2 * RECENT_EXCHANGES)
        self._round = 0
        self._revision = 0
        self._moved_from: Checksum | None = None  # that of the weights which a delta should have changed

    def advance(self, round: int, revision: int, absent: Set[str]) -> None:
        """Take note of this peer's round and `ReplicaStatus.revision`, and of the members that have left."""
        self._round = round
        if revision != self._revision:
            self._revision = revision
            self._outcomes.clear()
            for row in self._table.values():
                row.streak = RefusalStreak()
        if absent:
            self._recent = deque((each for each in self._recent if each not in absent), RECENT_EXCHANGES)

    # ------------------------------------------------------------------ distance

    def max_divergence(self, partner: str, sizes: Mapping[str, int], weight_ratio: float, usual: float = 0.0) -> float:
        """Return the divergence above which a partner's next delta is refused.

        If there are no other partners, it is compared with its own earlier deltas.

        Args:
            sizes: Number of elements of each parameter in the delta. Some tensors diverge far more than others, so the
                delta is compared with the other partners' deltas of the same tensors.
            weight_ratio: The partner's work weight divided by this peer's. A fast peer is ahead of a slow one, so the
                two are farther apart than equal peers.
            usual: The median of the partners' latest divergences, whichever tensors they had. In a small model, those
                for the same tensors are several sweeps old, and too low while the divergence is growing.
        """
        rows = self._find_others(partner) or [self._table.get(partner)]
        squares = 0.0
        for name, size in sizes.items():
            known = [row.divergences[name] for row in rows if name in row.divergences]
            squares += size * median_low(known or [0.0]) ** 2
        typical = math.sqrt(squares / max(1, sum(sizes.values())))
        return max(MIN_FAR_DIVERGENCE, MAX_RATIO * max(typical, usual)) * math.sqrt(max(weight_ratio, 1 / weight_ratio))

    def is_sole(self, partner: str) -> bool:
        """Return whether there is no other recent partner with which to compare this one."""
        return not self._find_others(partner)

    def record_divergences(self, partner: str, divergences: Mapping[str, float], is_far: bool) -> None:
        """Record the divergence that a delta has shown for each of its parameters, even if it has been refused."""
        row = self._table.touch(partner)
        row.far_deltas = row.far_deltas + 1 if is_far else 0
        row.streak.add(is_far, self._round)
        self._recent.append(partner)
        if is_far and self.is_sole(partner) and not self._is_far_in_part:  # It must not raise its own limit.
            row.divergences = {**divergences, **row.divergences}
        else:
            row.divergences.update(divergences)

    @property
    def _is_far_in_part(self) -> bool:
        since_refusal = list(dropwhile(lambda is_refused: not is_refused, (each for _, each in self._outcomes)))
        return since_refusal.count(False) >= MIN_NEAR_DELTAS

    # ------------------------------------------------------------------ harm

    def record_effect(self, partner: str, effect: Effect) -> None:
        """Record the measured effect of a partner's delta, and begin to refuse the partner if it is harmful."""
        if self.is_harmful(partner) or partner in self.trailing:
            return
        self._benefits.append((partner, effect.benefit))
        if len({name for name, _ in self._benefits}) <= MIN_COMPARED:
            return
        row = self._table.touch(partner)
        row.score.add(effect, [benefit for name, benefit in self._benefits if name != partner])
        if row.score.is_harmful(effect.step):
            row.harmful_rounds = range(self._round, self._round + (FIRST_REFUSAL_ROUNDS << row.times_harmful))
            row.times_harmful += 1
            row.score.score *= 3 / 4  # Afterward, a few harmful deltas suffice to refuse the partner again.
        elif row.score.score > 0:
            row.times_harmful = 0

    def is_harmful(self, partner: str) -> bool:
        """Return whether a partner is currently refused because of the effect of its deltas."""
        return self._round in self._table.get(partner).harmful_rounds

    # ------------------------------------------------------------------ frozen weights

    def record_movement(self, checksum: Checksum, movement: float) -> None:
        """Record that a delta moves this peer's weights, which have the given checksum, by a fraction of their norm."""
        if movement >= MIN_MOVEMENT and (self._moved_from is None or self._moved_from.value != checksum.value):
            self._moved_from = checksum

    def is_frozen(self, checksum: Checksum) -> bool:
        """Return whether this peer's weights, which have the given checksum, should have changed long ago."""
        before = self._moved_from
        return before is not None and checksum.value == before.value and checksum.round >= before.round + FROZEN_ROUNDS

    # ------------------------------------------------------------------ conclusions

    @property
    def faulty(self) -> dict[str, str]:
        """The ids of the partners whose exchanges keep being refused through their fault, and the reason for each."""
        reasons = {}
        for name, row in self._table.items():
            if row.is_frozen:
                reasons[name] = "frozen"
            elif self.is_harmful(name) and row.times_harmful >= TIMES_HARMFUL_UNTIL_NAMED:
                reasons[name] = "harmful"
            elif row.far_deltas >= FAR_DELTAS_UNTIL_NAMED:
                reasons[name] = "far"
        return reasons

    def list_refused(self) -> dict[str, tuple[str, int, int]]:
        """Return the partners that the organizer should know of, with a reason and the first and the last round.

        Unlike `faulty`, this omits a few far deltas in a row, which a member that returns can send.
        """
        faulty = self.faulty
        found = {}
        for name, row in self._table.items():
            first_round = row.streak.first_round if row.streak.excess else self._round
            if row.backoff.offenses >= OFFENSES_UNTIL_BAN:
                found[name] = "invalid", first_round, self._round
            elif row.streak.is_persistent:
                found[name] = "far", first_round, row.streak.last_round
            elif faulty.get(name, "far") != "far":
                found[name] = faulty[name], first_round, self._round
        return found

    def record_outcome(self, partner: str, is_refused: bool) -> None:
        """Record that an exchange was applied, or that either side refused it for one of the `STRAY_REASONS`."""
        self._outcomes.append((partner, is_refused))
        if not is_refused:
            self._table.touch(partner).is_frozen = False

    def has_strayed(self, revision: int, other_peers: int) -> bool:
        """Return whether the latest exchanges with most recent partners have been refused, in the given revision."""
        latest = dict(self._outcomes) if revision == self._revision else {}
        refusing = sum(latest.values())
        return refusing >= min(MIN_REFUSING, other_peers) and 2 * refusing > len(latest)

    def _find_others(self, partner: str) -> list[Partner]:
        return [self._table.get(each) for each in set(self._recent) - {partner}]
