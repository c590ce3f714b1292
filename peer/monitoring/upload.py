"""What a peer's exchanges have recently uploaded, and what limits that rate."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

FULL_USE = 0.7
"""A peer that uploads at least this fraction of its allowance is limited by the allowance."""

Bottleneck = Literal["allowance", "partners", "other"]


@dataclass(frozen=True)
class Upload:
    """The upload of the exchanges within a period.

    Attributes:
        began_s: Unix time at which the first exchange began.
        ended_s: Unix time at which the period ended.
        sent_bytes: Number of bytes sent.
        refusals: Number of offers that partners declined because their own allowance was used up.
    """

    began_s: float
    ended_s: float
    sent_bytes: int
    refusals: int = 0

    @property
    def seconds(self) -> float:
        """Duration of the period. Event times have a resolution of 1 ms, which is therefore the minimum."""
        return max(self.ended_s - self.began_s, 0.001)

    @property
    def bits_per_s(self) -> float:
        """Mean upload rate."""
        return 8 * self.sent_bytes / self.seconds

    def find_bottleneck(self, allowance_bits_per_s: float) -> Bottleneck:
        """Return what kept the peer from uploading more.

        Both sides of an exchange upload similar amounts, so the side with the lower allowance sets the rate.
        """
        if self.bits_per_s >= FULL_USE * allowance_bits_per_s:
            return "allowance"
        return "partners" if self.refusals else "other"


def merge_uploads(uploads: Sequence[Upload]) -> Upload:
    """Return the upload of the shortest period that contains all given periods."""
    return Upload(
        began_s=min(each.began_s for each in uploads),
        ended_s=max(each.ended_s for each in uploads),
        sent_bytes=sum(each.sent_bytes for each in uploads),
        refusals=sum(each.refusals for each in uploads),
    )


def limiting_option(allowance_bits_per_s: float, max_upload: float | None, max_download: float | None) -> str:
    """Return what determines an allowance. All rates are in bit/s."""
    if allowance_bits_per_s == max_upload:
        return "--max-upload"
    return "--max-download" if allowance_bits_per_s == max_download else "the idle bandwidth or --share"
