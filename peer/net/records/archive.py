"""The last record of each peer, from which a returning member learns what has happened in its absence.

The DHT cannot keep them, because it stores a value on the nodes closest to its key, most of which leave within hours.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from peer.net.records.member import Member

MAX_RECORDS_PER_RUN = 512
MAX_RECORDS = 4096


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
            is_wanted = len(records) < MAX_RECORDS_PER_RUN and self._count < MAX_RECORDS
        else:
            is_wanted = record.expires_s > known.expires_s
        if is_wanted and self._is_valid(record):
            self._runs.setdefault(record.run_id, records)[record.peer_id] = record
            self._count += known is None

    def find(self, run_id: str) -> list[Member]:
        """Return the valid records of a run."""
        return list(filter(self._is_valid, self._runs.get(run_id, {}).values()))

    def prune(self) -> None:
        """Free the room of the records that have become invalid."""
        records = list(self)
        self._runs = {}
        self._count = 0
        for record in records:
            self.add(record)
