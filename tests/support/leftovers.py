"""Runs a command, and fails if any process that it has started outlives it.

    python -m tests.support.leftovers make test-daemons

Processes are recognized by an environment variable, which they keep when they are orphaned or start their own session.
"""

import os
import subprocess
import sys
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress

import psutil

GRACE_S = 30.0
"""Time that processes have to notice that their parent has exited."""


def run_without_leftovers(command: Sequence[str], grace_s: float = GRACE_S) -> int:
    """Run a command, then name and kill what it has left behind. Return its exit status, or 1 if there was anything."""
    marker = f"TEST_RUN_{uuid.uuid4().hex}"
    status = subprocess.run(command, env=os.environ | {marker: "1"}).returncode
    end_s = time.monotonic() + grace_s
    while (leftovers := _find_marked(marker)) and time.monotonic() < end_s:
        psutil.wait_procs(leftovers, timeout=0.1)
    for process in leftovers:
        test = process.info["environ"].get("PYTEST_CURRENT_TEST", "an unknown test")
        print(f"{test} has left process {process.pid} behind: {process.info['cmdline']}", file=sys.stderr)
        with suppress(psutil.NoSuchProcess):
            process.kill()
    return 1 if leftovers else status


def _find_marked(marker: str) -> list[psutil.Process]:
    return [each for each in psutil.process_iter(["environ", "cmdline"]) if marker in (each.info["environ"] or {})]


if __name__ == "__main__":
    sys.exit(run_without_leftovers(sys.argv[1:]))
