"""Polling for conditions set by other threads."""

from __future__ import annotations

import time
from collections.abc import Callable

DEADLINE_S = 60.0
"""Generous timeout for busy machines."""


def wait_until(condition: Callable[[], bool]) -> None:
    """Wait until the condition holds; fail on timeout."""
    end_s = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < end_s, "the condition never held"
        time.sleep(0.001)
