"""Selects the run when `peer join` starts and saves the run and its settings in the home directory."""

import hashlib
import json
import logging
import math
import os
import shlex
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from peer import create_run
from peer.errors import ConfigError, Unreachable
from peer.events import Stop
from peer.lm.daemon.config import Config, RunInputs, write_options
from peer.lm.daemon.download import download_amendment, download_base, download_run
from peer.lm.daemon.plan import report_model
from peer.lm.daemon.run_choice import check_options, choose_run
from peer.lm.daemon.run_data import (
    MissingData,
    check_paths,
    complete_run,
    describe_corpus,
    list_sources,
    pin_corpus,
    pin_paths,
    plan_length,
    require_data,
    select_data,
    stored_phases,
)
from peer.lm.data.loader import SourceLoader
from peer.lm.device import expected_backend, largest_gpu_bytes
from peer.lm.export.exported_run import inherits_invitations
from peer.lm.fine_tuning import check_adapter_base, plan_fine_tuning
from peer.lm.manifest import NOT_A_LANGUAGE_MODEL, Manifest
from peer.lm.models import configs, hub
from peer.lm.models.adapter_files import base_model_of
from peer.lm.models.quantization import require_bitsandbytes
from peer.lm.training.host_memory import check_gpu_fits, training_need
from peer.monitoring.preparation import preparing
from peer.monitoring.status import fold, open_log
from peer.net.join_link import JoinLink
from peer.replica.checkpoints import checkpoint_list
from peer.system import runtime, toml
from peer.system.event_log import read_recent
from peer.system.home import Home
from peer.system.progress import log_progress

HUB_RETRY_S = 10.0

logger = logging.getLogger(__name__)


@contextmanager
def open_run(
    config: Config, home: Home, options: Mapping[str, Any], has_started: Callable[[], bool]
) -> Iterator[Manifest]:
    """Lock the home directory, save the manifest and the settings, and yield the manifest.

    Args:
        config: Settings of the daemon.
        home: The data directory, which must exist.
        options: Command line options to save for later restarts.
        has_started: Function that returns whether the daemon has started training. If a `ConfigError` occurs before
            training starts, the previous run and settings are restored, so that a mistyped option or an unusable corpus
            is not saved.

    Raises:
        PeerError: If the run or its data cannot be found, or if the home directory is in use or belongs to another run.
    """
    saved, is_new = RunInputs.load(home), not home.manifest.exists()
    if is_new and config.link:
        with home.checked_access():
            home.link_attempt.touch()
    with ExitStack() as stack:
        stack.enter_context(home.lock())  # Processes that start together must not both create the keys.
        with tempfile.TemporaryDirectory(prefix="peer-link-") as folder, home.lease.renewing():
            with preparing(home):
                run, paths = _resolve_run(config, home, Path(folder))
            run = run.with_secret_of(config.link)
            stack.enter_context(home.lock(run.run_id, run.accept_invitation(config.link, home).peer_id))
            expected = RunInputs() if "data" in config.forget and config.data else saved
            fingerprints = saved.fingerprints | _check_unchanged(paths, run, expected, home)
            is_resumed = config.run == home.manifest or (config.link and saved.request)
            request = saved.request if is_resumed else _hash_request(config)
            init = os.path.abspath(config.init) if config.init and not hub.is_on_hub(config.init) else saved.init
            # Save the settings first, so that the options and data of a stored run are always recorded.
            RunInputs(fingerprints, request, init).save(home)
            previous_options = write_options(home, options)
            if config.link and (dropped := _dropped_addresses(previous_options, config)):
                logger.info("the link's addresses replace these in config.toml: %s", " ".join(dropped))
            run.store(home)
            home.link_attempt.unlink(missing_ok=True)
        try:
            run = Manifest.load(home.manifest)
            with preparing(home):
                _prepare_inputs(config, run, home)
            yield run
        except ConfigError as error:
            # Keep the run if only its data is missing, so that the user can simply restart with --data.
            awaits_data = isinstance(error, MissingData) and config.init is None
            if awaits_data and not has_started():  # `peer status` would otherwise advise the command that has failed.
                with closing(open_log(home)) as events:
                    events.write(Stop(fold(read_recent(home.events)).round, "error", str(error)))
            if not (has_started() or awaits_data or home.lease.lost):
                with suppress(OSError, ConfigError):
                    if is_new and config.link is None:
                        home.manifest.unlink()
                    saved.save(home)
                    write_options(home, previous_options)
            raise


def _prepare_inputs(config: Config, run: Manifest, home: Home) -> None:
    """Report the data, and download the base model if there is one and this machine can train it."""
    _report_data(config, run, home)
    if run.lora or config.init:
        _check_machine(config, run)
    if config.init is None:
        download_base(run, config, home)
    else:
        _download_init(config.init, config.base, run, home)


def _download_init(init: Path, base: Path | None, run: Manifest, home: Home) -> None:
    """Download what --init needs from the Hub, which must end before the swarm takes over the traffic count."""
    if hub.is_on_hub(init) and (run.lora or checkpoint_list.newest(home.path) is None):
        hub.local_folder(init)
    if run.lora and not run.base_cache.exists():
        check_adapter_base(init, base)
        hub.local_folder(base or base_model_of(init))


def _dropped_addresses(previous_options: Mapping[str, Any], config: Config) -> list[str]:
    previous = previous_options.get("bootstrap") or []
    return [
        str(each) for each in (previous if isinstance(previous, list) else [previous]) if each not in config.bootstrap
    ]


def requested_run(config: Config) -> Manifest:
    """Return the run specified by the --run, --model, --init and --inner options.

    If the stored run was created with the same options, it is returned even if its preset has since changed.

    Raises:
        ConfigError: If the options are invalid or conflict with the run stored in the home directory, or if this
            machine is too small for a new run with --init.
    """
    home = Home(config.home)
    if os.path.exists(home.manifest) and RunInputs.load(home).request == _hash_request(config):
        return _stored_run(home)
    if config.run == home.manifest and config.init is not None and not _stored_run(home).is_pretrained:
        raise ConfigError(f"--init starts a new run, but '{home.path}' contains a run; use a new folder with --home")
    if config.run is None and config.init is not None:  # Creating the run downloads and reads the weights.
        planned = plan_fine_tuning(config.init, config.model, config.lora, config.load_in_4bit, config.base)
        inner = replace(planned.inner, optimizer=config.inner or planned.inner.optimizer)
        # The checksum of the weights is not known yet. Any value marks the run as pretrained.
        planned = replace(planned, inner=inner, init_hash="unknown")
        if hub.is_on_hub(config.init):
            report_model(planned)
        _check_machine(config, planned)
        _check_chat_template(config, planned)
    return choose_run(config)


def _check_machine(config: Config, run: Manifest) -> None:
    """Raise `ConfigError` if this machine cannot train a pretrained model, so that the model is not downloaded in vain.

    The exact memory need is checked later, when the device is known.
    """
    if run.is_4bit:
        require_bitsandbytes()
    backend = expected_backend(config.device, config.dtype)
    if backend.device.type == "cuda":
        check_gpu_fits(run, backend, largest_gpu_bytes())
    training_need(run, backend).check()


def _check_chat_template(config: Config, run: Manifest) -> None:
    """Raise `ConfigError` if the data has conversations, but the model's chat template is unusable."""
    tokenizer = run.load_tokenizer()
    if config.data and tokenizer.chat and not tokenizer.chat.is_usable:
        loader = SourceLoader(tokenizer, run.data.sequence_length, run.shards, run.seed, cache=None)
        for source in config.data:
            loader.examples(source, 1)


def _hash_request(config: Config) -> str:
    """Hash the run options that the user specified, excluding defaults. Files are hashed by content."""

    def resolve(model: str, base: Path | None = None) -> object:
        return model if model in ("", *configs.preset_names()) else configs.resolve_config(model, base)

    request = [resolve(config.model), config.inner, config.init and config.init.name]
    request += [config.lora] if config.lora else []
    request += [] if config.exchange_rank is None else [{"rank": config.exchange_rank}]
    request += [{"lr": config.lr}] if config.lr else []
    request += ["4bit"] if config.load_in_4bit else []
    request += [config.length] if any(config.length) else []
    if config.run is not None:
        with suppress(ConfigError):  # Errors are reported by `Manifest.load`, which includes the file name.
            table = toml.parse(toml.read(config.run))
            request.append(table | {"model": resolve(str(table.get("model")), config.run.parent)})
    return hashlib.sha256(json.dumps([config.run is None, request], sort_keys=True, default=str).encode()).hexdigest()


def _resolve_run(config: Config, home: Home, folder: Path) -> tuple[Manifest, tuple[str, ...]]:
    """Return the run's manifest and the data sources to use. A downloaded tokenizer is written to `folder`."""
    if config.link is not None and config.link.appointment:
        raise ConfigError("this link appoints an auxiliary peer, which does not train; run: peer auxiliary LINK")
    if config.link is not None and config.run is None and not config.model:
        run = download_run(config.link, config, folder, home)
    else:
        run = requested_run(config)
    check_paths(config, run)
    paths, is_new = config.data or run.data.corpus, not home.manifest.exists()
    if not run.organizer and config.run != home.manifest:
        is_own = is_new and config.data and config.link is None
        defines_run = config.run or config.model or config.init
        if is_own:
            run = _start_on_own_data(config, run, home)
        elif defines_run and (is_new or run.run_id != _stored_run(home).run_id):
            run = _organize(config, complete_run(config, run), home)
    _check_length(config, run, home)
    check_options(config, run)
    if config.link is not None:
        _check_link(config.link, run, home)
    if not is_new and (owner := _stored_run(home)).run_id != run.run_id:
        if config.lr:  # An amendment may serve better than a new run.
            check_options(config, owner)
        raise ConfigError(
            f"home '{home.path}' belongs to run {owner.run_id} ({owner.name}), not to run {run.run_id} ({run.name}); "
            f"select a separate folder with --home, or resume the existing run: peer join{home.option}"
        )
    return run, paths


def _organize(config: Config, run: Manifest, home: Home) -> Manifest:
    """Make the user the organizer of a run that the user has defined, and return any other run unchanged.

    The user has not defined a run that is named by a join link, an unmodified preset, or an unmodified manifest that is
    meant to be shared. Such a manifest was written by peerloom or states that it has no organizer. With
    --invitation-only, the user organizes a preset or such a manifest too.
    """
    if home.manifest.exists():
        stored = _stored_run(home)
        return stored if stored.definition_id == run.as_stored_in(home).run_id else run
    table = toml.parse(toml.read(config.run)) if config.run else {}
    is_shared = (table.get("complete") or "organizer" in table) and not any(config.length)
    is_preset = run.model in configs.preset_names() and run.run_id == Manifest.preset(run.model).run_id
    if config.link or ((is_shared or is_preset) and not config.invitation_only):
        logger.info("this run has no organizer, so nobody can amend it, roll it back or block a peer")
        return run
    return _create_run(config, run, home)


def _create_run(config: Config, run: Manifest, home: Home) -> Manifest:
    if not home.organizer_key.exists():
        logger.info("starting a new run with you as its organizer; others must use the join link, not this command")
    # A restart does not repeat the option.
    return create_run(run, home.path, config.invitation_only or inherits_invitations(config.init))


def _start_on_own_data(config: Config, run: Manifest, home: Home) -> Manifest:
    """Create and sign a new run that trains on the sources given by --data.

    If --data only supplies a copy of the run's corpus, the option does not define a new run.
    """
    data = select_data(config, run)
    run = plan_length(config, run, data.train, home.cache)
    if data.train == data.corpus and (config.run is not None or config.init is None):
        return _organize(config, pin_corpus(run), home)
    run = _create_run(config, pin_corpus(run.with_corpus(data.train)), home)
    if run.lora and not run.peers:
        logger.warning("this run may end before others join; to wait for 2 more peers, use --peers 3 and a new --home")
    if config.bootstrap:
        logger.info("to use this data in an existing run instead, pass its join link with --data and a new --home")
    return run


def _check_length(config: Config, run: Manifest, home: Home) -> None:
    """Raise `ConfigError` if the options conflict with the length of an existing run."""
    stated = (run.tokens, run.epochs, run.rounds * (run.round_seconds or 0))
    for name, wanted, value in zip(("tokens", "epochs", "duration"), config.length, stated, strict=True):
        if wanted and not math.isclose(wanted, value or 0):
            amend = f". The organizer can amend it: peer run amend --tokens TOTAL{home.option}" if run.organizer else ""
            raise ConfigError(
                f"--{name} sets the length of a new run, but run '{run.name}' already exists; omit --{name}, or "
                f"leave the run early with --rounds N{amend}"
            )


def _check_unchanged(sources: tuple[str, ...], run: Manifest, saved: RunInputs, home: Home) -> dict[str, str]:
    """Return the fingerprints of the local sources, keyed by path.

    Raises:
        ConfigError: If a local copy of the run's corpus has changed since the last start.
    """
    phases = stored_phases(run, home)
    needed = {each.pin.fingerprint for each in list_sources(run, phases) if each.pin}
    found = {path: pin.fingerprint for path, pin in pin_paths(sources, needed).items()}
    for path, fingerprint in found.items():
        before = saved.fingerprints.get(path, fingerprint)
        if before in needed and fingerprint not in needed:
            data = " ".join(f"--data {shlex.quote(each)}" for each in sources)
            raise ConfigError(
                f"data '{path}' has changed and no longer matches the run's corpus, {describe_corpus(run, phases)}; "
                f"restore it, or train on the new content with: peer join --forget data {data}{home.option}"
            )
        if before != fingerprint:
            logger.warning("data '%s' has changed since the last start", path)
    return found


def _report_data(config: Config, run: Manifest, home: Home) -> None:
    """Call `require_data`. If that fails, the organizer may have chosen other data in the meantime."""
    try:
        _wait_for_data(config, run, home)
    except ConfigError:
        download_amendment(run, config, home)
        _wait_for_data(config, run, home)


def _wait_for_data(config: Config, run: Manifest, home: Home) -> None:
    """Repeat `require_data` until the Hub answers, because a service may start before the network is up."""
    while True:
        try:
            require_data(config, run, stored_phases(run, home))
            return
        except Unreachable as error:
            log_progress(
                "download",
                f"waiting for the Hub to confirm that the data is public, unless you name it with --data: {error}",
                logging.WARNING,
            )
        runtime.sleep(HUB_RETRY_S)


def _check_link(link: JoinLink, run: Manifest, home: Home) -> None:
    """Raise `ConfigError` if a join link does not match the run's id or organizer."""
    if run.run_id != link.run_id:
        raise ConfigError(
            f"the link refers to run {link.run_id}, but home '{home.path}' or the other options are for run "
            f"{run.run_id} ({run.name}); select a new folder with --home, and omit --run and --model"
        )
    if run.organizer != link.organizer:
        raise ConfigError(
            f"the link does not match the organizer of run {run.run_id} ({run.name}) and may have been tampered with; "
            "get a new link from a trusted source"
        )


def _stored_run(home: Home) -> Manifest:
    try:
        return Manifest.load(home.manifest)
    except ConfigError as error:
        if NOT_A_LANGUAGE_MODEL in str(error):
            raise
        raise ConfigError(f"{error}; remove that file to regenerate it from --model or --run") from error
