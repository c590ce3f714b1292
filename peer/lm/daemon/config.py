"""Daemon settings.

Values are taken from the following sources, from highest to lowest precedence: the command line, HOME/config.toml,
remembered options and the defaults.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field

from peer.errors import ConfigError
from peer.lm.data import source
from peer.lm.models import hub
from peer.lm.optim.config import OptimizerName
from peer.net.addresses import parse_listen
from peer.net.records.token_count import MAX_TOKENS
from peer.node.config import SwarmConfig
from peer.system import files, toml, units
from peer.system.home import HOME, Home

MODEL = "gpt-125m"
REMEMBERED = (
    *("data", "bootstrap", "port", "announce", "relay", "lan", "max_upload", "max_download", "share"),
    *("quota", "max_disk", "hours", "device", "dtype", "compile", "metrics", "log", "listen", "port_mapping"),
)
"""Options of `peer join` that are saved in the home folder and reused the next time the peer starts."""

_RUN_OPTIONS = ("run", "link", "model", "inner", "lora", "load_in_4bit", "serve_base", "tokens", "epochs", "duration")

LocalPath = Annotated[Path, BeforeValidator(toml.from_text(files.expand_user))]
TokenCount = Annotated[int, Field(ge=1, le=MAX_TOKENS), BeforeValidator(toml.from_text(units.parse_count))]
Epochs = Annotated[float, Field(gt=0, le=10**6)]

_DEVICE = toml.match(
    r"auto|(cpu|mps|cuda(:\d{1,3})?)(,(cpu|cuda:\d{1,3}))*", "auto, cpu, cuda, mps, or a list such as cuda:0,cuda:1"
)
_TRACKER = toml.match(r"tensorboard|wandb(:[A-Za-z0-9._-]{1,128})?", "tensorboard, wandb or wandb:PROJECT")


@dataclass(frozen=True)
class Config(SwarmConfig):
    """The settings of `peer join`. The keys in config.toml have the same names as the command line options.

    Attributes:
        home: Data directory.
        run: Path to the run's manifest.
        model: A preset name or the path to a Transformers config.json file. This string is empty if the model is
            determined by `run`, `init` or `link`.
        init: Source of the initial weights, given as a folder or as hf:OWNER/NAME.
        lora: LoRA adapter rank for a new run. By default, all weights are trained.
        load_in_4bit: Whether the base model of a new LoRA run is quantized to 4 bits (QLoRA).
        serve_base: Whether the peers of a new LoRA run serve its base model. By default, gated and private models on
            the Hub are not served.
        inner: Inner optimizer to use instead of the preset's optimizer.
        data: Data sources to train on instead of the run's corpus.
        tokens: Length of a new run in tokens.
        epochs: Length of a new run in passes over its corpus.
        duration: Length of a new run in seconds.
        device: Either "auto" or a comma-separated list of torch devices.
        dtype: Precision of forward and backward passes.
        compile: Whether to use torch.compile. By default, compilation is enabled on devices where it speeds up
            training.
        metrics: Host and port of the Prometheus endpoint.
        web: Whether to serve the dashboard.
        log: Experiment trackers to log to. Each entry is "tensorboard", "wandb" or "wandb:PROJECT".
        json: Whether to print events as JSON.
    """

    yield_gpu: bool = True
    home: LocalPath = field(default_factory=HOME.expanduser)
    run: LocalPath | None = None
    model: str = MODEL
    init: LocalPath | None = None
    lora: Annotated[int, Field(ge=1, le=1024)] | None = None
    load_in_4bit: bool = False
    serve_base: bool | None = None
    inner: OptimizerName | None = None
    data: Annotated[tuple[str, ...], BeforeValidator(toml.as_tuple)] = ()
    tokens: TokenCount | None = None
    epochs: Epochs | None = None
    duration: Annotated[float, BeforeValidator(toml.from_text(units.parse_duration))] | None = None
    device: Annotated[str, AfterValidator(_DEVICE)] = "auto"
    dtype: Literal["auto", "bf16", "fp16", "fp32"] = "auto"
    compile: bool | None = None
    metrics: Annotated[tuple[str, int], BeforeValidator(toml.from_text(parse_listen))] | None = None
    web: bool = False
    log: tuple[Annotated[str, AfterValidator(_TRACKER)], ...] = ()
    json: bool = False

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> Self:
        """Parse settings from command line or config.toml values.

        Raises:
            ConfigError: If a setting is unknown or has an invalid value.
        """
        config = super().of(values)
        source.parse(config.data)
        return config

    @classmethod
    def load(cls, flags: Mapping[str, Any], defaults: Mapping[str, Any] | None = None) -> Config:
        """Combine command line options, HOME/config.toml, previously saved options and defaults.

        If neither a run nor a model is specified, the run stored in the home directory is resumed.

        Args:
            flags: Command line options. A value of None or an empty tuple means that the option is unset.
            defaults: Values that override the class defaults.

        Raises:
            ConfigError: If a setting is invalid, or a settings file cannot be read.
        """
        given = _given(flags)
        values = {"home": HOME, **(defaults or {})}
        home = Home(cls.of({"home": given.get("home", values["home"])}).home)
        written = _read(home.config)
        if {"run", "link"} & given.keys():
            # These options may have been written for a different run.
            for key in _RUN_OPTIONS:
                written.pop(key, None)
        if not {"run", "model"} & {*written, *given} and os.path.exists(home.manifest):
            values["run"] = home.manifest
        values |= {**reused_options(home, flags), **written, **given, "home": home.path}
        if {"run", "init", "link"} & values.keys():
            values.setdefault("model", "")
        return cls.of(values)

    @property
    def length(self) -> tuple[int | None, float | None, float | None]:
        """The requested run length as (tokens, epochs, duration), for use with `Manifest.with_length`."""
        return self.tokens, self.epochs, self.duration


@dataclass(frozen=True)
class SavedSettings:
    """Settings that persist across restarts and are stored in HOME/settings.json.

    Attributes:
        options: Command line options, with all paths converted to absolute paths.
        fingerprints: Last known fingerprint of each local source that the user has specified, keyed by absolute path.
        request: Hash of the options that were used to create the stored run.
    """

    options: dict[str, Any] = field(default_factory=dict)
    fingerprints: dict[str, str] = field(default_factory=dict)
    request: str = ""

    @classmethod
    def load(cls, home: Home) -> SavedSettings:
        """Load the settings saved in a home directory, or return empty settings if there are none.

        Raises:
            ConfigError: If the settings file is corrupt.
        """
        if not os.path.exists(home.settings):
            return cls()
        try:
            return toml.validate(cls, dict(json.loads(toml.read(home.settings))))
        except (ConfigError, ValueError, TypeError) as error:
            raise ConfigError(f"'{home.settings}' is damaged ({error}); delete it and re-enter your options") from error

    def save(self, home: Home) -> None:
        """Write the settings atomically if they have changed.

        Raises:
            ConfigError: If the settings file cannot be read or written.
        """
        with home.checked_access():
            if self != self.load(home):
                files.write_atomically(home.settings, json.dumps(asdict(self), indent=2).encode())


def reused_options(home: Home, flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the remembered options that are not overridden by the command line or config.toml."""
    replaced = {*_given(flags), *_read(home.config), *(["bootstrap"] if flags.get("link") else [])}
    saved = SavedSettings.load(home).options
    return {name: saved[name] for name in REMEMBERED if name in saved and name not in replaced}


def options_to_remember(config: Config, flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options to save for the next time the peer starts, excluding those set in config.toml."""
    home = Home(config.home)
    lists = {"data": tuple(map(source.absolute, config.data)), "bootstrap": config.bootstrap}
    values, names = reused_options(home, flags) | _given({**flags, **lists}), {*REMEMBERED} - {*_read(home.config)}
    return {name: list(value) if isinstance(value, tuple) else value for name, value in values.items() if name in names}


def forget_options(home: Home, names: Collection[str], data: Collection[str]) -> None:
    """Remove remembered options.

    If `names` includes "data", the saved fingerprints of the data sources are also removed, so that modified files are
    accepted.
    """
    saved = SavedSettings.load(home)
    paths = {each.location for each in source.parse(data) if "data" in names}
    options = {name: value for name, value in saved.options.items() if name not in names}
    fingerprints = {path: value for path, value in saved.fingerprints.items() if path not in paths}
    SavedSettings(options, fingerprints, saved.request).save(home)


def _given(flags: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in flags.items() if value is not None and value != ()}


def _read(path: Path) -> dict[str, Any]:
    """Read a config.toml file if it exists. Relative paths are resolved against the file's folder."""
    # Unlike `Path.exists`, `os.path.exists` does not raise an exception if the folder is inaccessible.
    if not os.path.exists(path):
        return {}
    try:
        values = toml.parse(toml.read(path))
        if "home" in values:
            raise ConfigError("home cannot be set in config.toml; use --home")
        config = Config.of(values)
    except ConfigError as error:
        raise ConfigError(f"'{path}': {error}") from error
    local = [key for key in ("run", "init") if key in values and not hub.is_on_hub(values[key])]
    return values | {key: path.parent / getattr(config, key) for key in local}
