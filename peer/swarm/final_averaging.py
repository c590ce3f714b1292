"""The exchanges after the last round, which remove most of the divergence between peers."""

from __future__ import annotations

import asyncio
import logging
import time
from functools import partial

from peer.swarm.components import Components

MAX_STRAGGLER_S = 300.0
POLL_S = 0.02

logger = logging.getLogger(__name__)


async def run_final_averaging(components: Components) -> None:
    """Wait while the averager keeps exchanging, and undo its effect if the validation loss has risen.

    The final averaging ends early if the run is extended or rolled back.
    """
    queue = components.replica.queue
    clock = components.replica.clock
    logger.info("all rounds are done; running the final averaging")
    before = await queue.run(components.manager.remember_model)
    await _wait_for_stragglers(components)
    await queue.run(lambda _: clock.begin_round())
    while clock.run_is_over and clock.elapsed_s < components.averager.final_averaging_s:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    if clock.run_is_over:
        components.averager.check_convergence()
        if before is not None:
            await queue.run(partial(components.manager.restore_if_better, before))


async def _wait_for_stragglers(components: Components) -> None:
    """Wait up to `max_lag` rounds for peers that are still training, so that all peers end with the same model."""
    clock = components.replica.clock
    end_s = time.monotonic() + min(MAX_STRAGGLER_S, components.replica.run.exchange.max_lag * clock.round_s)
    while clock.run_is_over and time.monotonic() < end_s:
        if not any(each.claims.tokens_per_s for each in await components.members.refresh()):
            return
        await asyncio.sleep(min(clock.round_s / 4, end_s - time.monotonic()))
