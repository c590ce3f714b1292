"""Decides from the final averaging whether the peers have ended on one model."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, median

from peer.units import counted

MAX_FINAL_DIVERGENCE = 0.05
"""Largest divergence (see `peer.averaging.divergence`) at which two peers are considered to have the same model."""

MAX_LISTED = 4


@dataclass(frozen=True)
class Evidence:
    """What a peer knows at the end of the final averaging.

    Attributes:
        divergences: Partner and divergence of each of the latest exchanges since this peer's last step.
        finished: Number of live peers that have finished training.
        unfinished: Ids of the live peers that have not.
        had_partners: Whether other peers have ever contributed to this peer's model.
        is_downloaded: Whether this peer's weights were downloaded from a peer that had completed the run.
        is_restored: Whether this peer has undone the final averaging.
        is_non_iid: See `peer.ExchangeConfig.non_iid`.
    """

    divergences: Sequence[tuple[str, float]] = ()
    finished: int = 0
    unfinished: Sequence[str] = ()
    had_partners: bool = True
    is_downloaded: bool = False
    is_restored: bool = False
    is_non_iid: bool = False

    @property
    def divergence(self) -> float | None:
        """The median over the partners of the root mean square of their divergences, or None without exchanges.

        An exchange may contain only slices that training has hardly changed, so the exchanges with one partner are
        pooled. The median keeps a single partner from deciding the result.
        """
        squares: dict[str, list[float]] = defaultdict(list)
        for partner, divergence in self.divergences:
            squares[partner].append(divergence**2)
        return median(math.sqrt(fmean(each)) for each in squares.values()) if squares else None


@dataclass(frozen=True)
class Verdict:
    """Whether a peer's final model is the model of the swarm, and a sentence for the user that explains why."""

    is_one_model: bool
    detail: str


def judge(evidence: Evidence) -> Verdict:
    """Return the verdict. A run ends on one model only if that has been measured, or if there was only one peer."""
    divergence = evidence.divergence
    names = ", ".join(each[:8] for each in sorted(evidence.unfinished)[:MAX_LISTED])
    missing = f"{counted(len(evidence.unfinished), 'peer')} did not finish in time ({names})"
    if evidence.is_restored:
        return _split("this peer has undone the final averaging. Use the model with the lowest validation loss")
    if len(evidence.unfinished) > evidence.finished:
        return _split(f"{missing}. Such a peer ends on this model only if it has downloaded it, and says so")
    if divergence is not None and divergence > MAX_FINAL_DIVERGENCE:
        advice = ". If they are meant to train on different data, use a run with exchange.non_iid = true"
        return _split(
            f"their weights still differ by about {divergence:.0%}. Allow more bandwidth with --share or --max-upload"
            + ("" if evidence.is_non_iid else advice)
        )
    if divergence is not None:
        rest = f", but {missing}" if evidence.unfinished else ""
        return Verdict(True, f"the peers ended on one model (their weights differ by {divergence:.2%}){rest}")
    if evidence.is_downloaded:
        return Verdict(True, "this peer has downloaded the final model of the run")
    if evidence.had_partners or evidence.finished:
        return Verdict(
            False,
            "the peers may not have ended on one model: no other peer took part in the final averaging. If others "
            "have finished the run without this peer, their model is a different one. Compare the validation losses, "
            "or keep a finished peer online with serve=True (--serve) so that late peers can download its model",
        )
    return Verdict(True, "no other peer has taken part in this run")


def _split(why: str) -> Verdict:
    return Verdict(False, f"the peers did not end on one model: {why}")
