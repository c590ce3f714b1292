"""Applies the user's limits to downloads that precede training, such as that of a pretrained model."""

import logging
import os
from contextlib import closing

from peer.errors import Refusal
from peer.events import Activity, Event, Pause
from peer.net.limits import RateLimits
from peer.node.availability import Availability
from peer.node.config import SwarmConfig
from peer.system import runtime
from peer.system.event_log import EventLog
from peer.system.home import Home
from peer.system.progress import activity

CHECK_S = 1.0

logger = logging.getLogger(__name__)


class DownloadLimits:
    """Enforces --max-download, --quota, --hours and `peer pause` in a blocking download.

    Call `flush` before a `Swarm` is opened in the same home, because the swarm continues the monthly traffic count.
    """

    def __init__(self, config: SwarmConfig, home: Home) -> None:
        self._home = home
        # The swarm adds everything that passes `config.rate_limits` to the monthly traffic, so that one is not used.
        self._rate = RateLimits(max_download=config.max_download)
        self._availability = Availability(config, home)

    @property
    def left_bytes(self) -> float:
        """The unused part of this month's quota."""
        return self._availability.quota_left_bytes(runtime.local_time())

    def wait(self) -> None:
        """Block until downloading is allowed."""
        reported: Refusal | None = None
        while (refusal := self._check()) is not None:
            if refusal != reported:
                reported = refusal
                self.flush()
                self._log(Pause(0, refusal.reason, refusal.detail))
                logger.info("the download is suspended: %s", refusal.detail)
            with activity(""):
                runtime.sleep(CHECK_S)
        if reported is not None:
            self._log(Activity("syncing", 0))
            logger.info("resuming the download")

    def count(self, size_bytes: int) -> bool:
        """Record received bytes, block as needed to limit the rate, and return whether the download may continue."""
        if self._availability.count_traffic(size_bytes):
            self.flush()
        self._rate.throttle_download(size_bytes)
        return self._check() is None

    def flush(self) -> None:
        """Save the traffic count."""
        self._availability.save_traffic()

    def _check(self) -> Refusal | None:
        return self._availability.check(runtime.local_time())

    def _log(self, event: Event) -> None:
        """Log an event for `peer status`, unless this process has not locked the home yet."""
        if (holder := self._home.holder()) is not None and holder.live and holder.pid == os.getpid():
            with closing(EventLog(self._home.events)) as log:
                log.write(event)
