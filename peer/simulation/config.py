"""Simulation settings and grid files.

A grid file is a TOML file that describes a set of simulations:

    seeds = [0, 1, 2]                              # default: [0]
    reference = "DiLoCo"                           # label that others are compared with; default: the first. A run may
                                                   # name another one for itself
    [common]                                       # for every run; a run's own keys take precedence
    peers = 8
    sweeps = 900
    [[run]]
    label = "four exchanges"
    seeds = [0]                                    # for this run only
    vary = { "inner.lr" = [0.003, 0.006] }         # one run for each combination, named after the values

See `Settings` for the other keys of a run. Paths are relative to the grid file. The settings are resolved into an
`Experiment`, which specifies the manifest, the algorithm, the network model and the churn model.
"""

import itertools
import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from peer.averaging.delta import SlicedModel
from peer.averaging.pacing import UPLOAD_SHARE
from peer.errors import ConfigError
from peer.lm.daemon.config import Config, Epochs
from peer.lm.daemon.run_data import DataSources, plan_length, with_own_batch
from peer.lm.data import source
from peer.lm.definition import min_warmup_tokens
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import ROUND_S, Manifest
from peer.lm.models import causal_lm, hub
from peer.progress.token_count import MIN_ROUNDS
from peer.replica.state import shapes_of
from peer.simulation.network_model import Change, Links, churn
from peer.system import toml

MAX_PEERS = 1024
EVALUATIONS = 10

SWEEP_BITS = 2.5
"""Upload per parameter that counts as one sweep. It is what the default codec needs for a large model."""

Graph = Literal["one-peer", "two-peer", "ring", "complete"]
"""Communication topology for GASLoC and DAdam. See `peer.simulation.synchronous.neighborhoods`."""


@dataclass(frozen=True, kw_only=True)
class SynchronousConfig:
    """Settings of the outer step of a synchronous algorithm (see `peer.simulation.synchronous`).

    Attributes:
        lr: Outer learning rate η.
        momentum: Outer momentum γ.
        overlap: Whether DiLoCo trains while it communicates. Without `fragments`, the mean update still arrives at
            once, so the result is an upper bound for methods that overlap the two.
        fragments: Number of parts of the model that Streaming DiLoCo averages in turn, or 0. The mean update of each
            arrives 1 / `fragments` of a round late. It requires `overlap`.
    """

    __pydantic_config__ = toml.CHECKED

    lr: Annotated[float, Field(ge=1e-6, le=100)] = 1.0
    momentum: Annotated[float, Field(ge=0, le=0.9999)] = 0.0
    overlap: bool = False
    fragments: Annotated[int, Field(ge=0, le=64)] = 0


SYNCHRONOUS = {
    "gasloc": SynchronousConfig(lr=0.8, momentum=0.7),
    "diloco": SynchronousConfig(lr=0.7, momentum=0.9),
    "diloco-4bit": SynchronousConfig(lr=0.7, momentum=0.9),
    "diloco-2bit": SynchronousConfig(lr=0.7, momentum=0.9),
    "dadam": SynchronousConfig(),
    "ddp": SynchronousConfig(),
}
"""Published settings of each synchronous algorithm. For data-parallel training, the outer step is the identity."""

ALGORITHMS = ("peerloom", *SYNCHRONOUS)


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """Settings of a simulation.

    Attributes:
        outer: The outer step of a synchronous algorithm. If None, the published settings are used. The "peerloom"
            algorithm uses the manifest's settings instead.
        links: Bandwidth and speed of each peer, given as a parsed table or as the path to a TOML file (see
            `Links.load`). If None, each inner step takes 1 s and transfers are instantaneous.
        sweeps: Number of times that a "peerloom" peer can afford to exchange the whole model during the run with
            the default codec. This sets the upload bandwidth of all peers for which `links` specifies none, and gives
            every algorithm the same connections. Only the weights then use bandwidth, because all other messages are
            negligible for a model of a realistic size.
        churn: Probability that a peer leaves in each round, or the path of a churn trace file.
        non_iid: Whether each peer trains on its own contiguous part of the corpus. If the corpus has several sources,
            they are always dealt out to the peers instead (see `sources_of`).
        init: The pretrained model, as a folder or hf:OWNER/NAME. If None, the weights are initialized from the seed.
        evaluations: Number of times that the validation loss is measured during training.
    """

    label: str
    algorithm: str
    peers: int
    run: Manifest
    outer: SynchronousConfig | None = None
    graph: Graph = "one-peer"
    links: Path | dict[str, Any] | None = None
    sweeps: float | None = None
    churn: str | None = None
    non_iid: bool = False
    evaluations: int = 10
    init: Path | None = None

    def __post_init__(self) -> None:
        if not 1 <= self.peers <= MAX_PEERS:
            raise ConfigError(f"the number of peers must be between 1 and {MAX_PEERS}, but got {self.peers}")
        if self.graph != "one-peer" and self.algorithm not in ("gasloc", "dadam"):
            raise ConfigError(f"graph only applies to gasloc and dadam; remove this setting for {self.algorithm}")
        if self.outer and self.outer.fragments and not (self.outer.overlap and self.algorithm.startswith("diloco")):
            raise ConfigError("fragments only applies to the variants of diloco, together with overlap = true")
        if not 1 <= self.evaluations <= self.run.rounds:
            raise ConfigError(f"evaluations must be between 1 and {self.run.rounds}, but got {self.evaluations}")
        if self.non_iid and len(self.run.data.corpus) > 1:
            raise ConfigError("non_iid splits a single source; remove it, because each peer already has its own")

    def sources_of(self, peer: int) -> range:
        """Return the indices of a peer's data sources. They are dealt out in turn, so a single peer has all of them."""
        sources = len(self.run.data.corpus)
        return range(peer % sources, sources, self.peers)

    def load_links(self) -> Links:
        """Return the bandwidth and speed of each peer.

        Raises:
            ConfigError: If the links file cannot be read or its contents are invalid.
        """
        links = _load_links(self.links, self.peers)
        if self.algorithm != "peerloom" and any(each.gpus > 1 for each in links.peers):
            raise ConfigError(f"gpus only applies to peerloom; for {self.algorithm}, raise speed or data.batch instead")
        if links.auxiliaries and self.algorithm in ("gasloc", "dadam") and self.graph != "complete":
            raise ConfigError(f"{self.algorithm} uses no server on graph '{self.graph}'; remove the auxiliary group")
        if self.sweeps is None:
            return links
        bits_per_s = self.sweeps * self.sweep_bits / (self.run.rounds * self.round_s(links))
        return links.with_upload(bits_per_s / UPLOAD_SHARE / 1e6)

    def load_churn(self, links: Links) -> tuple[Change, ...]:
        """Return the times at which peers join and leave.

        Raises:
            ConfigError: If the trace cannot be read or is invalid.
        """
        run = self.run
        return churn(self.churn, self.peers, self.round_s(links), run.rounds, run.seed) if self.churn else ()

    @property
    def sweep_bits(self) -> float:
        """The upload that counts as one sweep, which includes the scales that the default codec sends."""
        model = SlicedModel(shapes_of(causal_lm.trained_parameters(self.run.build_on_meta())), "modulo")
        return 8 * model.slice_bytes * model.count

    def round_s(self, links: Links) -> float:
        """Return the duration of a round in seconds.

        If the round length is specified in steps, it is converted to seconds using the median peer speed.
        """
        return self.run.round_seconds or links.round_s(self.run.inner_steps or 1)


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Settings in the [common] and [[run]] sections of a grid file.

    Settings that are None default to the values in the manifest or preset.

    As an alternative to `model`, `run` can be set to the path of a manifest file. `config` overrides the model's
    configuration. Each of the other tables overrides the manifest section of the same name. For a synchronous
    algorithm, `outer` contains the fields of `SynchronousConfig` instead. `step_s` overrides that of the links, so that
    runs with different batch sizes can share them. See `Experiment` for the remaining keys.

    `init`, `lora` and `epochs` define a fine-tuning run as the options of `peer join` do. Its organizer has the data of
    the first peer. If the peers' data differs, the organizer also passes --peers.
    """

    __pydantic_config__ = toml.CHECKED

    algorithm: str = "peerloom"
    peers: int = 8
    rounds: int | None = None
    inner_steps: int | None = None
    round_seconds: float | None = None
    graph: Graph = "one-peer"
    links: Path | dict[str, Any] | None = None
    step_s: Annotated[float, Field(ge=1e-6, le=1e6)] | None = None
    sweeps: Annotated[float, Field(ge=1e-3, le=1e9)] | None = None
    churn: Annotated[str, BeforeValidator(str)] | None = None
    non_iid: bool = False
    evaluations: int | None = None
    model: str | None = None
    run: Path | None = None
    init: Path | None = None
    lora: Annotated[int, Field(ge=1, le=1024)] | None = None
    epochs: Epochs | None = None
    tokenizer: str | None = None
    config: dict[str, Any] = field(default_factory=dict)
    data: dict[str, Any] = field(default_factory=dict)
    inner: dict[str, Any] = field(default_factory=dict)
    schedule: dict[str, Any] = field(default_factory=dict)
    outer: dict[str, Any] = field(default_factory=dict)
    exchange: dict[str, Any] = field(default_factory=dict)


def experiment(label: str, seed: int | None, table: Mapping[str, Any], base: Path = Path()) -> Experiment:
    """Create an experiment from a table whose keys are fields of `Settings`.

    If `seed` is None, the manifest's seed is used. Relative paths are resolved against `base`.

    Raises:
        ConfigError: If the settings are invalid.
    """
    settings = toml.validate(Settings, dict(table))
    if settings.algorithm not in ALGORITHMS:
        raise ConfigError(f"unknown algorithm '{settings.algorithm}'; choose from {', '.join(ALGORITHMS)}")
    if isinstance(settings.links, Path):
        settings = replace(settings, links=base.absolute() / settings.links)
    if settings.step_s:
        links = toml.parse(toml.read(settings.links)) if isinstance(settings.links, Path) else settings.links
        settings = replace(settings, links=(links or {"peers": [{}]}) | {"step_s": settings.step_s})
    if settings.init and not hub.is_on_hub(settings.init):
        settings = replace(settings, init=base.absolute() / settings.init.expanduser())
    if isinstance(corpus := toml.as_tuple(settings.data.get("corpus")), tuple | list):
        sources = [source.absolute(each, base) if isinstance(each, str) else each for each in corpus]
        settings = replace(settings, data=settings.data | {"corpus": sources})
    run = _manifest(settings, base, seed)
    return Experiment(
        label=label,
        algorithm=settings.algorithm,
        peers=settings.peers,
        run=run,
        outer=_synchronous_config(settings),
        graph=settings.graph,
        links=settings.links,
        sweeps=settings.sweeps,
        churn=None if settings.churn is None else _churn(settings.churn, base),
        non_iid=settings.non_iid,
        evaluations=min(EVALUATIONS, run.rounds) if settings.evaluations is None else settings.evaluations,
        init=settings.init,
    )


def _synchronous_config(settings: Settings) -> SynchronousConfig | None:
    """Return the algorithm's published outer settings with the given changes, or None if they do not apply."""
    if settings.algorithm in ("peerloom", "ddp"):
        return None
    table = {"outer": asdict(SYNCHRONOUS[settings.algorithm]) | settings.outer}
    return toml.validate(_Outer, table).outer


@dataclass(frozen=True)
class _Outer:
    """Wrapper that makes error messages refer to the keys by their full names, such as "outer.lr"."""

    __pydantic_config__ = toml.CHECKED

    outer: SynchronousConfig


def _manifest(settings: Settings, base: Path, seed: int | None) -> Manifest:
    """Build a manifest from the given settings.

    The warm-up and decay phases of the learning rate schedule are scaled in proportion to `rounds`.
    """
    table = _original_table(settings, base)
    original = Manifest.of(table, base)
    if not (settings.run or settings.init):
        table["data"] = asdict(original.with_bundled_text().data)
    if original.is_pretrained and not settings.init:
        raise ConfigError("the run starts from pretrained weights; specify them with init")
    if settings.init and not original.is_pretrained:
        raise ConfigError("init conflicts with the manifest, which starts from random weights; remove one of them")
    if unknown := settings.config.keys() - original.config.keys():
        near = toml.nearest(min(unknown), original.config)
        raise ConfigError(f"the model's configuration has no key '{min(unknown)}'; did you mean '{near}'?")
    schedule = original.schedule.stretched((settings.rounds or original.rounds) / original.rounds)
    table = toml.merge(table, {"schedule": asdict(schedule)})
    if "weight_decay" in settings.inner:  # It has been chosen for the length of this experiment.
        table = toml.merge(table, {"outer": {"weight_decay_tokens": 0}})
    changes = {
        **{key: getattr(settings, key) for key in ("rounds", "inner_steps", "round_seconds", "tokenizer")},
        "seed": seed,
        "data": settings.data,
        "inner": settings.inner,
        "schedule": settings.schedule,
        "outer": settings.outer if settings.algorithm == "peerloom" else None,
        "exchange": settings.exchange,
    }
    table = toml.merge(table, {key: value for key, value in changes.items() if value is not None})
    if (settings.inner_steps is None) != (settings.round_seconds is None):
        table.pop("inner_steps" if settings.inner_steps is None else "round_seconds", None)
    run = Manifest.of(table, base, settings.config)
    return replace(
        run, shards=max(run.shards, settings.peers), tokens=run.tokens if settings.init and not settings.run else None
    )


def _original_table(settings: Settings, base: Path) -> dict[str, Any]:
    """Return the manifest to which the other settings are applied."""
    if settings.run and (settings.model or settings.lora or settings.epochs):
        raise ConfigError("run is mutually exclusive with model, lora and epochs; set them in the manifest")
    if settings.run:
        return toml.parse(Manifest.load(base / settings.run).to_toml())
    if settings.init:
        return toml.parse(_fine_tuning_run(settings, settings.init).to_toml())
    if settings.lora or settings.epochs:
        raise ConfigError("lora and epochs apply to a pretrained model; add init, as a folder or hf:OWNER/NAME")
    return {"model": settings.model or "gpt-nano"}


def _fine_tuning_run(settings: Settings, init: Path) -> Manifest:
    """Return the run that `peer join` would create. It keeps its token budget unless the settings need a duration."""
    if not (sources := settings.data.get("corpus")):
        raise ConfigError("init needs data to fine-tune on; add --data FILE, or data.corpus in a grid")
    if settings.epochs and settings.rounds:
        raise ConfigError("specify either rounds or epochs")
    own = tuple(sources[:: max(1, settings.peers)])
    peers = max(1, min(settings.peers, len(sources)))
    config = Config(data=own, lora=settings.lora, epochs=settings.epochs, peers=peers)
    run = define_fine_tuning(init, settings.model or "", settings.lora, serve_base=False).with_corpus(own)
    sizes = {key: settings.data[key] for key in settings.data.keys() & {"batch", "sequence_length"}}
    with TemporaryDirectory(prefix="peer-simulate-") as cache:
        if sizes:  # As with a manifest file, the given sizes are not fitted to the data.
            run = replace(run, data=replace(run.data, **sizes)).check()
        run = plan_length(config, run, own, Path(cache), fit=not sizes)
        if not sizes:
            run = _with_longest_sequences(run, sources, Path(cache))
    run = replace(run, peers=None, epochs=None)
    has_length = settings.rounds or settings.inner_steps or settings.round_seconds
    has_budget = (
        run.tokens and settings.algorithm == "peerloom" and not (has_length or settings.sweeps or settings.churn)
    )
    return run if has_budget else _in_rounds(run, settings)


def _with_longest_sequences(run: Manifest, sources: Sequence[str], cache: Path) -> Manifest:
    """Return a run with as many steps, whose sequences hold everyone's conversations. All peers share one length."""
    fitted = [with_own_batch(run, DataSources((each,), ()), cache).data for each in sources[1:]]
    data = max([run.data, *fitted], key=lambda each: each.sequence_length)
    tokens = run.tokens and run.tokens * data.batch * data.sequence_length // run.tokens_per_step
    return replace(run, data=data, tokens=tokens)


def _in_rounds(run: Manifest, settings: Settings) -> Manifest:
    """Replace a run's token budget by the rounds in which the peers would spend it, unless the settings have rounds."""
    links = _load_links(settings.links, settings.peers)
    tokens_per_s = run.tokens_per_step * sum(each.batches_per_s for each in links.peers)
    seconds = (run.tokens or math.inf) / tokens_per_s
    default_round_s = min(run.round_seconds or ROUND_S, seconds / MIN_ROUNDS)
    round_s = settings.round_seconds or links.round_s(settings.inner_steps or 0) or max(0.1, default_round_s)
    rounds = settings.rounds or (max(1, round(seconds / round_s)) if run.tokens else run.rounds)
    tokens = math.ceil(rounds * round_s * tokens_per_s)
    schedule = run.schedule.stretched(rounds / run.rounds)
    warmup = max(schedule.warmup_rounds, rounds * min_warmup_tokens(run.tokens_per_step, tokens) / tokens)
    run = replace(run, rounds=rounds, round_seconds=round_s, inner_steps=None, tokens=None)
    return replace(run, schedule=replace(schedule, warmup_rounds=warmup))


def _load_links(links: Path | dict[str, Any] | None, peers: int) -> Links:
    return Links.load(links, peers) if links else Links.ideal(peers)


def _churn(value: str, base: Path) -> str:
    """Make the path of a churn trace file absolute. A numeric churn rate is returned unchanged."""
    try:
        float(value)
    except ValueError:
        return str(base.absolute() / Path(value).expanduser())
    return value


_Seeds = Annotated[tuple[Annotated[int, Field(ge=0, lt=2**32)], ...], Field(min_length=1)]


@dataclass(frozen=True)
class _GridFile:
    """Top-level keys of a grid file."""

    __pydantic_config__ = toml.CHECKED

    run: Annotated[tuple[dict[str, Any], ...], Field(min_length=1)]
    common: dict[str, Any] = field(default_factory=dict)
    seeds: _Seeds = (0,)
    reference: str | None = None


@dataclass(frozen=True)
class _Run:
    """Keys of a [[run]] section that are not part of `Settings`."""

    __pydantic_config__ = toml.CHECKED

    label: Annotated[str, Field(pattern=r"\w", max_length=100)]
    vary: dict[str, Annotated[tuple[Any, ...], Field(min_length=1)]] = field(default_factory=dict)
    reference: str | None = None
    seeds: _Seeds | None = None


@dataclass(frozen=True)
class Grid:
    """All experiments of a grid file, ordered by label and seed.

    Attributes:
        reference: Label of the default reference run.
        references: Maps the label of each run to the label of its reference run.
    """

    reference: str
    references: Mapping[str, str]
    experiments: tuple[Experiment, ...]

    @classmethod
    def load(cls, path: Path, corpus: str | None = None) -> Grid:
        """Read a grid file. If `corpus` is given, it replaces the corpus in the [common] section.

        Raises:
            ConfigError: If the file cannot be read or its contents are invalid.
        """
        text = toml.read(path)
        try:
            table = toml.parse(text)
            if corpus and isinstance(common := table.get("common", {}), dict):
                table["common"] = toml.merge(common, {"data": {"corpus": source.absolute(corpus, Path.cwd())}})
            return cls.of(table, path.parent)
        except ConfigError as error:
            raise ConfigError(f"grid '{path}': {error}") from error

    @classmethod
    def of(cls, table: Mapping[str, Any], base: Path) -> Grid:
        """Create a grid from a parsed file. Relative paths are resolved against `base`."""
        file = toml.validate(_GridFile, dict(table))
        runs = [each for run in file.run for each in _combinations(toml.merge(file.common, run))]
        labels = [run.label for run, _ in runs]
        if len({folder_name(label).casefold() for label in labels}) < len(labels):
            raise ConfigError(f"labels must be unique, ignoring punctuation; got {', '.join(map(repr, labels))}")
        references = {run.label: run.reference or file.reference or labels[0] for run, _ in runs}
        if unknown := {*references.values()} - {*labels}:
            raise ConfigError(
                f"reference '{min(unknown)}' is not the label of a run; choose from {', '.join(map(repr, labels))}"
            )
        every = tuple(
            _experiment(run.label, seed, settings, base) for run, settings in runs for seed in run.seeds or file.seeds
        )
        return cls(file.reference or labels[0], references, every)

    @property
    def labels(self) -> tuple[str, ...]:
        """Labels of the runs, in the order in which they appear in the file."""
        return tuple(self.references)

    @property
    def seeds(self) -> tuple[int, ...]:
        """Seeds of all runs, in ascending order."""
        return tuple(sorted({each.run.seed for each in self.experiments}))

    def chosen(self, only: Collection[str] = (), seeds: Collection[int] = ()) -> tuple[Experiment, ...]:
        """Filter the experiments by label and seed. A label that ends with * stands for all that begin like it.

        Raises:
            ConfigError: If a label or seed does not occur in the grid.
        """
        labels = [label for pattern in only for label in self._matching_labels(pattern) or [pattern]]
        for given, known in ((labels, self.labels), (seeds, self.seeds)):
            if unknown := {*map(str, given)} - {*map(str, known)}:
                raise ConfigError(f"unknown label or seed '{min(unknown)}'; choose from {', '.join(map(repr, known))}")
        return tuple(
            each
            for each in self.experiments
            if (not labels or each.label in labels) and (not seeds or each.run.seed in seeds)
        )

    def _matching_labels(self, pattern: str) -> list[str]:
        return [label for label in self.labels if pattern.endswith("*") and label.startswith(pattern[:-1])]


def folder_name(label: str) -> str:
    """Convert a label to a folder name."""
    return re.sub(r"[^\w.+=-]+", "-", label).strip("-.")


def _experiment(label: str, seed: int, settings: Mapping[str, Any], base: Path) -> Experiment:
    try:
        return experiment(label, seed, settings, base)
    except ConfigError as error:
        raise ConfigError(f"run '{label}': {error}") from error


def _combinations(table: dict[str, Any]) -> Iterator[tuple[_Run, dict[str, Any]]]:
    """Yield a run and its settings for each combination of the values listed in `vary`."""
    run = toml.validate(_Run, {key: table.pop(key) for key in ("label", "vary", "reference", "seeds") if key in table})
    for values in itertools.product(*run.vary.values()):
        settings, label = table, run.label
        for path, value in zip(run.vary, values, strict=True):
            section, dot, key = path.partition(".")
            settings = toml.merge(settings, {section: {key: value} if dot else value})
            label += f", {key or section} {str(value).lower() if isinstance(value, bool) else value}"
        yield _Run(label, reference=run.reference, seeds=run.seeds), settings
