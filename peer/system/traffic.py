"""The monthly traffic counter.

HOME/traffic.json stores the number of bytes transferred in the current month (in local time), for example
{"month": "2026-11", "bytes": 1234}.
"""

import json
from contextlib import suppress
from datetime import date
from pathlib import Path
from threading import Lock

from peer.system import files


class MonthlyTraffic:
    """Persistent counter of the bytes that a peer has transferred in the current month.

    The counter starts at 0 if its file is missing or corrupted.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._flushing = Lock()
        # Each value is a (month, byte count) pair.
        self._counted = self._saved = "", 0
        with suppress(OSError, ValueError, LookupError, TypeError):
            content = json.loads(path.read_bytes())
            self._counted = self._saved = str(content["month"]), int(content["bytes"])

    def add(self, size_bytes: int, today: date) -> None:
        """Add sent or received bytes to the total for the current month."""
        self._counted = f"{today:%Y-%m}", self.used_bytes(today) + size_bytes

    def used_bytes(self, today: date) -> int:
        """Return the number of bytes transferred this month."""
        month, used_bytes = self._counted
        return used_bytes if month == f"{today:%Y-%m}" else 0

    def flush(self) -> None:
        """Save the counter to disk if it has changed.

        The caller must hold the lock on the home directory. Disk errors are ignored.
        """
        with self._flushing, suppress(OSError):
            if (counted := self._counted) != self._saved:
                files.write_atomically(self._path, json.dumps({"month": counted[0], "bytes": counted[1]}).encode())
                self._saved = counted
