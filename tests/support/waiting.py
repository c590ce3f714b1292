"""Polling for conditions set by other threads."""

import time
from collections.abc import Callable

DEADLINE_S = 60.0
"""Timeout for waits outside of the main thread, which pytest-timeout cannot interrupt."""


def wait_until(condition: Callable[[], bool]) -> None:
    """Wait until the condition holds."""
    while not condition():
        time.sleep(0.001)
