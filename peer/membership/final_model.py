"""Decides whether a model is the one on which the run has ended, for peers, exports and reports alike.

The first peer that measures agreement with most of its quorum declares its weights final (see `peer.node.verdict`), and
the public node keeps that record for the members that are absent. From then on there is no vote: a peer succeeds only
with that model.
"""

from collections.abc import Mapping

from peer.membership.quorum import find_majority
from peer.net.records.summary import StateSummary
from peer.progress.fingerprint import Projection
from peer.progress.stage import Stage, Standing
from peer.run.amendment import Amendment
from peer.run.definition import Run

QUORUM_KEY, SUCCESS_KEY = "peer.quorum", "peer.success"
"""The entries of a checkpoint that hold the voters, and the verdict if the run has ended on its weights."""


def find_standing(summary: StateSummary, run: Run, amendment: Amendment) -> Standing:
    """Return the standing of a model in the run as it is amended now. An extension or a rollback voids an end."""
    if summary.generation != amendment.generation or not run.has_ended(amendment, summary.round, summary.tokens):
        return Standing.INTERIM
    return Standing.FINAL if summary.stage is Stage.FINAL else Standing.UNCONFIRMED


def find_finishers(summaries: Mapping[str, StateSummary], origin: Projection) -> dict[str, StateSummary]:
    """Return the members that hold the final model, or none if the run has not ended.

    Groups that have reached neither each other nor the public node can end on different models. The one with the most
    holders then counts, or else the one with the most work.

    Args:
        summaries: The summaries of the members, keyed by peer id, without those for which `is_superseded` is true.
        origin: The projection of the initial weights.
    """
    names = sorted(summaries, key=lambda name: (-summaries[name].tokens, name))
    final = {name: summaries[name] for name in names if summaries[name].stage is Stage.FINAL}
    holders = find_majority(final, lambda one, other: one.has_same_model(other, origin)).holders
    return {name: each for name, each in final.items() if name in holders}


def is_superseded(other: StateSummary, own: StateSummary, run: Run, amendment: Amendment) -> bool:
    """Return whether another member's final averaging belongs to an earlier end, which no longer concerns this peer.

    This is the case after a rollback. It is also the case if this peer has trained on after an extension, or after the
    training loops of the others have ended early.
    """
    if other.stage < Stage.UNCONFIRMED:
        return False
    if other.generation != amendment.generation:
        return other.generation < amendment.generation
    if run.has_ended(amendment, other.round, other.tokens):
        return False
    has_trained_on = own.stage is Stage.TRAINING or run.has_ended(amendment, own.round, own.tokens)
    return has_trained_on or own.round > other.round + run.exchange.max_lag
