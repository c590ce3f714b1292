"""Finds the other peers of a run, and the state from which a peer starts to train."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Coroutine
from typing import Any

from peer import __version__
from peer.membership.duplicates import watch_for_duplicates
from peer.membership.organizer import is_organizer
from peer.monitoring.events import Start
from peer.net.addresses import location_of
from peer.net.base import Network
from peer.storage import checkpoint
from peer.swarm.components import Components
from peer.swarm.context import NodeContext
from peer.system import runtime

BOOTSTRAP_TIMEOUT_S = 30.0
"""Timeout for reaching a bootstrap node, in seconds.

If the timeout expires, a new peer starts training alone. Any progress that it makes on its own is discarded if it later
connects to the swarm.
"""

CHECK_S = 1.0

logger = logging.getLogger(__name__)


def find_final_round(context: NodeContext) -> int | None:
    """Return the round of the latest checkpoint if it completes the run and there is no reason to connect, or None."""
    run = context.run
    saved = checkpoint.newest(context.home.path)
    may_continue = run.organizer or context.config.serve or context.config.checkpoint
    if saved is None or saved.run_id != run.run_id or may_continue:
        return None
    return saved.round if run.is_over(context.members.amendment, saved.round, saved.tokens) else None


async def join_swarm(components: Components, spawn: Callable[[Coroutine[Any, Any, None]], None]) -> str | None:
    """Load the initial state into the replica. A pause interrupts a download, which is repeated afterwards.

    Args:
        components: The parts of a node whose network has started.
        spawn: Function that starts a task, which runs until the node stops.

    Returns:
        The source of the state (see `events.Start.how`), "over" if the run has ended, or None if the peer is stopped.

    Raises:
        ConfigError: If no usable state is found, or if the model does not match the checkpoint or the other peers.
    """
    context = components.context
    members = components.members
    await members.refresh_amendment()
    components.apply_amendment()
    spawn(members.amendments.follow(context.network, lambda: members.live, components.apply_amendment))
    is_new = checkpoint.newest(context.home.path) is None
    if is_new and not await context.gate.run(lambda: _reach_bootstrap(context.network)):
        return None
    await members.refresh()
    members.warn_of_other_versions()
    resumed = await components.sync.load_checkpoint(context.config.checkpoint)
    how = await context.gate.run(lambda: _find_state(components, resumed))
    if how not in (None, "over"):
        _log_link(context)
        if is_organizer(context.home, context.run) and not context.run.closed:
            spawn(watch_for_duplicates(members, context.run.definition_id))
    if how == "fresh-alone" and context.config.bootstrap:
        logger.warning(
            "no other peers are online for this run, so training starts at round 0. If the run has already been "
            "trained, this peer will load the existing model when another peer reconnects."
        )
    if not resumed:
        components.replica.state.shard = components.find_free_shard()
    return how


def start_event(components: Components, how: str) -> Start:
    """Return the event that describes a peer that has joined. `how` is the result of `join_swarm`."""
    context = components.context
    replica = components.replica
    return Start(
        peer_id=context.members.peer_id,
        run_id=context.run.run_id,
        name=context.run.name,
        model=context.info.model,
        parameters=context.info.parameters,
        device=str(replica.device),
        dtype=context.info.dtype,
        processes=context.info.processes,
        unit=context.run.unit,
        round=replica.clock.round,
        rounds=replica.clock.expected_rounds,
        how=how,
        addresses=tuple(map(location_of, context.network.addresses)),
        bootstraps=context.network.bootstraps,
        link=str(context.link),
        pid=os.getpid(),
        version=__version__,
        max_upload=context.config.max_upload,
        max_download=context.config.max_download,
        quota=context.config.quota,
    )


async def _reach_bootstrap(network: Network) -> bool:
    """Wait briefly for a bootstrap node to respond."""
    end_s = runtime.monotonic() + BOOTSTRAP_TIMEOUT_S
    if network.is_isolated:
        for failure in network.bootstrap_failures:
            logger.warning(failure.detail)
        logger.info("No bootstrap node is reachable; retrying for %.0f s", BOOTSTRAP_TIMEOUT_S)
    while network.is_isolated and runtime.monotonic() < end_s:  # noqa: ASYNC110
        await asyncio.sleep(CHECK_S)
    return True


async def _find_state(components: Components, resumed: bool) -> str:
    """Return the source of the initial state, or "over" if the run has ended."""
    config = components.context.config
    replica = components.replica
    sync = components.sync
    if resumed and not replica.check_finite():
        await sync.recover()
    if replica.weights_status == "missing":
        await sync.download_initial_weights()
        return "caught-up"
    has_caught_up = await sync.catch_up()
    if config.link and not resumed:
        sync.check_same_model()
    if sync.has_finished and not config.serve:
        return "over"
    if has_caught_up:
        return "caught-up"
    if resumed:
        return "resumed"
    return "fresh" if components.members.live else "fresh-alone"


def _log_link(context: NodeContext) -> None:
    """Log the join command, unless this peer joined through a link that other peers can also use."""
    is_isolated = context.network.is_isolated
    if context.config.link is not None and not is_isolated:
        return
    if not context.config.bootstrap:
        why = "No bootstrap node was given; peers"
    elif is_isolated:
        why = "No bootstrap node is reachable (still retrying), so this peer starts its own swarm; peers"
    else:
        why = "Peers"
    logger.info("%s elsewhere can join with:\n  %s", why, context.info.join_command.format(context.link))
