"""Decides when the peer may train, according to the user's settings.

reason   the peer waits                                        until
paused   after `peer pause`                                    `peer resume`
hours    outside the time windows set by --hours               the next time window begins
quota    when the month's --quota is used up                   the next month
gpu      while another process is using the GPU                the GPU has been idle for a while
"""

import math
from datetime import datetime, timedelta

from peer.errors import Refusal
from peer.node.config import SwarmConfig
from peer.node.hours import DAY_MINUTES, clock
from peer.system import gpu_usage, runtime, siblings
from peer.system.home import Home
from peer.system.traffic import MonthlyTraffic
from peer.system.units import exact_size

BUSY_CHECKS = 3
"""Number of consecutive checks that must find the GPU busy before training pauses.

Brief bursts of GPU activity therefore neither begin nor prolong a pause.
"""

IDLE_S = 30.0
SAVE_S = 10.0


class Availability:
    """The user's availability rules for one peer, and the traffic that counts against its quota.

    Attributes:
        gpu: The policy for yielding the GPU, or None if other programs are ignored.
    """

    def __init__(self, config: SwarmConfig, home: Home) -> None:
        self._config = config
        self._home = home
        self._traffic = MonthlyTraffic(home.traffic)
        self._saved_s = runtime.monotonic()
        self.gpu: GpuYieldPolicy | None = None

    def watch_gpu(self, device: str) -> None:
        """Begin to yield the given device to other programs, if the user has asked for that."""
        if device.startswith("cuda"):
            siblings.join_group()
        if self._config.yield_gpu and (gpu := gpu_usage.open_gpu(device)):
            self.gpu = GpuYieldPolicy(gpu)

    def count_traffic(self, size_bytes: int) -> bool:
        """Add to this month's traffic, and return whether it is time to call `save_traffic`."""
        self._traffic.add(size_bytes, runtime.local_time().date())
        return runtime.monotonic() - self._saved_s >= SAVE_S

    def save_traffic(self) -> None:
        """Write the traffic count to the home."""
        self._saved_s = runtime.monotonic()
        self._traffic.flush()

    def check(self, now: datetime) -> Refusal | None:
        """Return a refusal if training is not allowed at `now` (timezone-aware local time), otherwise None."""
        gpu_in_use = None if self.gpu is None else self.gpu.check(now.timestamp())
        return self._paused() or self._hours(now) or self._quota_used_up(now) or gpu_in_use

    def quota_left_bytes(self, now: datetime) -> float:
        """Return how much of this month's quota is unused, which is infinite without a quota."""
        quota = self._config.quota
        return math.inf if quota is None else max(0, quota - self._traffic.used_bytes(now.date()))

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
        if limit_bytes is None or self.quota_left_bytes(now):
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
        self._checks = 0 if other is None else self._checks + 1
        if other is not None and self._checks >= BUSY_CHECKS:
            self._busy_s = now_s
            self._program = gpu_usage.process_name(other)
        elif not 0.0 <= now_s - self._busy_s < IDLE_S:  # The elapsed time is negative if the system clock was set back.
            self._program = None
        if self._program is None:
            return None
        return Refusal(
            "gpu",
            f"{self._program} is using the GPU; resuming after {IDLE_S:.0f} s of inactivity. To train anyway, restart "
            "with --no-yield-gpu (in Python, yield_gpu=False)",
        )
