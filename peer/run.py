"""The definition of a run: everything that its peers must agree on. Its hash is the run id.

A definition that peerloom writes or sends is *complete*: fields that it does not mention are not hashed. A new field
therefore does not change the id of an existing run, provided that its default preserves the previous behavior.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import KW_ONLY, asdict, dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field

from peer.core import negotiation
from peer.core.amendment import Amendment
from peer.core.token_count import MAX_TOKENS, bound_weight
from peer.core.version import describe_unknown_format
from peer.errors import ConfigError
from peer.identity import SIGNATURE_BYTES, Identity, verify
from peer.optim.inner import ScheduleConfig, amended_lr_factor, check_schedule, lr_factor
from peer.optim.outer import OuterConfig
from peer.storage.home import Home
from peer.system import files, toml
from peer.units import parse_count

MIN_ROUNDS = 20
"""A run with a token budget or a duration shortens its rounds so that it has about this many rounds."""

SIGNED_PREFIX = b"peerloom run v1\0"
"""Domain separation prefix, which ensures that a signature over any other message is never valid for a run."""

OMITTED: dict[str, Any] = {"init_hash": "", "organizer": "", "signature": "", "closed": False, "task": {}}
"""Default values that are omitted when writing a file."""

RESTRICTED = "restricted/"
"""Attachments whose names start with this are served only to peers that the access list admits."""

FetchFile = Callable[[str, int], Awaitable[bytes]]
"""Downloads an attachment from a peer, given its name and maximum size in bytes."""

_NAME = toml.match("[A-Za-z0-9][A-Za-z0-9._-]{0,63}", "1 to 64 letters, digits, dots, dashes or underscores")


@dataclass(frozen=True)
class ExchangeConfig:
    """Settings of pairwise averaging; section [exchange] of a manifest.

    Attributes:
        per_round: Target number of exchanges per peer and round. Reduced on slow connections.
        codec: Compression of the deltas; "auto" selects the most accurate codec that the bandwidth allows.
        max_lag: Largest difference between the rounds of two partners.
        equal_weights: Weight all peers equally when averaging, instead of by their work. Use this if slow peers hold
            data that fast peers lack.
        max_speed: Cap on the self-reported speed (work per second) that determines a peer's averaging weight. In an
            open run, set it to the speed of the fastest expected device to limit the effect of false reports.
        non_iid: Whether peers train and validate on different data, so that honest deltas may raise a peer's own loss.
            Deltas are still clipped, but only peers that set ``guard`` check them on the validation set.
    """

    per_round: Annotated[int, Field(ge=0, le=1000)] = 8
    codec: str = "auto"
    max_lag: Annotated[int, Field(ge=0, le=10**6)] = 5
    equal_weights: bool = False
    max_speed: Annotated[float, Field(ge=1e-6, le=1e15)] | None = None
    non_iid: bool = False

    def work_weight(self, work_per_s: float) -> float:
        """Return the averaging weight of a peer that reports this speed."""
        return 1.0 if self.equal_weights else min(bound_weight(work_per_s), self.max_speed or math.inf)


@dataclass(frozen=True)
class Run:
    """The definition of a run. Peers train together if and only if their definitions are equal.

    Attributes:
        name: Up to 64 letters, digits, dots, dashes or underscores.
        version: Version of the manifest format.
        rounds: Number of outer steps after which the run ends.
        round_seconds: Duration of a round. Each peer takes as many inner steps as it can in this time.
        inner_steps: Inner steps per round, instead of `round_seconds`. Only suitable for peers of equal speed.
        unit: What the ``work`` argument of `Optimizer.step` counts, such as "images". Used for display.
        tokens: Ends the run early once all peers combined have done this much work.
        peers: Number of peers required to start training. Training continues if some of them leave later.
        shards: Number of data shards; see `Optimizer.shard`.
        task: Any JSON values that peers must agree on, such as hyperparameters. Joiners receive them with the run.
        schedule: Scales the optimizer's learning rates by the progress of the run. Constant by default.
        outer: Settings of the outer optimizer.
        exchange: Settings of pairwise averaging.
        init_hash: Hash of the initial weights. If set, a peer whose initial weights differ downloads the state from
            another peer before training.
        organizer: Public key that signs the run and its amendments; set by `create_run`.
        signature: The organizer's signature.
        closed: Whether only invited peers may take part.
        implied: Default values that do not affect the run id. For internal use.

    Example:
        ```pycon
        >>> Run("my-net", rounds=1000, round_seconds=60, task={"lr": 3e-4}).task
        {'lr': 0.0003}

        ```
    """

    __pydantic_config__ = toml.CHECKED

    name: Annotated[str, AfterValidator(_NAME)]
    _: KW_ONLY
    version: Literal[1] = 1
    rounds: Annotated[int, Field(ge=1, le=10**9)]
    round_seconds: Annotated[float, Field(ge=0.1, le=86400)] | None = None
    inner_steps: Annotated[int, Field(ge=1, le=10**6)] | None = None
    unit: Annotated[str, AfterValidator(_NAME)] = "steps"
    tokens: Annotated[int, Field(ge=1, le=MAX_TOKENS), BeforeValidator(toml.from_text(parse_count))] | None = None
    peers: Annotated[int, Field(ge=1, le=1000)] | None = None
    shards: Annotated[int, Field(ge=1, le=2**20)] = 1024
    task: dict[str, Any] = field(default_factory=dict)
    schedule: ScheduleConfig = field(default_factory=ScheduleConfig)
    outer: OuterConfig = field(default_factory=OuterConfig)
    exchange: ExchangeConfig = field(default_factory=ExchangeConfig)
    init_hash: Annotated[str, Field(pattern="^([0-9a-f]{64}){0,2}$")] = ""
    organizer: Annotated[str, Field(pattern="^([0-9a-f]{64})?$")] = ""
    signature: Annotated[str, Field(pattern=f"^([0-9a-f]{{{2 * SIGNATURE_BYTES}}})?$")] = ""
    closed: bool = False
    implied: dict[str, Any] = field(default_factory=dict, compare=False, repr=False)  # dotted key → unhashed default

    def check(self) -> Self:
        """Return this run with all values converted to their types.

        Raises:
            ConfigError: If a value is invalid.
        """
        run = toml.validate(type(self), self)
        if run.closed and not run.organizer:
            raise ConfigError("a closed run needs an organizer; use peer.create_run(), or: peer run new --closed")
        if (run.inner_steps is None) == (run.round_seconds is None):
            raise ConfigError("specify either inner_steps or round_seconds")
        negotiation.codec_ladder(run.exchange.codec)
        try:
            run = replace(run, task=json.loads(json.dumps(run.task)))  # as joiners will see it
            run.canonical()
        except (TypeError, ValueError) as error:
            raise ConfigError(f"the run has a value that JSON cannot represent: {error}") from error
        if (refusal := check_schedule(run.schedule, run.rounds)) is not None:
            raise ConfigError(refusal.detail)
        return run

    # ------------------------------------------------------------------ progress

    def is_over(self, amendment: Amendment, round: int, tokens: int) -> bool:
        """Return whether a state at this round and token count has finished the run."""
        return round >= amendment.last_round(self.rounds) or tokens >= (amendment.budget(self.tokens) or math.inf)

    def expected_rounds(self, amendment: Amendment, round: int, tokens: int) -> int:
        """Return the round at which the run ends at its average pace so far, or 0 if not yet known."""
        last, budget = amendment.last_round(self.rounds), amendment.budget(self.tokens)
        return min(last, max(round, -(-round * budget // max(1, tokens)))) if budget else last

    def lr_factor(self, amendment: Amendment, round: float, tokens: int) -> float:
        """Return the learning rate relative to its peak. The schedule follows whichever limit is closer."""
        rounds, budget = amendment.rounds or self.rounds, amendment.budget(self.tokens)
        schedule = self.schedule.stretched(rounds / self.rounds) if self.tokens or budget else self.schedule
        by_rounds = amended_lr_factor(schedule, rounds, amendment, round)
        if not budget:
            return by_rounds
        factor = lr_factor(schedule, rounds, max(round, rounds * tokens / budget))
        if schedule.warmup_rounds:
            factor = min(factor, max(round / schedule.warmup_rounds, tokens / self._min_warmup_tokens(budget)))
        return min(factor, by_rounds) if amendment.decay and round >= amendment.decay.start else factor

    def _min_warmup_tokens(self, budget: int) -> float:
        return 1.0

    def disk_budget(self, weights_bytes: int) -> int | None:
        """Return the default of ``max_disk`` for trained weights of this size; None selects the standard budget."""

    # ------------------------------------------------------------------ identity

    @cached_property
    def run_id(self) -> str:
        """The run's id: the first 32 hexadecimal digits of the SHA-256 of its definition."""
        return hashlib.sha256(self.canonical().encode()).hexdigest()[:32]

    def canonical(self) -> str:
        """Return the JSON text that is hashed, signed and sent to joiners."""
        return json.dumps(self._definition(), sort_keys=True, separators=(",", ":"), allow_nan=False)

    def sign(self, organizer: Identity, closed: bool = False) -> Self:
        """Return this run with an organizer and the organizer's signature."""
        run = replace(self, organizer=organizer.public_key.hex(), closed=closed).check()
        return replace(run, signature=organizer.sign(SIGNED_PREFIX + run.canonical().encode()).hex())

    @property
    def signature_valid(self) -> bool:
        """Whether the organizer's signature matches this definition. Always True if the run has no organizer."""
        key, signature = bytes.fromhex(self.organizer), bytes.fromhex(self.signature)
        return not key or verify(key, SIGNED_PREFIX + self.canonical().encode(), signature)

    def _definition(self) -> dict[str, Any]:
        return {key: value for key, value in self._stated_values().items() if key != "signature"}

    def _stated_values(self) -> dict[str, Any]:
        """Return the values that are neither None nor implied."""
        values = asdict(toml.validate(type(self), self))  # 1 and 1.0 are the same learning rate
        implied = values.pop("implied")
        opaque = {key: value for key, value in values.items() if isinstance(getattr(self, key), dict)}
        return _without(values, implied) | opaque

    # ------------------------------------------------------------------ files

    @classmethod
    def of(cls, table: Mapping[str, Any], base: Path | None = None) -> Self:
        """Create a run from a complete definition, parsed from a manifest file or from canonical JSON.

        Args:
            table: The parsed definition.
            base: Folder against which a subclass resolves relative paths.

        Raises:
            ConfigError: If the values are invalid.
        """
        if table.get("version", 1) != 1:
            raise ConfigError(describe_unknown_format(f"a run with version {table['version']}"))
        values = {**OMITTED, **table, "implied": {}}
        try:
            values["task"] = json.loads(values["task"]) if isinstance(values["task"], str) else values["task"]
        except (ValueError, RecursionError) as error:
            raise ConfigError(f"task is not valid JSON: {error}") from error
        run = toml.validate(cls, values)
        return replace(run, implied=_missing(asdict(run), values)).check()

    @classmethod
    async def from_definition(cls, values: dict[str, Any], fetch: FetchFile, folder: Path) -> Self:
        """Create a run from parsed canonical JSON. Subclasses download their attachments to the new `folder`."""
        return cls.of(values)

    @classmethod
    def load(cls, path: Path, base: Path | None = None) -> Self:
        """Read a run from a TOML file.

        Args:
            path: The file to read.
            base: Folder against which relative paths are resolved. Defaults to the file's folder.

        Returns:
            The validated run.

        Raises:
            PeerError: If the file is invalid, or does not match its organizer's signature.
        """
        text = toml.read(path)
        try:
            run = cls.of(toml.parse(text), base or path.parent)
            if not run.signature_valid:
                raise ConfigError(
                    "the signature of its organizer is not valid, so the file was modified; restore the original, or "
                    "remove the keys organizer, signature and closed to start a separate run"
                )
            return run
        except ConfigError as error:
            raise ConfigError(f"run manifest '{path}': {error}") from error

    def to_toml(self) -> str:
        """Serialize this run as TOML, in the format that `load` reads."""
        values = {key: value for key, value in self._file_values().items() if value or key not in OMITTED}
        sections = {key: values.pop(key) for key in list(values) if isinstance(values[key], dict)}
        lines = [toml.line(*item) for item in values.items()]
        for name, section in sections.items():
            lines += ["", f"[{name}]", *(toml.line(*item) for item in section.items())]
        return "\n".join(lines) + "\n"

    def _file_values(self) -> dict[str, Any]:
        return self._stated_values() | {"task": json.dumps(self.task, indent=2) if self.task else ""}

    def attachments(self) -> dict[str, Path]:
        """Return the files that peers serve with the definition, by name. A subclass verifies those it downloads."""
        return {}

    def check_home(self, home: Home) -> None:
        """Raise `ConfigError` if a home belongs to another run."""
        try:
            owner = self.load(home.manifest) if home.manifest.exists() else self
        except ConfigError as error:
            raise ConfigError(f"home '{home.path}' holds another kind of run ({error}); use another home") from error
        if owner.run_id != self.run_id:
            raise ConfigError(
                f"home '{home.path}' belongs to run {owner.run_id} ({owner.name}), not to run {self.run_id} "
                f"({self.name}); changing any setting creates a new run, which needs its own home"
            )

    def store(self, home: Home) -> None:
        """Save the run in a new home, so that it can be resumed without other files; raises `ConfigError`."""
        self.check_home(home)
        with home.checked_access():
            if not home.manifest.exists():
                self._write_files(home)

    def _write_files(self, home: Home) -> None:
        files.write_atomically(home.manifest, self.to_toml().encode())


def _missing(values: Mapping[str, Any], table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values that are missing from a table, by dotted key."""
    found = {prefix + key: value for key, value in values.items() if key not in table}
    for key in values.keys() & table.keys():
        if isinstance(table[key], dict):
            found |= _missing(values[key], table[key], f"{prefix}{key}.")
    return found


def _without(values: Mapping[str, Any], implied: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Recursively drop values that are None or equal to the entry for their dotted key in `implied`."""
    return {
        key: _without(value, implied, f"{prefix}{key}.") if isinstance(value, dict) else value
        for key, value in values.items()
        if value not in (None, implied.get(prefix + key))
    }
