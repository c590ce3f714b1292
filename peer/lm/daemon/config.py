"""Daemon settings.

Settings come from two places: the command line, and HOME/config.toml, which it overrides. `peer join` writes the
options that describe this machine to that file, so that they need to be given only once.
"""

import json
import os
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import tomlkit
from pydantic import AfterValidator, BeforeValidator, Field

from peer.errors import ConfigError
from peer.lm.data import source
from peer.lm.models import hub
from peer.lm.optim.config import OptimizerName
from peer.net.addresses import parse_listen
from peer.node.config import SwarmConfig
from peer.progress.token_count import MAX_TOKENS
from peer.run.amendment import MAX_LR, MIN_LR
from peer.system import files, toml, units
from peer.system.home import HOME, Home

MODEL = "gpt-125m"
REMEMBERED = (
    *("data", "bootstrap", "port", "announce", "relay", "lan", "max_upload", "max_download", "share"),
    *("quota", "max_disk", "hours", "device", "dtype", "compile", "metrics", "log", "listen", "port_mapping"),
    "yield_gpu",
)
"""Options of `peer join` that are saved in config.toml and reused the next time the peer starts."""

_RUN_OPTIONS = (
    "run",
    "link",
    "model",
    "inner",
    "lr",
    "exchange_rank",
    "lora",
    "load_in_4bit",
    "serve_base",
    "tokens",
    "epochs",
    "duration",
)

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
        base: The base model of the adapter in `init`, if it is not where the adapter says.
        lora: LoRA adapter rank for a new run. By default, all weights are trained.
        load_in_4bit: Whether the base model of a new LoRA run is quantized to 4 bits (QLoRA).
        serve_base: Whether the peers of a new LoRA run serve its base model. By default, gated and private models on
            the Hub are not served.
        inner: Inner optimizer to use instead of the preset's optimizer.
        lr: Peak learning rate of a new run.
        exchange_rank: The `ExchangeConfig.rank` of a new run.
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
        forget: The saved options that this start ignores, and then removes from config.toml.
    """

    yield_gpu: bool = True
    home: LocalPath = field(default_factory=HOME.expanduser)
    run: LocalPath | None = None
    model: str = MODEL
    init: LocalPath | None = None
    base: LocalPath | None = None
    lora: Annotated[int, Field(ge=1, le=1024)] | None = None
    load_in_4bit: bool = False
    serve_base: bool | None = None
    inner: OptimizerName | None = None
    lr: Annotated[float, Field(ge=MIN_LR, le=MAX_LR)] | None = None
    exchange_rank: Annotated[int, Field(ge=0, le=2**16)] | None = None
    data: Annotated[tuple[str, ...], BeforeValidator(toml.as_tuple)] = ()
    tokens: TokenCount | None = None
    epochs: Epochs | None = None
    duration: Annotated[float, BeforeValidator(toml.from_text(units.parse_duration))] | None = None
    device: Annotated[str, AfterValidator(_DEVICE)] = "auto"
    dtype: Literal["auto", "bf16", "fp16", "fp32"] = "auto"
    compile: bool | None = None
    metrics: Annotated[tuple[str, int], BeforeValidator(toml.from_text(parse_listen))] | None = None
    web: bool = False
    log: Annotated[tuple[Annotated[str, AfterValidator(_TRACKER)], ...], BeforeValidator(toml.as_tuple)] = ()
    json: bool = False
    forget: tuple[str, ...] = ()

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
        """Combine command line options, HOME/config.toml and defaults.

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
        home.check_format()
        written = _applicable(_read(home.config, given.get("forget", ())), given)
        if not {"run", "model"} & {*written, *given} and os.path.exists(home.manifest):
            values["run"] = home.manifest
        values |= {**written, **given, "home": home.path}
        if {"run", "init", "link"} & values.keys():
            values.setdefault("model", "")
        return cls.of(values)

    @property
    def length(self) -> tuple[int | None, float | None, float | None]:
        """The requested run length as (tokens, epochs, duration), for use with `Manifest.with_length`."""
        return self.tokens, self.epochs, self.duration


@dataclass(frozen=True)
class RunInputs:
    """What a home's run was made from, so that a changed input is noticed. It is stored in HOME/inputs.json.

    Attributes:
        fingerprints: Last known fingerprint of each local source that the user has specified, keyed by absolute path.
        request: Hash of the options that were used to create the stored run.
        init: Absolute path of the last folder that was given to --init, in which an export looks for the base model.
    """

    fingerprints: dict[str, str] = field(default_factory=dict)
    request: str = ""
    init: str = ""

    @classmethod
    def load(cls, home: Home) -> RunInputs:
        """Load the record of a home, or return an empty one if there is none.

        Raises:
            ConfigError: If the file is damaged.
        """
        if not os.path.exists(home.inputs):
            return cls()
        try:
            return toml.validate(cls, dict(json.loads(toml.read(home.inputs))))
        except (ConfigError, ValueError, TypeError) as error:
            raise ConfigError(f"'{home.inputs}' is damaged ({error}); delete it, and pass --data again") from error

    def save(self, home: Home) -> None:
        """Write the record atomically if it has changed.

        Raises:
            ConfigError: If the file cannot be read or written.
        """
        with home.checked_access():
            if self != self.load(home):
                files.write_atomically(home.inputs, json.dumps(asdict(self), indent=2).encode())


def reused_options(home: Home, flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the remembered options that the command line does not override."""
    written = _applicable(_read(home.config, flags.get("forget", ())), _given(flags))
    return {name: written[name] for name in REMEMBERED if name in written}


def options_to_remember(config: Config, flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of the command line that are saved for the next start, with absolute paths.

    The options to forget are None.
    """
    given = _given(flags)
    if "data" in given:
        given["data"] = [source.absolute(each) for each in config.data]
    if {"bootstrap", "link"} & given.keys():
        given["bootstrap"] = list(config.bootstrap)
    return dict.fromkeys(config.forget) | {name: given[name] for name in REMEMBERED if name in given}


def write_options(home: Home, options: Mapping[str, Any]) -> dict[str, Any]:
    """Set options in HOME/config.toml, or remove those that are None. Comments and all other lines are kept.

    Returns:
        The previous values of these options, with which the change can be undone.

    Raises:
        ConfigError: If the file cannot be read or written.
    """
    text = toml.read(home.config) if os.path.exists(home.config) else ""
    try:
        previous = toml.parse(text)
    except ConfigError as error:
        raise ConfigError(f"'{home.config}': {error}") from error
    document = tomlkit.parse(text)
    for name, value in options.items():
        if value is None:
            document.pop(name, None)
        else:
            document[name] = value
    if document.unwrap() != previous:
        with home.checked_access():
            files.write_atomically(home.config.resolve(), document.as_string().encode())
    return {name: previous.get(name) for name in options}


def _applicable(written: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of config.toml without those that the command line replaces, or that describe another run."""
    replaced = set(given)
    if {"run", "link"} & given.keys():
        replaced.update(_RUN_OPTIONS)
    if "link" in given:
        replaced.add("bootstrap")
    return {name: value for name, value in written.items() if name not in replaced}


def _given(flags: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in flags.items() if value is not None and value != ()}


def _read(path: Path, ignored: Collection[str]) -> dict[str, Any]:
    """Read a config.toml file if it exists, except for some keys. Relative paths start at the file's folder."""
    # Unlike `Path.exists`, `os.path.exists` does not raise an exception if the folder is inaccessible.
    if not os.path.exists(path):
        return {}
    try:
        values = {key: value for key, value in toml.parse(toml.read(path)).items() if key not in ignored}
        for key in {"home", "forget"} & values.keys():
            raise ConfigError(f"{key} cannot be set in config.toml; use --{key}")
        config = Config.of(values)
    except ConfigError as error:
        raise ConfigError(f"'{path}': {error}") from error
    if "data" in values:
        values["data"] = [source.absolute(each, path.parent) for each in config.data]
    local = [key for key in ("run", "init", "base") if key in values and not hub.is_on_hub(values[key])]
    return values | {key: path.parent / getattr(config, key) for key in local}
