"""Plain words for the codes that events contain. The codes themselves appear only in JSON and in metrics."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

STATE_SOURCES = {
    "fresh": "from the initial weights",
    "fresh-alone": "from the initial weights",
    "resumed": "from a checkpoint",
    "caught-up": "with the weights of another peer",
}
"""Descriptions of `events.Start.how`."""

_REASON_GROUPS = {
    "no partner available": ("alone", "backoff"),
    "partner busy": ("busy", "too-many"),
    "partner out of bandwidth": ("budget",),
    "peer paused": ("paused", "hours", "quota", "gpu"),
    "peer starting or leaving": ("starting", "stopping"),
    "run finished": ("finished",),
    "partner unreachable": ("address", "unreachable"),
    "connection lost": ("lost", "in-doubt"),
    "timed out": ("silent", "late"),
    "too many rounds apart": ("lag",),
    "one model outdated": ("rollback",),
    "peer not admitted": ("ticket", "blocked", "uninvited", "banned", "identity"),
    "frozen weights": ("frozen",),
    "harmful deltas": ("harmful",),
    "different version": ("protocol", "version"),
    "different run or model": ("run", "init-hash", "shapes"),
    "duplicate peer id": ("self",),
    "invalid data": ("malformed", "oversized", "checksum", "truncated", "replayed"),
    "weights not finite": ("non-finite", "diverged"),
    "weights too far apart": ("far", "proportion", "outlier"),
    "internal error": ("error",),
    "state download failed": ("state-sync",),
}
_REASON_WORDS = {reason: words for words, reasons in _REASON_GROUPS.items() for reason in reasons}


def describe_reason(reason: str) -> str:
    """Return a few words for one of `peer.errors.REASONS`, or "unknown reason" for any other string."""
    return _REASON_WORDS.get(reason, "unknown reason")


def describe_reasons(counts: Mapping[str, int]) -> str:
    """Format counts that are keyed by reason as "partner busy: 2, timed out: 1", starting with the highest."""
    totals = Counter[str]()
    for reason, count in counts.items():
        totals[describe_reason(reason)] += count
    return ", ".join(f"{words}: {count}" for words, count in totals.most_common())


def describe_improvement(losses: Mapping[str, Any]) -> str:
    """Format the fields of an `improvement` event."""
    parts = [
        f"{losses[f'{name}_before']:.3f} → {losses[f'{name}_after']:.3f} "
        f"on {text} ({losses[f'{name}_tokens']:,} tokens)"
        for name, text in {"training": "training rows", "heldout": "held-out rows", "general": "general text"}.items()
        if losses.get(f"{name}_before") is not None
    ]
    since = "before and after fine-tuning"
    if losses["since_round"] is not None:
        since = f"since round {losses['since_round']}, the first model that this peer could measure"
    return f"loss {', '.join(parts)}, {since}"
