"""Download a run's manifest and the base model of a LoRA run, without joining the run."""

import asyncio
import logging
import shutil
import tempfile
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from peer.errors import ConfigError, Unreachable
from peer.lm.manifest import Manifest
from peer.lm.models.hub import PrivateModel
from peer.lm.models.hub_download import Limits, current_limits
from peer.monitoring.status import known_bootstraps
from peer.net.base import Network, cancel_tasks
from peer.net.client import ClientOptions, client_session
from peer.net.dht import KNOWN_FILE
from peer.net.identity import Identity
from peer.net.join_link import JoinLink
from peer.net.limits import RateLimits
from peer.node.config import SwarmConfig
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import RESTRICTED, FetchFile, Run
from peer.run.organizer import is_organizer
from peer.statesync.handover import receive_run
from peer.statesync.run_config import download_attachment, fetch_run_config, read_definition
from peer.system.home import Home
from peer.system.progress import activity
from peer.system.units import size

CHECK_S = 1.0
"""Interval at which a download from peers is compared with the user's limits, in seconds."""

Work = Coroutine[Any, Any, None]

logger = logging.getLogger(__name__)


def download_run(link: JoinLink, config: SwarmConfig, folder: Path, home: Home | None = None) -> Manifest:
    """Download a run's manifest using a join link, and store the run's tokenizer in `folder`.

    If `home` is given, the discovered peers are saved in that folder, so that the daemon can start even if the
    bootstrap node is offline. Such a daemon also waits until a member is online. A new home also gets the amendment,
    which may name other data than the manifest.

    Raises:
        PeerError: If the manifest cannot be downloaded or is invalid.
    """
    logger.info("fetching the definition of run %s from its peers", link.run_id)
    known_peers = home.path / KNOWN_FILE if home else None
    options = ClientOptions(
        config.bootstrap, identity=link.identity, known_peers_file=known_peers, listen=config.listen, secret=link.secret
    )

    async def fetch(network: Network) -> Manifest:
        run = _check_portable(await fetch_run_config(network, link, Manifest, folder, waits=home is not None))
        if home and not home.manifest.exists():
            await AmendmentStore(run, home.amendment(run.run_id)).refresh(network)
        return run

    return client_session(options, fetch)


def download_amendment(run: Manifest, config: SwarmConfig, home: Home | None) -> Amendment:
    """Return the latest amendment that a home or the run's peers have, and store it in that home."""
    store = AmendmentStore(run, home.amendment(run.run_id) if home else None)
    if run.organizer and (options := client_options(run, config, home)).bootstraps:
        with activity("asking for the organizer's changes"):
            client_session(replace(options, may_be_offline=True), store.refresh)
    return store.current


async def receive_or_fetch_run(network: Network, link: JoinLink, home: Home, folder: Path) -> tuple[Run, bool]:
    """Wait for a run's definition, and return it with whether it was handed over instead of fetched from a member.

    Raises:
        ConfigError: See `wait_for_run`.
    """
    amendments = AmendmentStore(link, home.amendment(link.run_id))
    read = partial(_read_offered_run, link=link, folder=folder)
    fetched = asyncio.create_task(wait_for_run(network, link, folder))
    offered = asyncio.create_task(receive_run(network, link, amendments, read))
    try:
        done, _ = await asyncio.wait((fetched, offered), return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_tasks((fetched, offered))
    return (fetched.result(), False) if fetched in done else (offered.result(), True)


async def wait_for_run(network: Network, link: JoinLink, folder: Path) -> Run:
    """Download the definition of any kind of run, however long it takes for a member to come online.

    Raises:
        ConfigError: If the definition is invalid, or if the link does not admit this peer.
    """
    while True:
        try:
            run = await fetch_run_config(network, link, Run, folder, waits=True)
            if not _is_manifest(run):
                return run
            return _check_portable(await fetch_run_config(network, link, Manifest, folder))
        except Unreachable as error:
            logger.warning("%s. Retrying", error)


async def _read_offered_run(fetch: FetchFile, link: JoinLink, folder: Path) -> Run:
    """Download and verify the definition of any kind of run from the caller who offers it.

    Raises:
        PeerError: If the definition is invalid, or is not that of the link.
    """
    run = await read_definition(fetch, link.run_id, Run, folder)
    if _is_manifest(run):
        run = _check_portable(await read_definition(fetch, link.run_id, Manifest, Path(tempfile.mkdtemp(dir=folder))))
    return replace(run, secret=link.secret)


def _is_manifest(run: Run) -> bool:
    return {"config", "tokenizer"} <= run.task.keys() and run.unit == "tokens"


def _check_portable(run: Manifest) -> Manifest:
    if run.data.paths:
        raise ConfigError(
            f"run {run.run_id} ({run.name}) refers to the local path {run.data.paths[0]!r}, which is not allowed for "
            "a join link; ask its organizer to create it with: peer run new"
        )
    return run


def download_base(run: Manifest, config: SwarmConfig, home: Home | None) -> None:
    """Download the base model of a LoRA run if it is not available locally.

    The model is downloaded from the Hub if possible, and otherwise from the run's peers if the manifest allows it.

    Raises:
        PeerError: If the model cannot be obtained. The message explains how to get access to it.
    """
    if (settings := run.lora) is None:
        return
    folder, total = run.base_cache, size(settings.size_bytes)

    def stored_bytes() -> int:
        return sum(each.lstat().st_size for each in folder.iterdir() if not each.is_symlink())

    async def download(network: Network) -> None:
        for name, size_bytes, sha256 in settings.files:
            await download_attachment(network, run, RESTRICTED + name, size_bytes, sha256)

    try:
        with activity(f"fetching the base model ({total})"):
            try:
                settings.find_base(folder)
            except PrivateModel:
                if not (home and is_organizer(home, run)):
                    raise
                settings.find_base(folder, Path(settings.base))
        return
    except (ConfigError, Unreachable) as error:
        if settings.serve == "never":
            raise type(error)(f"the organizer does not let peers serve the base model, and {error}") from error
        if settings.serve == "fallback" and not isinstance(error, Unreachable):
            raise
        reason = f": {error}" if settings.base else ""  # A model that is not on the Hub can only come from peers.
        logger.info("downloading the base model (%s) from peers to '%s'%s", total, folder, reason)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if shutil.disk_usage(folder).free < settings.size_bytes - stored_bytes():
            raise OSError(f"{total} of free disk space is required")
        with activity(lambda: f"downloading the base model: {size(stored_bytes())} of {total}"):
            _download_within(current_limits(), client_options(run, config, home), download)
    except OSError as error:
        raise ConfigError(f"cannot store the base model in '{folder}' ({error}); choose another HF_HOME") from error


def _download_within(limits: Limits | None, options: ClientOptions, download: Callable[[Network], Work]) -> None:
    """Run a resumable download, and disconnect whenever the user's limits suspend it."""
    if limits is None:
        client_session(options, download)
        return
    try:
        limits.wait()
        while not client_session(options, lambda network: run_metered(limits, network, download(network))):
            limits.wait()
    finally:
        limits.flush()


async def run_metered(limits: Limits, network: Network, download: Work) -> bool:
    """Count the traffic of a download. Return True once it is complete, or False if the limits have stopped it."""
    counted_bytes = network.transferred_bytes
    task = asyncio.create_task(download)
    try:
        while True:
            done, _ = await asyncio.wait({task}, timeout=CHECK_S)
            new_bytes = network.transferred_bytes - counted_bytes
            counted_bytes += new_bytes
            may_continue = await asyncio.to_thread(limits.count, new_bytes)
            if done:
                task.result()
                return True
            if not may_continue:
                return False
    finally:
        await cancel_tasks([task])


def client_options(run: Manifest, config: SwarmConfig, home: Home | None) -> ClientOptions:
    """Return the network settings for downloading from a run's peers, with an invited identity if there is one."""
    bootstraps = list(config.bootstrap)
    identity = config.link.identity if config.link else None
    has_server = False
    if home:
        access = AmendmentStore(run, home.amendment(run.run_id)).current.access
        bootstraps = known_bootstraps(home, [*bootstraps, *access.auxiliary_addresses])
        has_server = bool(access.auxiliaries)  # If it is down, advice on the link's reach would mislead.
        if access.is_invitation_only and not identity:
            identity = Identity.load(home.path)
    limits = RateLimits(config.max_upload, config.max_download, relay_share=0.0)
    return ClientOptions(
        bootstraps, limits, identity, listen=config.listen, secret=run.link().secret, may_be_offline=has_server
    )
