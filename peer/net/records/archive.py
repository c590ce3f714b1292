"""The last record of each peer, from which a returning member learns what has happened in its absence.

The DHT cannot keep them, because it stores a value on the nodes closest to its key, most of which leave within hours.
"""

import heapq
from collections.abc import Callable, Iterator

from peer.net.records.member import Member
from peer.progress.stage import Stage

MAX_RECORDS_PER_RUN = 2048
"""Number of records of one run, which is enough for all members that it can invite."""

MAX_RECORDS = 8192

FINAL_RESERVE = 64
"""Room beyond both limits for records of a final model, since a shared link admits any number of identities."""

MAX_FOUND = 512
"""Number of records that a lookup returns, which has to be quick on a slow connection."""


class RecordArchive:
    """The latest record of each peer of any number of runs.

    A record is replaced only by a later one of the same peer. A full archive refuses new peers, so that a flood of
    identities displaces nobody.

    Args:
        is_valid: Returns whether a record is worth keeping. The answer may change with time.
    """

    def __init__(self, is_valid: Callable[[Member], bool]) -> None:
        self._is_valid = is_valid
        self._runs: dict[str, dict[str, Member]] = {}
        self._count = 0

    def __iter__(self) -> Iterator[Member]:
        return (record for records in self._runs.values() for record in records.values())

    def add(self, record: Member) -> None:
        """Keep a record unless it is invalid or outdated, or there is no room for its peer."""
        records = self._runs.get(record.run_id, {})
        if (known := records.get(record.peer_id)) is None:
            reserve = FINAL_RESERVE if _is_final(record) else 0
            is_wanted = len(records) < MAX_RECORDS_PER_RUN + reserve and self._count < MAX_RECORDS + reserve
        else:
            is_wanted = record.expires_s > known.expires_s
        if is_wanted and self._is_valid(record):
            self._runs.setdefault(record.run_id, records)[record.peer_id] = record
            self._count += known is None

    def find(self, run_id: str) -> list[Member]:
        """Return the valid records of a run. If there are too many, final models come first, then the latest ones."""
        valid = list(filter(self._is_valid, self._runs.get(run_id, {}).values()))
        if len(valid) <= MAX_FOUND:
            return valid
        return heapq.nlargest(MAX_FOUND, valid, key=lambda each: (_is_final(each), each.expires_s))

    def prune(self) -> None:
        """Free the room of the records that have become invalid."""
        records = list(self)
        self._runs = {}
        self._count = 0
        for record in records:
            self.add(record)


def _is_final(record: Member) -> bool:
    return record.summary.stage is Stage.FINAL
