"""Container health check: health.py [HOME]. Prints the problem and exits with status 1 if there is one."""

import sys
import time
from pathlib import Path

from peer.errors import ConfigError
from peer.monitoring.status import read_status
from peer.system.home import HOME, Home

UNHEALTHY_STATES = ("unresponsive", "starting", "stalled")
"""An isolated peer counts as healthy, because its partners may be at fault and a restart would not help."""


def find_problem(home: Home, now_s: float) -> str | None:
    """Return the problem at Unix time `now_s`, or None if the daemon is serving, training, waiting or paused.

    Raises:
        ConfigError: If no daemon ever ran in the home.
    """
    found, holder = read_status(home, now_s), home.holder()
    if holder is None or not holder.live:
        return "no daemon is running"
    if found.state in UNHEALTHY_STATES:
        return f"the daemon is {found.state}"
    if found.is_bootstrap and home.address.stat().st_mtime < holder.started:  # written by an earlier process
        return "the daemon is starting"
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
