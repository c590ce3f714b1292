"""A virtual clock that jumps to the next timer whenever the event loop is idle."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest


def use_virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the running event loop's clock for the rest of the test, and run executor jobs on the loop.

    Code that holds its own reference to `time.monotonic`, e.g. as a default argument, still sees the real clock.
    """
    selector: Any = asyncio.get_running_loop()._selector  # type: ignore[attr-defined]
    select, now_s = selector.select, time.monotonic()

    def jump(timeout_s: float | None) -> Any:
        nonlocal now_s
        ready = select(None if timeout_s is None else 0)
        if not ready and timeout_s is not None:
            now_s += timeout_s
        return ready

    async def run_here(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(0)
        return function(*arguments, **options)

    monkeypatch.setattr(selector, "select", jump)
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    monkeypatch.setattr(asyncio, "to_thread", run_here)
