"""Follows the progress of a run during an active period.

wait for peers ─► train ─► final averaging ─► serve the final model (with --serve)
                    ▲                                   │
                    └──── extension or rollback ────────┘
"""

from __future__ import annotations

import asyncio
import logging

from peer.monitoring.events import Alarm
from peer.swarm.components import Components
from peer.swarm.final_averaging import FinalAveraging
from peer.system.progress import activity
from peer.units import counted

POLL_S = 0.1
PEERS_POLL_S = 0.02

logger = logging.getLogger(__name__)


async def supervise_training(components: Components, last_round: int, has_trained: bool) -> None:
    """Wait until this peer has finished training and serving the model, or until the weights become non-finite.

    Args:
        components: The parts of the node.
        last_round: The round after which this peer leaves, even if the run continues.
        has_trained: Whether rounds were left when the active period began. If not, there is no final averaging.
    """
    replica = components.replica
    clock = replica.clock
    while replica.weights_status != "missing":
        if clock.is_done and has_trained:
            has_trained = False
            await _end_run(components)
        elif clock.round >= last_round or clock.has_loop_ended:
            return
        elif missing := components.awaited_peers:
            await _wait_for_peers(components, missing)
        elif not clock.run_is_over:
            has_trained = True
            replica.is_final = False
            components.verdict = None
            await asyncio.sleep(POLL_S)
        elif components.context.config.serve or not components.sync.has_finished:
            # `has_finished` is False while the peer is waiting to download the weights for a rollback.
            await _serve_final_model(components)
            has_trained = True
        else:
            return


async def _wait_for_peers(components: Components, missing: int) -> None:
    """Wait until the number of peers that are still needed to start training changes."""
    events = components.context.events
    detail = f"waiting for {counted(missing, 'more peer')}; to start immediately, restart with --peers 1"
    events.write(Alarm("waiting", True, detail))
    exchanges = 0
    with activity(detail):
        while components.awaited_peers == missing:
            await asyncio.sleep(PEERS_POLL_S)
            # Refresh the member list after each exchange, because the partner may be the last peer to join and may
            # already be training.
            if exchanges < components.averager.counts.exchanges:
                exchanges = components.averager.counts.exchanges
                await components.members.refresh()
    if not components.awaited_peers:
        events.write(Alarm("waiting", False, "training begins"))


async def _end_run(components: Components) -> None:
    """Run the final averaging, then measure the validation loss."""
    replica = components.replica
    if replica.run.exchange.per_round:
        await FinalAveraging(components).run()
    if await replica.queue.run(lambda _: replica.check_finite()):
        await replica.queue.run(lambda cancelled: components.manager.validate(cancelled=cancelled))


async def _serve_final_model(components: Components) -> None:
    """Serve the saved weights until the run is extended or rolled back."""
    replica = components.replica
    logger.info("the run has finished; serving its model to other peers (press Ctrl-C to stop)")
    await replica.queue.run(lambda _: replica.finalize())
    await replica.queue.run(lambda _: components.manager.save())
    with activity(""):
        while replica.clock.run_is_over:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
    replica.is_final = False
