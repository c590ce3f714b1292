"""Decides when the peer may train, according to the user's settings.

reason   the peer waits                                        until
paused   after `peer pause`                                    `peer resume`
hours    outside the time windows set by --hours               the next time window begins
quota    when the month's --quota is used up                   the next month
gpu      while another process is using the GPU                the GPU has been idle for a while
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from typing import TypeVar

from peer.errors import Refusal
from peer.net.base import cancel_tasks
from peer.storage.home import Home
from peer.storage.traffic import MonthlyTraffic
from peer.swarm.config import SwarmConfig
from peer.swarm.hours import DAY_MINUTES, clock
from peer.system import gpu_usage
from peer.system.progress import activity
from peer.units import exact_size

BUSY_CHECKS = 3
"""Number of consecutive checks that must find the GPU busy before training pauses.

Brief bursts of GPU activity are therefore ignored.
"""

IDLE_S = 30.0
CHECK_S = 1.0

T = TypeVar("T")
logger = logging.getLogger(__name__)


class Availability:
    """The user's availability rules for one peer, checked about once per second.

    Assign a `GpuYieldPolicy` to `gpu` to pause training while another program uses the GPU.
    """

    def __init__(self, config: SwarmConfig, home: Home, traffic: MonthlyTraffic) -> None:
        self._config, self._home, self._traffic = config, home, traffic
        self.gpu: GpuYieldPolicy | None = None

    def check(self, now: datetime) -> Refusal | None:
        """Return a refusal if training is not allowed at `now` (timezone-aware local time), otherwise None."""
        gpu_in_use = None if self.gpu is None else self.gpu.check(now.timestamp())
        return self._paused() or self._hours(now) or self._quota_used_up(now) or gpu_in_use

    def _paused(self) -> Refusal | None:
        since_s = self._home.paused_s
        if since_s is None:
            return None
        since = f"{datetime.fromtimestamp(since_s):%Y-%m-%d %H:%M}"
        return Refusal("paused", f"paused since {since}; to continue, run: peer resume{self._home.option}")

    def _hours(self, now: datetime) -> Refusal | None:
        hours, minute = self._config.hours, 60 * now.hour + now.minute
        if hours is None or hours.open_at(minute):
            return None
        opens = clock(min((start for start, _ in hours.windows), key=lambda start: (start - minute) % DAY_MINUTES))
        return Refusal("hours", f"paused outside the training hours ({hours}); resuming at {opens}")

    def _quota_used_up(self, now: datetime) -> Refusal | None:
        limit_bytes, today = self._config.quota, now.date()
        if limit_bytes is None or self._traffic.used_bytes(today) < limit_bytes:
            return None
        next_month = (today.replace(day=1) + timedelta(days=31)).replace(day=1)
        return Refusal(
            "quota",
            f"the monthly quota of {exact_size(limit_bytes)} is used up; training resumes on {next_month}, or after a "
            "restart with a larger --quota",
        )


class GpuYieldPolicy:
    """Pauses training while another program is using the GPU.

    Training resumes once the GPU has been idle for `IDLE_S` seconds.
    """

    def __init__(self, watch: gpu_usage.GpuUsage) -> None:
        self._watch = watch
        self._checks = 0
        self._busy_s = 0.0
        self._program: str | None = None

    def check(self, now_s: float) -> Refusal | None:
        """Return a refusal if the GPU is considered busy at `now_s` (Unix time), otherwise None."""
        other = self._watch.other_process(now_s)
        if other is not None:
            self._checks, self._busy_s = self._checks + 1, now_s
            if self._checks >= BUSY_CHECKS:
                self._program = gpu_usage.process_name(other)
        else:
            self._checks = 0
            # The elapsed time is negative if the system clock was set back.
            if not 0.0 <= now_s - self._busy_s < IDLE_S:
                self._program = None
        if self._program is None:
            return None
        return Refusal("gpu", f"{self._program} is using the GPU; resuming after {IDLE_S:.0f} s of inactivity")


class Gate:
    """Blocks a peer while it is unavailable.

    Args:
        check: Function that returns the reason the peer is unavailable, or None if the peer is available.
        on_wait: Function that is called whenever the reason for waiting changes, and with None when the wait ends.

    Attributes:
        refusal: The result of the last check.
        stopping: Event that is set once the peer is shutting down.
        closed: Event that is set while the peer is shutting down or unavailable.
    """

    def __init__(self, check: Callable[[], Refusal | None], on_wait: Callable[[Refusal | None], None]) -> None:
        self._check, self._on_wait = check, on_wait
        self.refusal: Refusal | None = None
        self.stopping, self.closed = asyncio.Event(), asyncio.Event()

    def stop(self) -> None:
        """Mark the peer as shutting down, which closes the gate permanently."""
        self.stopping.set()
        self.closed.set()

    def update(self) -> Refusal | None:
        """Check whether the peer is available, and set or clear the `closed` event accordingly."""
        self.refusal = self._check()
        if self.refusal is not None:
            self.closed.set()
        elif not self.stopping.is_set():
            self.closed.clear()
        return self.refusal

    async def wait(self) -> bool:
        """Wait until the peer is available.

        Returns:
            True once the peer is available, or False if the peer is stopped while waiting.
        """
        reported: Refusal | None = None
        while not self.stopping.is_set():
            if (refusal := self.update()) is None:
                if reported is not None:
                    self._on_wait(None)
                    logger.info("resuming")
                return True
            if refusal != reported:
                reported = refusal
                self._on_wait(refusal)
                logger.info("training is suspended: %s", refusal.detail)
            with activity(""):
                await asyncio.sleep(CHECK_S)
        return False

    async def run(self, work: Callable[[], Awaitable[T]]) -> T | None:
        """Run `work`, restarting it after each pause.

        Returns:
            The result of `work`, or None if the peer is stopped first.
        """
        while await self.wait():
            if (result := await run_until(self.closed, work())) is not None:
                return result
        return None


async def run_until(event: asyncio.Event, work: Awaitable[T]) -> T | None:
    """Run `work` until it completes or `event` is set.

    Returns:
        The result of `work`, or None if it was cancelled because the event was set first.
    """
    task, interrupted = asyncio.ensure_future(work), asyncio.create_task(event.wait())
    try:
        await asyncio.wait({task, interrupted}, return_when=asyncio.FIRST_COMPLETED)
        return task.result() if task.done() else None
    finally:
        await cancel_tasks((interrupted, task))
