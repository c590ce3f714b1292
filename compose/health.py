"""Container health check: health.py [HOME]. Prints the problem and exits with status 1 if there is one."""

from __future__ import annotations

import sys
import time
from datetime import datetime
from pathlib import Path

from peer.errors import ConfigError
from peer.monitoring.status import read_status
from peer.storage.home import HOME, Home

STALL_TIMEOUT_S = 300.0
STALL_ROUNDS = 10
"""A training peer is considered stuck if it logs no event for longer than both limits."""


def find_problem(home: Home, now_s: float) -> str | None:
    """Return the problem at Unix time `now_s`, or None if the daemon is serving, training or paused.

    Raises:
        ConfigError: If no daemon ever ran in the home.
    """
    found, holder = read_status(home, now_s), home.holder()
    if holder is None or not holder.live:
        return "no daemon is running"
    if not holder.run_id:  # only a bootstrap node has one
        up = home.address.exists() and home.address.stat().st_mtime >= holder.started
        return None if up else "the node is not up yet"
    if found.paused:
        return None
    if not found.started:
        return "the peer has not started training yet"
    silent_s = now_s - datetime.fromisoformat(found.last_event).timestamp()
    if silent_s > max(STALL_TIMEOUT_S, STALL_ROUNDS * (found.round_s or 0.0)):
        return f"the peer has logged nothing for {silent_s:.0f} seconds"
    return None


def main(home: str | Path = HOME) -> None:
    """Exit with 0 or 1."""
    try:
        problem = find_problem(Home(home), time.time())
    except ConfigError as error:
        problem = str(error)
    sys.exit(problem)


if __name__ == "__main__":
    main(*sys.argv[1:])
