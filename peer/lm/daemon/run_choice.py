"""Turns the options that define a run into a manifest, and checks them against an existing one."""

from dataclasses import replace
from pathlib import Path

from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.lm.fine_tuning import define_fine_tuning, plan_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import configs, hub, tokenizer
from peer.lm.models.adapter_files import base_model_of, is_adapter
from peer.lm.models.redistribution import report_redistribution
from peer.lm.models.trial_run import check_model_runs
from peer.system import toml
from peer.system.home import Home


def choose_run(config: Config) -> Manifest:
    """Return the run that --run, --model, --init and the options that modify them describe.

    With --init, this function also logs who will receive the pretrained weights.

    Raises:
        PeerError: If a model is unavailable or cannot run, or if the manifest file contradicts another option.
    """
    if config.base and config.init is None:
        raise ConfigError("--base locates the base model of an adapter; add --init ADAPTER, or use --init instead")
    run = _new_run(config) if config.run is None else _load_matching(config.run, config)
    check_options(config, run)
    if run.model not in configs.preset_names() and config.run != Home(config.home).manifest:
        check_model_runs(run.config, run.data.sequence_length)
    if config.init is not None:
        lora = run.lora
        origin = Path(lora.base) if config.base and lora and lora.base else base_model_of(config.init, config.base)
        report_redistribution(origin, lora.serve if lora else None)
    return run


def _new_run(config: Config) -> Manifest:
    if config.init is not None:
        run = define_fine_tuning(
            config.init, config.model, config.lora, config.serve_base, config.load_in_4bit, config.base
        )
    elif config.lora:
        raise ConfigError("--lora needs a base model; add --init FOLDER or --init hf:OWNER/NAME")
    else:
        run = Manifest.preset(config.model)
    if config.inner is not None:
        run = run.with_optimizer(config.inner)
    if config.lr is not None:
        run = replace(run, inner=replace(run.inner, lr=config.lr))
    if config.exchange_rank is not None:
        run = replace(run, exchange=replace(run.exchange, rank=config.exchange_rank))
    return run


def _load_matching(path: Path, config: Config) -> Manifest:
    """Load a manifest file, and raise `ConfigError` if it contradicts --model, --inner or --init."""
    folder = None
    # If there is no tokenizer next to the manifest, use the tokenizer of the pretrained model.
    if config.init is not None and not (path.parent / tokenizer.FILE).exists():
        needs_tokenizer = toml.parse(toml.read(path)).get("tokenizer") == tokenizer.FILE
        folder = _find_tokenizer(config.init, config.base) if needs_tokenizer else None
    run = Manifest.load(path, folder)
    conflicts = {
        "--model": config.model and configs.resolve_config(config.model) != run.config,
        "--inner": config.inner not in (None, run.inner.optimizer),
        "--init": config.init is not None and not run.is_pretrained,
    }
    if option := next(filter(conflicts.get, conflicts), None):
        raise ConfigError(f"{option} conflicts with manifest '{path}'; omit {option}, or omit --run for a new run")
    return run


def _find_tokenizer(init: Path, base: Path | None) -> Path:
    """Return the folder with the tokenizer of a run that starts from a model or an adapter."""
    folder = hub.local_folder(init, with_weights=False)
    return Path(plan_fine_tuning(init, base=base).tokenizer).parent if is_adapter(folder) else folder


def check_options(config: Config, run: Manifest) -> None:
    """Raise `ConfigError` if an option that defines a new run was given, and contradicts `run`."""
    if config.load_in_4bit and not run.is_4bit:
        raise ConfigError(
            f"run {run.name} does not use --load-in-4bit, and all peers must train on the same base model; omit "
            "--load-in-4bit, or create a new run with --init, --lora and a new --home"
        )
    if config.lora and config.lora != (run.lora and run.lora.rank):
        raise ConfigError(f"run {run.name} does not use --lora {config.lora}; omit --lora, or use a new --home")
    if config.exchange_rank not in (None, run.exchange_rank):
        raise ConfigError(
            f"all peers of run {run.name} exchange at rank {run.exchange_rank}; omit --exchange-rank, or create a new "
            "run with --model and a new --home"
        )
    if config.lr not in (None, run.inner.lr):
        amend = f". Its organizer can change it: peer run amend --lr {config.lr:g}{Home(config.home).option}"
        raise ConfigError(
            f"--lr applies to a new run, but run {run.name} is defined with the learning rate {run.inner.lr:g}; omit "
            f"--lr{amend if run.organizer else ', or edit a copy of its manifest'}"
        )
    _check_serving(config.serve_base, run)


def _check_serving(serve_base: bool | None, run: Manifest) -> None:
    if serve_base is None:
        return
    option = "--serve-base" if serve_base else "--no-serve-base"
    if run.lora is None:
        raise ConfigError(f"{option} needs --lora, because peers otherwise exchange all weights; omit {option}")
    if run.lora.serve != ("always" if serve_base else "never"):
        raise ConfigError(
            f'{option} conflicts with run {run.name}, whose manifest has serve = "{run.lora.serve}"; omit {option}, '
            "or create a new run with a new --home"
        )
