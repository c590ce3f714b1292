"""The alarms that a peer shows to the others. Only their kinds travel, because the details name its files."""

from collections.abc import Iterable

KINDS = (
    "other",
    "bootstrap",
    "distrust",
    "divergence",
    "error",
    "further-model-offline",
    "loss-explosion",
    "loss-spike",
    "model-replaced",
    "no-exchanges",
    "overfitting",
    "relay",
    "saving",
    "slow-upload",
    "stale-link",
    "waiting",
    "awaiting-rollback",
    "disk-full",
    "overloaded",
)
"""The kind for each bit of the mask, starting with the lowest. The first stands for all kinds that are not listed."""


def encode_alarms(kinds: Iterable[str]) -> int:
    """Return the bit mask of some kinds of alarms."""
    return sum({1 << (KINDS.index(each) if each in KINDS else 0) for each in kinds})


def decode_alarms(mask: int) -> tuple[str, ...]:
    """Return the kinds in a bit mask."""
    return tuple(kind for bit, kind in enumerate(KINDS) if mask >> bit & 1)
