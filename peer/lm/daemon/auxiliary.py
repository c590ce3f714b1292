"""The `peer auxiliary` daemon, which averages the model of any run on a server without a GPU."""

import asyncio
import logging
import tempfile
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path

import torch

from peer import Run
from peer.auxiliary import listen, mix
from peer.errors import ConfigError
from peer.events import EventRecord, Stop
from peer.lm.daemon.config import Config
from peer.lm.daemon.download import receive_or_fetch_run
from peer.lm.daemon.trackers import event_listener
from peer.lm.manifest import Manifest, load_run
from peer.net.base import Network
from peer.net.join_link import JoinLink
from peer.swarm import AsyncSwarm
from peer.system.cpu import keep_freed_memory
from peer.system.files import raise_file_limit
from peer.system.home import Home
from peer.system.progress import activity
from peer.system.runtime import run_in_thread
from peer.system.signals import on_shutdown_signal
from peer.system.subprocesses import core_count, running_peer
from peer.system.tasks import run_until

JOBS_PER_CORE = 2
"""Number of deltas per core that may be waiting for the CPU. With only one, the cores would idle between offers."""

logger = logging.getLogger(__name__)


def main(
    link: JoinLink, config: Config, on_event: Callable[[EventRecord], None], on_listening: Callable[[], None]
) -> Stop | None:
    """Run an auxiliary peer until it is interrupted. `on_listening` is called once it has its home and its port.

    Returns:
        The event that describes why the peer stopped, or None if it had not yet received the run's definition.

    Raises:
        PeerError: If the peer cannot start or fails while running.
    """
    raise_file_limit()
    keep_freed_memory()  # The codec would otherwise take page faults for each of its temporary arrays.
    torch.set_num_threads(1)  # Each exchange has its own thread.
    return asyncio.run(_run(link, replace(config, serve=True), on_event, on_listening))


async def _run(
    link: JoinLink, config: Config, on_event: Callable[[EventRecord], None], on_listening: Callable[[], None]
) -> Stop | None:
    home = Home(config.home)
    stopped = asyncio.Event()
    with on_shutdown_signal(stopped.set):
        async with listen(link, config, home) as network:
            on_listening()
            with home.lease.renewing():
                run = await run_until(stopped, _find_run(network, link, home))
            if run is None:
                return None
            dashboard = running_peer("web", "--home", str(home.path)) if config.web else nullcontext()
            with event_listener(config, run, on_event) as on_record, dashboard:
                swarm = AsyncSwarm(run, home, organize=False, config=config, on_event=on_record, network=network)
                swarm.info.model = run.model if isinstance(run, Manifest) else ""
                await _mix_until(stopped, swarm)
            return swarm.end


async def _find_run(network: Network, link: JoinLink, home: Home) -> Run:
    """Return the run that the home has stored, after getting it from a member or from the organizer if necessary."""
    with suppress(ConfigError):
        if (run := load_run(home.manifest)).run_id == link.run_id:
            return run
    logger.info("waiting for a member to come online, or for the organizer to run: peer run start")
    with tempfile.TemporaryDirectory(prefix="peer-link-") as folder:
        run, is_new = await receive_or_fetch_run(network, link, home, Path(folder))
        if is_new:
            with home.checked_access():
                home.new_run.touch()
        run.store(home)
    return load_run(home.manifest)


async def _mix_until(stopped: asyncio.Event, swarm: AsyncSwarm) -> None:
    stopping = asyncio.create_task(stopped.wait())
    stopping.add_done_callback(lambda _: swarm.stop())
    try:
        async with swarm:
            with activity(""):  # It is idle while no member trains.
                await run_in_thread("mixing", lambda: mix(swarm, JOBS_PER_CORE * core_count()))
    finally:
        stopping.cancel()
