"""The checks that a node repeats every second, in every phase of its life cycle."""

from __future__ import annotations

import asyncio
import logging

from peer.monitoring.events import ReachabilityChange
from peer.net.addresses import location_of
from peer.net.dht_time import clock_warning
from peer.storage.traffic import MonthlyTraffic
from peer.swarm.context import NodeContext
from peer.swarm.life_cycle import LifeCycle, Phase
from peer.system import runtime

TICK_S = 1.0
FLUSH_S = 10.0

logger = logging.getLogger(__name__)


class Watchdog:
    """Renews the lock on the home, counts traffic, updates the gate, and reports the clock and the reachability."""

    def __init__(self, context: NodeContext, life: LifeCycle, traffic: MonthlyTraffic) -> None:
        self._context = context
        self._life = life
        self._traffic = traffic
        self._counted_bytes = 0
        self._flushed_s = runtime.monotonic()
        self._has_warned_of_clock = False
        self._route = "unknown"

    async def run(self) -> None:
        """Run the checks until cancelled, and then save the traffic count.

        Raises:
            ConfigError: If the home has been removed or moved.
        """
        home = self._context.home
        try:
            while True:
                await asyncio.sleep(TICK_S)
                if home.lost:
                    raise home.removed()
                home.renew_lock()
                await self._count_traffic()
                self._check_clock()
                if self._life.phase is Phase.ACTIVE:
                    self._report_reachability()
                self._context.gate.update()
        finally:
            self._traffic.flush()

    async def _count_traffic(self) -> None:
        total_bytes = self._context.network.transferred_bytes
        self._traffic.add(total_bytes - self._counted_bytes, runtime.local_time().date())
        self._counted_bytes = total_bytes
        if runtime.monotonic() - self._flushed_s >= FLUSH_S:
            self._flushed_s = runtime.monotonic()
            await asyncio.to_thread(self._traffic.flush)

    def _check_clock(self) -> None:
        if not self._has_warned_of_clock and (warning := clock_warning(runtime.time(), self._context.network.now())):
            logger.warning(warning)
            self._has_warned_of_clock = True

    def _report_reachability(self) -> None:
        network = self._context.network
        found = network.reachability
        if found.route != self._route:
            self._route = found.route
            logger.log(logging.WARNING if found.route == "none" else logging.INFO, found.detail)
            addresses = tuple(map(location_of, network.addresses))
            self._context.events.write(ReachabilityChange(found.route, found.detail, addresses))
