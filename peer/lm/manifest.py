"""Run manifests for language models.

`Manifest` extends `Run` with a model, a tokenizer, training data and an inner optimizer.

A manifest is a TOML file, such as the one passed to `peer join --run FILE`. Only the `model` key is required. All other
values come from `peer.lm.preset_defaults`. Manifests written by peerloom are *complete*: they do not inherit any values
from a preset, so their run ids remain the same if a preset changes.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import torch
from pydantic import BeforeValidator, Field
from torch import nn

from peer.errors import ConfigError, ProtocolError
from peer.lm.data import source
from peer.lm.definition import MAX_WARMUP_SHARE, min_warmup_tokens
from peer.lm.machines import max_node_speed
from peer.lm.models import causal_lm, configs, tokenizer
from peer.lm.models.base_files import BaseFiles, cache_folder
from peer.lm.models.chat import ChatConfig
from peer.lm.models.lora import LoraConfig
from peer.lm.models.size_limits import check_size
from peer.lm.models.tokenizer import Tokenizer
from peer.lm.optim.config import InnerConfig
from peer.lm.preset_defaults import LENGTH_KEYS, estimate_parameters, with_defaults
from peer.progress.token_count import MIN_ROUNDS
from peer.run.amendment import UNLIMITED_ROUNDS
from peer.run.definition import RANK_DIVISOR, RESTRICTED, FetchFile, Run, separate_retired
from peer.system import files, toml
from peer.system.home import Home
from peer.system.units import parse_duration

ROUND_S = 120.0
"""Default duration of a round, in seconds."""

MAX_STEP_TOKENS = 2**26
"""Maximum number of tokens per inner step. A peer holds all of them in memory."""

AMENDED = "amended"
"""The section in which an export records what its organizer has changed. It is no part of the definition."""

NOT_A_LANGUAGE_MODEL = "this run belongs to a program that uses peer.Swarm; train or load its model with that program"


@dataclass(frozen=True, kw_only=True)
class DataConfig:
    """The [data] section of a manifest.

    Attributes:
        corpus: The data sources, in the syntax of `peer.lm.data.source`. When the run starts, local paths are replaced
            by fingerprints of the file contents.
        sequence_length: Tokens per sequence.
        batch: Sequences per inner step.
    """

    corpus: Annotated[tuple[str, ...], BeforeValidator(toml.as_tuple), Field(min_length=1)] = (source.BUILT_IN,)
    sequence_length: Annotated[int, Field(ge=2, le=2**20)]
    batch: Annotated[int, Field(ge=1, le=2**16)]

    @property
    def description(self) -> str:
        """A human-readable description of the corpus."""
        return ", ".join(each.label for each in source.parse(self.corpus))

    @property
    def pins(self) -> list[source.Pin]:
        """The corpus files that each peer needs locally."""
        return [each.pin for each in source.parse(self.corpus) if each.pin]

    @property
    def paths(self) -> list[str]:
        """The local paths in the corpus. Such paths are not allowed in a manifest received from another machine."""
        return [each.where for each in source.parse(self.corpus) if each.local]


@dataclass(frozen=True, kw_only=True)
class Manifest(Run):
    """A run that trains a language model. The fields below form the run's task, which is sent to other peers.

    Attributes:
        model: The preset name or, for a custom model, the model type (such as "llama"). This field does not affect the
            run id.
        config: The model's configuration, as returned by `peer.lm.models.configs`.
        tokenizer: "bytes", "gpt2", or the absolute path of a tokenizer.json. The run id depends on the content of this
            file rather than on its path.
        seed: Random seed for the data order. It also determines the initial weights unless `init_hash` is set.
        epochs: Number of passes over the corpus, from which `tokens` is computed for a new run.
        data: The corpus and the batch size.
        chat: Which tokens of a conversation are trained on, or None for the default.
        lora: If set, the base model is frozen and only LoRA adapters are trained.
        init: The base model of a run that fine-tunes all weights. Only exports need it.
        inner: The inner optimizer.
    """

    unit: Literal["tokens"] = "tokens"
    model: str
    config: dict[str, Any]
    tokenizer: str
    seed: Annotated[int, Field(ge=0, lt=2**32)]
    epochs: Annotated[float, Field(gt=0, le=10**6)] | None = None
    data: DataConfig
    chat: ChatConfig | None = None
    lora: LoraConfig | None = None
    init: BaseFiles | None = None
    inner: InnerConfig

    @classmethod
    def parse(cls, text: str, base: Path | None = None) -> Manifest:
        """Parse a manifest from TOML, resolving relative paths against `base`."""
        return cls.of(toml.parse(text), base)

    @classmethod
    def of(cls, table: Mapping[str, Any], base: Path | None = None, config: Mapping[str, Any] | None = None) -> Self:
        """Build a manifest from parsed TOML.

        Args:
            table: The contents of the parsed TOML file.
            base: Folder against which relative paths are resolved.
            config: Overrides of the model's configuration, used by the simulator.

        Raises:
            ConfigError: If a value is missing or invalid.
        """
        if table.get("model") is None and "unit" in table:
            raise ConfigError(NOT_A_LANGUAGE_MODEL)
        values = with_defaults(table, base, config or {})
        values.pop(AMENDED, None)
        if table.get("complete") or table.get("version", 1) != 1:
            return super().of(values)
        duration = values.pop("duration", None)
        run = toml.validate(cls, separate_retired(values))
        if duration is not None and "rounds" in table:
            raise ConfigError("specify either rounds or duration")
        if LENGTH_KEYS & table.keys() and "rounds" not in table:
            run = run.with_length(run.tokens, run.epochs, None if duration is None else parse_duration(str(duration)))
        return (run if run.signature else run.with_max_speed()).check()

    @classmethod
    async def from_definition(cls, values: dict[str, Any], fetch: FetchFile, folder: Path) -> Self:
        """Build a manifest from a definition sent by another peer and download the run's tokenizer.

        Raises:
            ConfigError: If the run does not train a language model, or refers to a local file.
            ProtocolError: If the tokenizer does not match the run.
        """
        task = values.pop("task")
        if not (isinstance(task.get("config"), dict) and isinstance(task.get("tokenizer"), str)):
            raise ConfigError(NOT_A_LANGUAGE_MODEL)
        if task["tokenizer"] not in tokenizer.SHIPPED:
            await asyncio.to_thread(folder.mkdir, exist_ok=True)
            limits = dict.fromkeys(tokenizer.COMPANIONS, tokenizer.MAX_COMPANION_BYTES)
            for name, max_bytes in (limits | {tokenizer.FILE: tokenizer.MAX_FILE_BYTES}).items():
                if content := await fetch(name, max_bytes):
                    await asyncio.to_thread((folder / name).write_bytes, content)
            if task["tokenizer"] not in _fingerprints(folder):
                raise ProtocolError("checksum", "the received tokenizer does not match the run")
            task["tokenizer"] = str(folder / tokenizer.FILE)
        model = configs.preset_text(task.pop("config"))
        return cls.of(values | task | {"complete": True, "model": model})

    @classmethod
    def preset(cls, model: str, base: Path | None = None) -> Manifest:
        """Return the default run for `model`, which is a preset name or the path of a transformers config.json."""
        return cls.of({"model": model}, base)

    @classmethod
    def from_folder(cls, folder: Path, model: str = "") -> Manifest:
        """Return the default run for a model folder saved by transformers, using the folder's tokenizer.

        If `model` is given, it is used instead of the folder's config.json.

        Raises:
            ConfigError: If the folder has no usable config or tokenizer.
        """
        run = cls.preset(model or str(folder))
        if (folder / tokenizer.FILE).is_file():
            return replace(run, tokenizer=str(folder / tokenizer.FILE)).check()
        is_legacy = any((folder / name).is_file() for name in tokenizer.VOCABULARY_FILES)
        if is_legacy or run.load_tokenizer().vocabulary_size != run.shape.vocabulary:
            raise ConfigError(
                f"there is no {tokenizer.FILE} in '{folder}', which the model requires; create that file with "
                "transformers: AutoTokenizer.from_pretrained(ORIGIN).save_pretrained(FOLDER)"
            )
        return run

    @property
    def exchange_rank(self) -> int:
        """See `Run.exchange_rank`. The projection is the default where docs/results.md shows that it helps."""
        if self.exchange.rank is None and self.inner.optimizer == "adamw" and not self.is_pretrained:
            return self.inner.rank or self.shape.width // RANK_DIVISOR
        return super().exchange_rank

    def check(self) -> Self:
        """Validate this run and return it with its values converted to their declared types.

        Raises:
            ConfigError: If a value is invalid.
        """
        run = super().check()
        if run.task:
            raise ConfigError("model and task are mutually exclusive; remove task from the manifest")
        if 0 < (limit := run.shape.context_length) < run.data.sequence_length:
            raise ConfigError(f"data.sequence_length is {run.data.sequence_length}, but the model's limit is {limit}")
        check_size("data.batch * data.sequence_length", run.tokens_per_step, MAX_STEP_TOKENS)
        source.parse(run.data.corpus)
        return run

    def with_optimizer(self, name: str) -> Manifest:
        """Return a copy with a different inner optimizer.

        Raises:
            ConfigError: If the optimizer name is unknown.
        """
        return replace(self, inner=replace(self.inner, optimizer=name)).check()

    def with_max_speed(self, max_speed: float | None = None) -> Self:
        """Return a copy with the given `ExchangeConfig.max_speed`, by default its own or one for the model's size."""
        max_speed = max_speed or self.exchange.max_speed or max_node_speed(estimate_parameters(self.config))
        return replace(self, exchange=replace(self.exchange, max_speed=max_speed))

    def with_corpus(self, corpus: Sequence[str]) -> Manifest:
        """Return a copy with a different corpus.

        Raises:
            ConfigError: If the corpus is invalid.
        """
        return replace(self, data=replace(self.data, corpus=tuple(corpus))).check()

    def count_corpora(self, sources: Sequence[str] = ()) -> int:
        """Return how many corpora make an epoch. Each of `peers` brings its own files, but all share a Hub dataset.

        Args:
            sources: The corpus of a new run, if it is not yet in `data`.
        """
        is_shared = any(each.dataset for each in source.parse(sources or self.data.corpus))
        return 1 if is_shared else self.peers or 1

    def with_length(self, tokens: int | None, epochs: float | None, duration_s: float | None) -> Self:
        """Return a copy with new limits on the length of the run and a schedule that is rescaled to match."""
        if tokens and epochs:
            raise ConfigError("specify either tokens or epochs")
        run = replace(self, rounds=UNLIMITED_ROUNDS, tokens=tokens, epochs=epochs)
        if duration_s:
            rounds = max(MIN_ROUNDS, round(duration_s / (self.round_seconds or ROUND_S)))
            run = replace(run, rounds=rounds, round_seconds=duration_s / rounds, inner_steps=None)
        schedule = self.schedule.stretched(run.rounds / self.rounds)
        min_warmup = min(self.schedule.warmup_rounds, MAX_WARMUP_SHARE * run.rounds, run.rounds - schedule.decay_rounds)
        return replace(run, schedule=replace(schedule, warmup_rounds=max(schedule.warmup_rounds, min_warmup))).check()

    def _min_warmup_tokens(self, budget: int) -> float:
        return min_warmup_tokens(self.tokens_per_step, budget)

    def disk_budget(self, weights_bytes: int) -> int | None:
        """Return the disk budget in bytes for a LoRA run, or None for other runs.

        The budget covers one full checkpoint (four times the size of the adapters), three more copies of the adapters,
        and file headers.
        """
        return 7 * weights_bytes + 2**20 if self.lora else None

    def with_bundled_text(self) -> Manifest:
        """Return a copy of this run that trains on the bundled text, for offline use."""
        return replace(self, shards=min(self.shards, 256), data=replace(self.data, corpus=(source.BUILT_IN,)))

    def load_tokenizer(self) -> Tokenizer:
        """Return the run's tokenizer, omitting any special tokens that have no embedding in the model."""
        return tokenizer.load_tokenizer(
            self.tokenizer, self.shape.vocabulary or None, self.chat, self.config["model_type"]
        )

    def check_inputs_fit(self) -> None:
        """Raise `ConfigError` if the tokenizer or the sequence length exceeds the model's limits."""
        causal_lm.check_tokenizer_fits(self.config, self.load_tokenizer().vocabulary_size, self.data.sequence_length)

    @property
    def shape(self) -> configs.ModelShape:
        """The width, depth, vocabulary size and context length of the model that is trained."""
        return configs.shape_of(self.config)

    @property
    def tokens_per_step(self) -> int:
        """Number of tokens that a peer trains on per inner step."""
        return self.data.batch * self.data.sequence_length

    @property
    def tuned_step_work(self) -> float:
        """See `Run.tuned_step_work`."""
        return self.tokens_per_step

    @property
    def is_4bit(self) -> bool:
        """Whether the run trains adapters on a quantized base model."""
        return bool(self.lora and self.lora.load_in_4bit)

    @property
    def is_pretrained(self) -> bool:
        """Whether the run starts from existing weights."""
        return bool(self.init_hash or self.lora)

    @property
    def base_cache(self) -> Path:
        """Folder for the base model of a LoRA run."""
        return cache_folder(self.run_id)

    def build_on_meta(self) -> nn.Module:
        """Build the model (including any adapters) without allocating its weights."""
        model = causal_lm.build_on_meta(self.config)
        with torch.device("meta"):
            return self.lora.inject(model) if self.lora else model

    def initial_model(self, init: Path | None = None) -> nn.Module:
        """Return the run's initial model for inference, initialized from the seed or loaded from the folder `init`.

        Raises:
            PeerError: If the initial weights are unavailable or invalid.
        """
        if lora := self.lora:
            return lora.load(lora.find_base(self.base_cache, init), self.config, lora.inference_dtype, self.seed)
        return causal_lm.initial_weights(self.config, self.seed, init)

    def attachments(self) -> dict[str, Path]:
        """Return the files of the run's custom tokenizer, and those of its LoRA base model if it may be served."""
        served = self.lora.files if self.lora and self.lora.serve != "never" else ()
        base = {RESTRICTED + name: self.base_cache / name for name, _, _ in served}
        if self.tokenizer in tokenizer.SHIPPED:
            return base
        path = Path(self.tokenizer)
        path = path / tokenizer.FILE if path.is_dir() else path
        return base | {name: path.parent / name for name in tokenizer.COMPANIONS} | {tokenizer.FILE: path}

    def to_portable_toml(self) -> str:
        """Serialize the manifest as portable TOML. The result must be saved in the same folder as the tokenizer."""
        return (self if self.tokenizer in tokenizer.SHIPPED else replace(self, tokenizer=tokenizer.FILE)).to_toml()

    def _definition(self) -> dict[str, Any]:
        values, shared = super()._definition(), {each.name for each in fields(Run)}
        del values["model"]
        if self.tokenizer not in tokenizer.SHIPPED:
            values["tokenizer"] = self.load_tokenizer().fingerprint
        task = {key: values.pop(key) for key in values.keys() - shared}
        return values | {"task": task}

    def _file_values(self) -> dict[str, Any]:
        values = {"complete": True, **super()._file_values()}
        model = configs.preset_text(values.pop("config")) + "\n"
        return values | {"model": model}

    def _write_files(self, home: Home) -> None:
        if path := self.attachments().get(tokenizer.FILE):
            for name, content in tokenizer.read_files(path).items():
                files.write_atomically(home.path / name, content)
        files.write_atomically(home.manifest, self.to_portable_toml().encode())


def load_run(path: Path) -> Run:
    """Read a `Manifest`, or a plain `Run` if the file belongs to a program that uses peerloom as a library.

    Raises:
        ConfigError: If the file is unreadable or invalid.
    """
    return (Manifest if "model" in toml.parse(toml.read(path)) else Run).load(path)


def _fingerprints(folder: Path) -> set[str]:
    """Return the possible fingerprints of the tokenizer in a folder, or an empty set if it cannot be read."""
    try:
        return tokenizer.fingerprints(folder)
    except ConfigError:
        return set()
