"""The checksum by which a peer notices that its weights no longer change."""

from __future__ import annotations

from typing import NamedTuple


class Checksum(NamedTuple):
    """The sum of the bit patterns of all weights, and the round in which they were read.

    Unlike the norm, it changes even if fine-tuning moves large weights by very little.
    """

    value: int
    round: int
