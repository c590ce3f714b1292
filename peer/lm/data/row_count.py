"""Counts the rows of a source that training cannot use in full, and refuses a source that consists mostly of them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from peer.errors import ConfigError
from peer.lm.data.sampler import Tokens
from peer.lm.models.packing import UNLABELED, split_conversations
from peer.system.units import counted

MIN_USABLE_SHARE = 0.5

NO_TEXT = "the row has no text"
"""The reason for a row in which nothing is lost. Such rows are reported, but do not make a source unusable."""


@dataclass(frozen=True)
class RowCount:
    """What has become of the rows of a source.

    Attributes:
        valid: Number of rows that could be read.
        skipped: Number of the other rows, by reason.
        places: Where the first few of those rows are, such as "line 3", by reason.
        is_sample: Whether only some rows of a streamed source were counted.
        length: The sequence length at which conversations are truncated.
        truncated: Number of valid rows that lose a part of their labeled tokens.
        dropped: Number of valid rows that have no labeled token within `length`.
        lost: Sum over the valid rows of the fraction of their labeled tokens that is lost.
    """

    valid: int = 0
    skipped: Mapping[str, int] = field(default_factory=dict)
    places: Mapping[str, Sequence[str]] = field(default_factory=dict)
    is_sample: bool = False
    length: int = 0
    truncated: int = 0
    dropped: int = 0
    lost: float = 0.0

    @property
    def total(self) -> int:
        """Number of rows that were counted."""
        return self.valid + sum(self.skipped.values())

    def truncate(self, tokens: Tokens, length: int) -> RowCount:
        """Return a copy that also counts what packing into sequences of ``length`` tokens costs these conversations."""
        kept = np.array([kept_share(each, length) for each in split_conversations(tokens)])
        dropped = int(np.sum(kept == 0))
        truncated = int(np.sum(kept < 1)) - dropped
        return replace(self, length=length, truncated=truncated, dropped=dropped, lost=float(np.sum(1 - kept)))

    @property
    def problems(self) -> str:
        """The rows that are skipped, truncated or dropped in words, or an empty string if there are none."""
        parts = []
        if self.skipped:
            reasons = "; ".join(map(self._describe_skipped, self.skipped))
            parts.append(f"skipped {counted(self.total - self.valid, 'row')} in total ({reasons})")
        if self.truncated or self.dropped:
            why = " (no answer starts within them)" if self.dropped else ""
            counts = f"{self.truncated:,} were truncated and {self.dropped:,} dropped"
            parts.append(f"to fit into {self.length:,} tokens, {counts}{why}")
        sample = "a sample of " if self.is_sample else ""
        return f"of {sample}{counted(self.total, 'row')}, {'; '.join(parts)}" if parts else ""

    @property
    def advice(self) -> str:
        """What the user can do about `problems`."""
        parts = ["fix or remove the skipped rows"] if self.skipped else []
        if self.truncated or self.dropped:
            parts.append("shorten the long conversations, or start a run whose manifest has a larger sequence_length")
        return ", and ".join(parts)

    def check(self, source: str) -> None:
        """Raise `ConfigError` if less than `MIN_USABLE_SHARE` of the source would be trained on."""
        total = self.total - self.skipped.get(NO_TEXT, 0)
        if (usable := self.valid - self.lost) < MIN_USABLE_SHARE * total or (self.skipped and not self.valid):
            share = f"is only {int(100 * usable / total)}% usable" if usable else "has no usable row"
            raise ConfigError(f"data '{source}' {share}: {self.problems}; {self.advice}")

    def _describe_skipped(self, reason: str) -> str:
        count = self.skipped[reason]
        places = self.places.get(reason, ())
        where = f" [{', '.join(places)}{', ...' if count > len(places) else ''}]" if places else ""
        return f"{count:,} because {reason}{where}"


def kept_share(conversation: Tokens, length: int) -> float:
    """Return the fraction of a conversation's labeled tokens that are among its first ``length`` tokens."""
    is_labeled = conversation < UNLABELED
    return int(np.count_nonzero(is_labeled[:length])) / max(1, int(np.count_nonzero(is_labeled)))
