"""Entry point of the daemon process: home folder and its lock, the run, signals, event log."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import tempfile
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

from peer.config.daemon import Config
from peer.config.join_link import JoinLink
from peer.config.run import Manifest
from peer.daemon.daemon import Daemon
from peer.data import source, token_files
from peer.errors import ConfigError
from peer.export import run_files
from peer.identity import Identity
from peer.models import tokenizer
from peer.monitoring.event_log import EventLog
from peer.monitoring.events import Record, Stop
from peer.monitoring.trackers import event_listener
from peer.net.client_session import ClientOptions
from peer.net.dht import KNOWN_FILE
from peer.net.limits import RateLimits
from peer.net.network import Endpoint, InternetNetwork
from peer.statesync.run_config import download_run_config
from peer.storage.home import Home
from peer.system import files
from peer.system.signals import on_shutdown_signal
from peer.system.subprocesses import running_peer
from peer.training.multi_gpu import WorkerGroup, is_worker, launch_workers, run_worker

MAX_OPEN_FILES = 8192
"""Raised to this if the system allows it: each connection is an open file, and the default is often 1024 or 256."""

logger = logging.getLogger(__name__)


def main(config: Config, on_event: Callable[[Record], None]) -> Stop:
    """Run one peer until it stops; raises `PeerError` with what to do.

    on_event: called with every record of the event log. Messages for the user go to the logger "peer".
    """
    home = Home(config.home)
    home.create()
    _raise_file_limit()
    if is_worker(os.environ):
        run_worker(WorkerGroup(os.environ), config.device)
    identity = Identity.load(home.path)
    if config.link is not None and config.run is None and not config.model:
        _download_run(home, config.link, config)
        config = replace(config, run=home.manifest)
    run = Manifest.choose(config.run, config.model, config.inner, config.init)
    if config.link is not None:
        _check_link(config.link, run, home)
    with home.lock(run.run_id, identity.peer_id):
        _store_run(home, run)
        token_files.sweep(home.cache)
        with event_listener(config, run, on_event) as on_record, launch_workers(config.device, home.path) as workers:
            events = EventLog(home.events, on_record)
            limits = RateLimits(config.max_upload, config.max_download, config.relay)
            endpoint = Endpoint(config.bootstrap, config.port, config.announce, lan=config.lan)
            network = InternetNetwork(identity, home.path, endpoint, limits)
            daemon = Daemon(config, run, home, network, events, workers)
            try:
                with running_peer("web", "--home", str(home.path)) if config.web else nullcontext():
                    return asyncio.run(_run_until_signal(daemon))
            finally:
                events.close()


async def _run_until_signal(daemon: Daemon) -> Stop:
    def leave() -> None:
        logger.info("leaving the swarm: finishing the step, saving, withdrawing; once more to force")
        daemon.stop()

    with on_shutdown_signal(leave):
        return await daemon.live()


def _raise_file_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


# ---------------------------------------------------------------- join links


def _download_run(home: Home, link: JoinLink, config: Config) -> None:
    """Store the definition of the link's run in the home; raises `PeerError`."""
    with tempfile.TemporaryDirectory(prefix="peer-link-") as folder:
        # Peers found here are remembered, in case the link's bootstrap has ended when the daemon starts.
        options = ClientOptions(config.bootstrap, known_peers_file=home.path / KNOWN_FILE)
        run = download_run_config(link.run_id, options, Path(folder))
        _check_local_data(run, config.data)
        _store_run(home, run)


def _check_link(link: JoinLink, run: Manifest, home: Home) -> None:
    """Raise `ConfigError` if a link names another run, or another organizer than the run does."""
    if run.run_id != link.run_id:
        raise ConfigError(
            f"the link leads to run {link.run_id}, but home '{home.path}' or the other options are for run "
            f"{run.run_id} ({run.name}); give --home a folder of its own for the link's, and no --run or --model"
        )
    if run.organizer != link.organizer:
        raise ConfigError(
            f"the link names another organizer than run {run.run_id} ({run.name}) has, so it was changed; ask for it "
            "again, from a source that you trust"
        )


def _check_local_data(run: Manifest, data: Sequence[str]) -> None:
    """Raise `ConfigError` if a run from a link would read this machine's files without --data."""
    local = [each.written for each in source.parse(run.data.corpus) if each.local]
    if local and not data:
        raise ConfigError(
            f"run {run.run_id} ({run.name}) trains on files of your own machine: {', '.join(map(repr, local))}; say "
            "with --data what it may read"
        )


# ---------------------------------------------------------------- the run in the home


def _store_run(home: Home, run: Manifest) -> None:
    """Store the run's manifest and tokenizer in the home; raises `ConfigError` if the home belongs to another run.

    So the home can be used after the files that define the run are gone.
    """
    if not home.manifest.exists():
        try:
            if run.tokenizer not in tokenizer.SHIPPED:
                _copy_tokenizer(Path(run.tokenizer), home.path)
            for name, text in run_files(run).items():
                files.write_atomically(home.path / name, text.encode())
        except OSError as error:
            raise home.unusable(error) from error
        return
    try:
        owner = Manifest.load(home.manifest)
    except ConfigError as error:
        raise ConfigError(f"{error}; move that file away, and it is written again from --model or --run") from error
    if owner.run_id != run.run_id:
        raise ConfigError(
            f"home '{home.path}' belongs to run {owner.run_id} ({owner.name}), this is run {run.run_id} ({run.name}); "
            "give this one a folder of its own with --home"
        )


def _copy_tokenizer(path: Path, folder: Path) -> None:
    path = path / tokenizer.FILE if path.is_dir() else path
    for name, content in tokenizer.read_files(path).items():
        files.write_atomically(folder / name, content)
