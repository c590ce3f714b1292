"""The count of the work in a model, which travels with its weights.

Each slice of a model has a grow-only counter with one entry per peer (a G-Counter; Shapiro et al., INRIA RR-7506,
§3.1.1). An inner step raises the peer's own entry in all slices. An exchange takes the maximum of each entry in the
slices that it has averaged, so work that arrives by several routes counts once. A download, a checkpoint and a rollback
copy the counter together with the weights. The work in the model is the mean over its slices.
"""

import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from peer.errors import ProtocolError
from peer.net.wire import peer_pb2
from peer.progress.token_count import MAX_TOKENS

MAX_ENTRIES = 4096
"""Maximum number of entries in a counter. Once it is full, a new peer adds its work to the entry of another peer."""

MAX_UNKNOWN = MAX_ENTRIES // 2
"""Number of entries that may belong to no known member. An open run has no list of the members that have left."""

MAX_UNINVITED = 64
"""The same for an invitation-only run, in which such entries predate the access list or are newer than it."""

MAX_ROWS = 64
"""Upper bound on the number of slices in a message."""

_Array = NDArray[np.int64]


class WorkCounter:
    """The work of each peer in each slice of a model, in `Run.unit`. A counter is immutable, and empty by default.

    Args:
        keys: Hashes of the peer ids in ascending order, with shape (peers,).
        counts: The work, with shape (slices, peers). A single row stands for any number of equal slices.

    Attributes:
        total: The work of all peers in the model.
    """

    def __init__(self, keys: _Array | None = None, counts: _Array | None = None) -> None:
        self._keys = np.zeros(0, np.int64) if keys is None else keys
        self._counts = np.zeros((1, 0), np.int64) if counts is None else counts
        self.total = _mean_work(self._counts)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, WorkCounter) and not self._subtract_from(other).any()

    def __hash__(self) -> int:
        return self.total

    def __repr__(self) -> str:
        return f"WorkCounter(total={self.total}, peers={len(self._keys)})"

    def work_of(self, peer_id: str) -> int:
        """Return the work of one peer in the model."""
        return _mean_work(self._counts[:, self._keys == _key_of(peer_id)])

    def work_by_peer(self, peer_ids: Iterable[str]) -> dict[str, int]:
        """Return the result of `work_of` for those of the given peers that have any work in the model."""
        means = self._counts.sum(axis=0, dtype=float) // len(self._counts)
        work = dict(zip(self._keys.tolist(), means.tolist(), strict=True))
        return {each: min(int(found), MAX_TOKENS) for each in peer_ids if (found := work.get(_key_of(each)))}

    def count_missing(self, other: WorkCounter) -> int:
        """Return how much of another model's work this model lacks."""
        return _mean_work(self._subtract_from(other).clip(min=0))

    def add(self, peer_id: str, work: int) -> WorkCounter:
        """Return the counter after an inner step."""
        key = _key_of(peer_id)
        if key not in self._keys and len(self._keys) == MAX_ENTRIES:
            key = int(self._keys[key % MAX_ENTRIES])
        keys = self._keys if key in self._keys else np.union1d(self._keys, [key])
        counts = self._expand(keys, len(self._counts))
        counts[:, keys.searchsorted(key)] += min(work, MAX_TOKENS)
        return WorkCounter(keys, np.minimum(counts, MAX_TOKENS))

    def select(self, slices: Sequence[int], slice_count: int) -> WorkCounter:
        """Return the rows that accompany an exchange of some of the model's `slice_count` slices."""
        return WorkCounter(self._keys, self._expand(self._keys, slice_count)[list(slices)])

    def toward(self, other: WorkCounter, fraction: float) -> WorkCounter:
        """Return the counter with a fraction of the work that it lacks of another one, rounded up."""
        keys = self._join_keys(other)
        missing = self._subtract_from(other).clip(min=0)
        left = np.floor((1 - fraction) * missing).astype(np.int64)
        return WorkCounter(keys, self._expand(keys, len(missing)) + missing - np.minimum(left, missing))

    def merge(
        self,
        rows: WorkCounter,
        slices: Sequence[int],
        slice_count: int,
        members: Iterable[str] = (),
        max_unknown: int = MAX_UNKNOWN,
    ) -> WorkCounter:
        """Return the counter after an exchange. No entry is ever removed, and empty ones are not added.

        Args:
            rows: The partner's result of `select`.
            slices: The slices that have been averaged.
            slice_count: Number of slices of the model.
            members: The ids of the known members, whose entries are always added.
            max_unknown: Limit on the number of other entries. If the partner's would exceed it, none of them is added.
        """
        keys = self._keys
        if not self._has_keys(rows._keys):
            keys = self._admit_keys(rows, members, max_unknown)
            is_kept = np.isin(rows._keys, keys)
            rows = WorkCounter(rows._keys[is_kept], rows._counts[:, is_kept])
        counts = self._expand(keys, slice_count)
        counts[list(slices)] = np.maximum(counts[list(slices)], rows._expand(keys, len(slices)))
        return WorkCounter(keys, counts)

    def prune(self, members: Iterable[str]) -> WorkCounter:
        """Return a downloaded counter without empty entries, and with room for the members that are yet to come.

        Of the entries that belong to none of `members`, the `MAX_UNKNOWN` largest ones are kept. The lower limit of an
        invitation-only run does not apply, because the model holds the work of everyone who has ever been a member.
        """
        work = self._counts.max(axis=0, initial=0)
        is_kept = work > 0
        unknown = np.flatnonzero(is_kept & ~np.isin(self._keys, np.fromiter(map(_key_of, members), np.int64)))
        is_kept[unknown[np.argsort(work[unknown], kind="stable")[:-MAX_UNKNOWN]]] = False
        return WorkCounter(self._keys[is_kept], self._counts[:, is_kept])

    def to_wire(self) -> peer_pb2.WorkCounter:
        """Return the protobuf message."""
        differences = np.diff(self._counts, axis=0, prepend=0)
        return peer_pb2.WorkCounter(keys=self._keys.tolist(), differences=differences.ravel().tolist())

    @classmethod
    def from_wire(cls, message: peer_pb2.WorkCounter) -> WorkCounter:
        """Parse a counter.

        Raises:
            ProtocolError: If it has an invalid size, repeats a peer, or has a count that is out of range.
        """
        if not message.keys:
            return cls()
        rows, remainder = divmod(len(message.differences), len(message.keys))
        if remainder or not 0 < rows <= MAX_ROWS or len(message.keys) > MAX_ENTRIES:
            raise ProtocolError("malformed", "the work counter has an invalid size")
        keys = np.array(message.keys, np.int64)
        counts = np.array(message.differences, np.int64).reshape(rows, -1).cumsum(axis=0)
        if (keys[1:] <= keys[:-1]).any() or counts.min() < 0 or counts.max() > MAX_TOKENS:
            raise ProtocolError("malformed", "the work counter has values out of range")
        return cls(keys, counts)

    def state_dict(self) -> dict[str, Any]:
        """Return the counter as a checkpoint stores it. Another form needs a migration."""
        return {"keys": self._keys.tolist(), "counts": self._counts.tolist()}

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any]) -> WorkCounter:
        """Restore the result of `state_dict`."""
        return cls(np.array(state["keys"], np.int64), np.array(state["counts"], np.int64))

    def _has_keys(self, keys: _Array) -> bool:
        """Return whether this counter has exactly these keys. Partners usually do, so nothing needs to be sorted."""
        return keys.tobytes() == self._keys.tobytes()

    def _join_keys(self, other: WorkCounter) -> _Array:
        return self._keys if self._has_keys(other._keys) else np.union1d(self._keys, other._keys)

    def _admit_keys(self, rows: WorkCounter, members: Iterable[str], max_unknown: int) -> _Array:
        """Return the keys of the result of `merge`."""
        new = np.setdiff1d(rows._keys[rows._counts.any(axis=0)], self._keys)
        if len(self._keys) + len(new) > max_unknown and len(new):
            known = np.fromiter(map(_key_of, members), np.int64)
            if len(np.setdiff1d(np.union1d(self._keys, new), known)) > max_unknown:
                new = np.intersect1d(new, known)
        return np.union1d(self._keys, new[: MAX_ENTRIES - len(self._keys)])

    def _expand(self, keys: _Array, rows: int) -> _Array:
        """Return a copy of the counts with `rows` slices, for a superset of the keys.

        If the counter has another number of slices, they cannot be matched. Each new slice then gets the minimum over
        the old ones, which is the work that has certainly reached the whole model.
        """
        if self._counts.shape == (rows, len(keys)):
            return self._counts.copy()
        counts = np.zeros((rows, len(keys)), np.int64)
        known = self._counts if rows == len(self._counts) else self._counts.min(axis=0)
        counts[:, keys.searchsorted(self._keys)] = known
        return counts

    def _subtract_from(self, other: WorkCounter) -> _Array:
        keys = self._join_keys(other)
        rows = max(len(self._counts), len(other._counts))
        return other._expand(keys, rows) - self._expand(keys, rows)


def _key_of(peer_id: str) -> int:
    return zlib.crc32(peer_id.encode())


def _mean_work(counts: _Array) -> int:
    return min(int(counts.sum(dtype=float)) // len(counts), MAX_TOKENS)
