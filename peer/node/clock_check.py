"""Corrects a run's signed start if the organizer's clock was ahead when it signed.

The start bounds the progress that members may claim, so a late one would exclude honest progress. Only clocks are
compared here. If a round or a count could move the start, a member could talk the organizer into any claim.
"""

import asyncio
from contextlib import suppress

from peer.errors import ConfigError
from peer.membership.member_list import MemberList
from peer.membership.sampling import CLOCK_SLACK_S
from peer.replica.checkpoints import checkpoint_list
from peer.run.definition import Run
from peer.run.organizer import sign_clock_error
from peer.system import runtime
from peer.system.home import Home

CHECK_S = 1.0

MIN_ERROR_S = CLOCK_SLACK_S / 2
"""Smaller errors are within the margin of the bound."""


async def correct_start(home: Home, run: Run, members: MemberList) -> None:
    """Sign the largest amount by which this machine's clock has been ahead of the swarm's time, until cancelled.

    The clock is read once and then continued with the uptime, so that it also shows if it is set back.
    """
    boot_s = runtime.time() - runtime.uptime()
    latest_s = max([run.start_s(members.amendment), *(each.time for each in checkpoint_list.entries(home.path))])
    # If the home is from the future, the clock was set back while the peer was off, by more than that shows.
    boot_s += 2 * max(0.0, latest_s - runtime.time())
    while True:
        error_s = boot_s + runtime.uptime() - members.now()
        if error_s > (members.amendment.clock_error_s or 0.0) + MIN_ERROR_S:
            with suppress(ConfigError):  # The disk may be full, or the latest amendment may not have arrived yet.
                await asyncio.to_thread(sign_clock_error, home, run, error_s)
        await asyncio.sleep(CHECK_S)
