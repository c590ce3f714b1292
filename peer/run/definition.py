"""Definitions of training runs. A definition contains all settings that the peers of a run must agree on.

The run id is the hash of the definition. A definition that peerloom writes or sends is treated as *complete*: it is
hashed as it is, without the fields that later releases have added, and with those that they have retired. A new field
must default to None, and None must preserve the previous behavior, so that the same script or preset defines the same
run in each release. Retired fields and former defaults are listed in `peer.system.migrations`.
"""

import hashlib
import hmac
import json
import logging
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import KW_ONLY, asdict, dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field

from peer.errors import ConfigError, Refusal
from peer.net.identity import SIGNATURE_BYTES, Identity, verify
from peer.net.join_link import JoinLink
from peer.net.records.summary import RoundLimits
from peer.net.tickets import NO_TICKET, SECRET_BYTES, make_ticket
from peer.net.version_skew import describe_unknown_format
from peer.progress.token_count import MAX_TOKENS, MIN_ROUNDS, bound_weight
from peer.run.amendment import Amendment
from peer.run.schedule import ScheduleConfig, amended_lr_factor, check_schedule, lr_factor
from peer.system import files, toml
from peer.system.home import Home
from peer.system.migrations import RELEASED_DEFAULTS, RETIRED_KEYS
from peer.system.units import parse_count

MIN_STEP_S = 0.001
"""Assumed minimum duration of an inner step, in seconds. It limits how fast rounds that are measured in steps pass."""

SIGNED_PREFIX = b"peerloom run v1\0"
"""Domain separation prefix that prevents a signature on another kind of message from being accepted for a run."""

SIGNED_START_BYTES = SIGNATURE_BYTES + 8
"""Size of `Run.signature`."""

SECRET_PREFIX = b"peerloom secret v1\0"

OMITTED: dict[str, Any] = {"init_hash": "", "organizer": "", "signature": "", "secret": "", "task": {}}
"""Default values that are omitted when writing a file."""

RESTRICTED = "restricted/"
"""Prefix of the attachments that the organizer may withhold. A request for such a file is refused with a reason."""

FetchFile = Callable[[str, int], Awaitable[bytes]]
"""A function that takes an attachment's name and maximum size in bytes and downloads the attachment from a peer."""

_NAME = toml.match("[A-Za-z0-9][A-Za-z0-9._-]{0,63}", "1 to 64 letters, digits, dots, dashes or underscores")

logger = logging.getLogger(__name__)

RANK_DIVISOR = 12
"""The default rank of a basis is a width divided by this number, so a width of 768 gives rank 64."""


@dataclass(frozen=True)
class ExchangeConfig:
    """Settings for pairwise averaging, corresponding to the [exchange] section of a manifest.

    Attributes:
        per_round: Maximum number of exchanges per peer per round, or 0 to disable exchanges. The bandwidth determines
            how much of the model each exchange covers.
        codec: "modulo" uploads 2.5 bits per exchanged weight. "none" uploads 32 bits and is exact.
        rank: If positive, exchanges also average whole matrices in a basis of this rank, which is LoRDO's or is found
            in the same way. See `peer.averaging.projection`. Try a twelfth of the model's width with AdamW,
            and 0 with Muon or LoRDO. In a run of the library, the default is 0.
        max_lag: Maximum number of rounds by which two peers may differ and still average their weights.
        equal_weights: Whether to weight all peers equally when averaging, instead of favoring fast ones. Slow peers
            keep their higher learning rate, so their data counts for more. Enable this option if slow peers have data
            that fast peers do not have.
        max_speed: The most work per second that is believed of one peer. It bounds a peer's averaging weight, and how
            fast a false count can spend a token budget. Set it well above the speed of the fastest machine that you
            expect. By default, any speed is believed.
        non_iid: Whether each peer trains on different data, in which case even a delta from an honest partner may
            increase a peer's loss. Partners are then refused only for invalid deltas, and not for being far or harmful.
        max_steps_per_sweep: If set, a peer idles between its steps, so that it takes at most this many in the time in
            which it exchanges the whole model once, and not many more than its slowest partner. It never idles for
            longer than `Run.round_seconds`. If one of `Run.peers` is absent, it waits for up to ten minutes, and then
            spends only its own share of `Run.tokens`. Set it if the peers have different data and the run is short.
    """

    per_round: Annotated[int, Field(ge=0, le=1000)] = 64
    codec: Literal["modulo", "none"] = "modulo"
    rank: Annotated[int, Field(ge=0, le=2**16)] | None = None
    max_lag: Annotated[int, Field(ge=0, le=10**6)] = 5
    equal_weights: bool = False
    max_speed: Annotated[float, Field(ge=1e-6, le=1e15)] | None = None
    non_iid: bool = False
    max_steps_per_sweep: Annotated[float, Field(ge=1, le=1e9)] | None = None

    @property
    def is_throttled(self) -> bool:
        """Whether the run needs every peer's data, so that peers throttle their steps and wait for absent ones."""
        return self.max_steps_per_sweep is not None

    def work_weight(self, work_per_s: float, amended_max_speed: float | None = None) -> float:
        """Return the averaging weight of a peer with the given speed. See `peer.replica.outer_rule`."""
        return self.cap_weight(math.sqrt(work_per_s), amended_max_speed)

    def cap_weight(self, claimed: float, amended_max_speed: float | None = None) -> float:
        """Return the averaging weight that a peer gets for the weight that it reports."""
        max_speed = amended_max_speed or self.max_speed or math.inf
        return 1.0 if self.equal_weights else min(bound_weight(claimed), math.sqrt(max_speed))


@dataclass(frozen=True)
class OuterConfig:
    """Settings of the outer optimizer, corresponding to the [outer] section of a manifest.

    `peer.replica.outer_rule` turns them into the gain and the lag of each step.

    Attributes:
        gain: Factor by which the outer momentum multiplies a steady movement of the weights. A gain of A corresponds
            to a momentum of 1 − 1/A, so 1 disables the momentum. If "auto", the gain follows from the swarm's size, the
            measured divergence and the length of the run.
        lag_rounds: Time constant of the trailing average, in rounds. If "auto", it is about five times the measured
            time in which the whole model is exchanged once, and can be shorter with an auxiliary peer.
        max_lr_scale: Largest factor by which the inner learning rate is scaled up in a large swarm, on a slow peer or
            for a larger batch. If "auto", it rises to 3 during the run for optimizers that normalize their updates,
            such as AdamW, Muon and LoRDO. For all others it is 1, because the largest stable learning rate of SGD does
            not grow with the batch size. Use about 8 to pretrain with AdamW or Muon on dozens of peers.
        weight_decay_tokens: Amount of work, in `Run.unit`, of the single-peer run for which the weight decay was tuned.
            The decay is divided by the square root of how many times as much the fastest peer does. 0 disables this.
    """

    gain: Annotated[float, Field(ge=1, le=100)] | Literal["auto"] = "auto"
    lag_rounds: Annotated[float, Field(ge=1e-3, le=1e6)] | Literal["auto"] = "auto"
    max_lr_scale: Annotated[float, Field(ge=1, le=100)] | Literal["auto"] = "auto"
    weight_decay_tokens: Annotated[int, Field(ge=0, le=MAX_TOKENS), BeforeValidator(toml.from_text(parse_count))] = 0


@dataclass(frozen=True)
class Run:
    """The definition of a run. Peers train together if and only if their definitions are equal.

    Attributes:
        name: Name of the run, consisting of up to 64 letters, digits, dots, dashes or underscores.
        version: Version of the manifest format.
        rounds: Number of rounds after which the run ends.
        round_seconds: Duration of a round in seconds. Each peer takes as many inner steps as it can in this time.
        inner_steps: Fixed number of inner steps per round, as an alternative to `round_seconds`. Use this option only
            if all peers have the same speed.
        unit: Display name of the unit for the ``work`` argument of `Optimizer.step`, such as "images".
        tokens: Budget for the total amount of data processed by all peers. The run ends early once this budget is
            reached.
        peers: Number of peers required to start training. Once started, training continues even if some of these peers
            leave (but see `ExchangeConfig.max_steps_per_sweep`).
        shards: Number of data shards. See `Optimizer.shard`.
        task: JSON-serializable values that all peers must agree on, such as hyperparameters. Joining peers receive
            these values as part of the run definition.
        schedule: Learning rate schedule, which scales the optimizer's learning rates as the run progresses. By default,
            the learning rates are constant.
        outer: Settings of the outer optimizer.
        exchange: Settings for pairwise averaging.
        init_hash: Hash of the initial weights. If set, a peer whose initial weights differ downloads the state from
            another peer before training.
        organizer: Public key of the organizer, who signs the run and its amendments. `Swarm` and `create_run` set it.
        signature: The organizer's signature, followed by the time at which the run was created (see `start_s`).
        secret: The secret of the join link, which admits a peer to a run with an organizer. It is not part of the
            definition, so it is neither hashed nor sent to other peers.
        implied: Default values that do not affect the run id. For internal use.
        retired: Settings of earlier releases that affect only the run id. For internal use.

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
    signature: Annotated[str, Field(pattern=f"^([0-9a-f]{{{2 * SIGNED_START_BYTES}}})?$")] = ""
    secret: Annotated[str, Field(pattern=f"^([0-9a-f]{{{2 * SECRET_BYTES}}})?$")] = field(default="", repr=False)
    # Default values that are excluded from the hash, keyed by dotted name.
    implied: dict[str, Any] = field(default_factory=dict, compare=False, repr=False)
    retired: dict[str, bool | int | float | str] = field(default_factory=dict, repr=False)

    def check(self) -> Self:
        """Validate this run and return a copy with all values converted to their declared types.

        Raises:
            ConfigError: If a value is invalid.
        """
        run = toml.validate(type(self), self)
        if (run.inner_steps is None) == (run.round_seconds is None):
            raise ConfigError("specify either inner_steps or round_seconds")
        try:
            # Convert the task to JSON and back so that it matches the values that joining peers receive.
            run = replace(run, task=json.loads(json.dumps(run.task)))
            run.canonical()
        except (TypeError, ValueError) as error:
            raise ConfigError(f"the run has a value that is not JSON serializable: {error}") from error
        if (refusal := check_schedule(run.schedule, run.rounds)) is not None:
            raise ConfigError(refusal.detail)
        return run

    # ------------------------------------------------------------------ progress

    def has_ended(self, amendment: Amendment, round: int, tokens: int) -> bool:
        """Return whether the run is finished at the given round and token count."""
        return round >= amendment.last_round(self.rounds) or tokens >= (amendment.budget(self.tokens) or math.inf)

    @property
    def limits(self) -> RoundLimits:
        """The limits on the round numbers of this run."""
        return RoundLimits(self.exchange.max_lag, self.round_seconds or MIN_STEP_S * (self.inner_steps or 1))

    @property
    def tuned_step_work(self) -> float:
        """The work per step for which the inner optimizer was tuned. Larger batches get larger steps.

        It is infinite in a run of the library, where each script chooses a learning rate that suits its batch.
        """
        return math.inf

    def start_s(self, amendment: Amendment) -> float:
        """Return the signed Unix time before which nobody has trained, or 0 if there is none.

        It comes with the definition, so no peer can withhold it. An amendment can only correct it.
        """
        signed_s = amendment.start_s or int(self.signature[2 * SIGNATURE_BYTES :] or "0", 16)
        return max(0.0, signed_s - (amendment.clock_error_s or 0.0))

    @property
    def exchange_rank(self) -> int:
        """The rank in which exchanges project matrices, or 0 if they do not."""
        return self.exchange.rank or 0

    def max_speed(self, amendment: Amendment) -> float:
        """Return the most work per second that is believed of one peer, which may be infinite."""
        return amendment.max_speed or self.exchange.max_speed or math.inf

    def min_seconds(self, amendment: Amendment, round: int, tokens: int) -> float:
        """Return the shortest time in which any swarm can reach a round and a token count.

        The token count has a bound only if `ExchangeConfig.max_speed` is set.
        """
        shortened = MIN_ROUNDS if self.tokens or amendment.tokens else 0
        access = amendment.access
        peers = len(access.invited) if access.is_invitation_only else self.shards
        max_per_s = max(1, peers) * self.max_speed(amendment)
        return max(self.limits.min_seconds(round - shortened), tokens / max_per_s)

    def expected_rounds(self, amendment: Amendment, round: int, tokens: int) -> int:
        """Estimate the total number of rounds from the average number of tokens per round so far.

        Returns:
            The estimated number of rounds, or 0 if no estimate is available yet.
        """
        last, budget = amendment.last_round(self.rounds), amendment.budget(self.tokens)
        return min(last, max(round, -(-round * budget // max(1, tokens)))) if budget else last

    def lr_factor(self, amendment: Amendment, round: float, tokens: float) -> float:
        """Return the learning rate as a fraction of the peak learning rate.

        Progress is measured against the round limit or the token budget, whichever is closer to being reached.
        """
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
        """Return the default ``max_disk`` for trained weights of the given size, or None to use the standard budget."""

    # ------------------------------------------------------------------ identity

    @cached_property
    def run_id(self) -> str:
        """The run id, which consists of the first 32 hexadecimal digits of the definition's SHA-256 digest."""
        return hashlib.sha256(self.canonical().encode()).hexdigest()[:32]

    @property
    def definition_id(self) -> str:
        """The id that this run would have without an organizer."""
        return self.unsigned().run_id

    def canonical(self) -> str:
        """Return the JSON text that is hashed, signed and sent to joining peers."""
        return json.dumps(self._definition(), sort_keys=True, separators=(",", ":"), allow_nan=False)

    def sign(self, organizer: Identity, start_s: float = 0.0) -> Self:
        """Return a copy of this run that is signed by `organizer`. Its id and its secret do not depend on `start_s`."""
        run = replace(self, organizer=organizer.public_key.hex()).check()
        start = max(0, int(start_s)).to_bytes(8, "big")
        signature = organizer.sign(SIGNED_PREFIX + run.canonical().encode() + start) + start
        secret = hashlib.sha256(organizer.sign(SECRET_PREFIX + run.run_id.encode())).digest()[:SECRET_BYTES]
        return replace(run, signature=signature.hex(), secret=secret.hex())

    def unsigned(self) -> Self:
        """Return the same definition without an organizer, which is a different run."""
        return replace(self, organizer="", signature="", secret="")

    def link(self) -> JoinLink:
        """Return the shared join link, without addresses."""
        return JoinLink(self.run_id, self.organizer, secret=self.secret if self.organizer else "")

    def ticket(self, peer_id: str) -> bytes:
        """Return the ticket of a peer (see `peer.run.access`), which is empty if the run has no organizer."""
        return make_ticket(self.secret if self.organizer else "", peer_id)

    def check_ticket(self, peer_id: str, ticket: bytes) -> Refusal | None:
        """Return a refusal unless the run has no organizer, or the ticket proves that the peer has the join link."""
        is_valid = not self.organizer or (bool(ticket) and hmac.compare_digest(ticket, self.ticket(peer_id)))
        return None if is_valid else NO_TICKET

    def with_secret_of(self, link: JoinLink | None) -> Self:
        """Return a copy that admits this peer, taking the secret from `link` if this run has none.

        Raises:
            ConfigError: If the run has an organizer and neither has the secret, as in the manifest of an export, or if
                they have different secrets.
        """
        if link and link.run_id == self.run_id and len({link.secret, self.secret} - {""}) > 1:
            raise ConfigError(
                "this link and the one used before have different secrets, so one of them is forged; get the link to "
                f"run {self.name} from its organizer, and use a new --home"
            )
        if self.secret or not self.organizer:
            return self
        if link is None or not link.secret or link.run_id != self.run_id:
            raise ConfigError(f"this manifest does not admit anyone to run {self.name}; join with the run's join link")
        return replace(self, secret=link.secret)

    @property
    def signature_valid(self) -> bool:
        """Whether the organizer's signature matches this definition. Always True if the run has no organizer."""
        key, signature = bytes.fromhex(self.organizer), bytes.fromhex(self.signature)
        content = SIGNED_PREFIX + self.canonical().encode() + signature[SIGNATURE_BYTES:]
        return not key or verify(key, content, signature[:SIGNATURE_BYTES])

    def _definition(self) -> dict[str, Any]:
        return {key: value for key, value in self._stated_values().items() if key not in ("signature", "secret")}

    def _stated_values(self) -> dict[str, Any]:
        """Return the run's fields as a dict, excluding None values and the defaults listed in `implied`."""
        # Normalize the types so that, for example, learning rates of 1 and 1.0 produce the same hash.
        values = asdict(toml.validate(type(self), self))
        implied = values.pop("implied")
        for name, value in values.pop("retired").items():
            section, _, key = name.rpartition(".")
            (values[section] if section else values)[key] = value
        opaque = {key: value for key, value in values.items() if isinstance(getattr(self, key), dict)}
        return _without(values, implied) | opaque

    # ------------------------------------------------------------------ files

    @classmethod
    def of(cls, table: Mapping[str, Any], base: Path | None = None) -> Self:
        """Create a run from a complete definition, parsed from a manifest file or from canonical JSON.

        Args:
            table: The parsed definition.
            base: Base folder that subclasses use to resolve relative paths.

        Raises:
            ConfigError: If the values are invalid.
        """
        if table.get("version", 1) != 1:
            raise ConfigError(describe_unknown_format(f"a run with version {table['version']}"))
        values = OMITTED | separate_retired(table)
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
            base: Base folder for resolving relative paths. Defaults to the folder that contains the file.

        Returns:
            The validated run.

        Raises:
            PeerError: If the file is invalid or the organizer's signature does not match its contents.
        """
        text = toml.read(path)
        try:
            run = cls.of(toml.parse(text), base or path.parent)
            if not run.signature_valid:
                raise ConfigError(
                    "the organizer's signature is invalid because the file was modified; restore the original, or "
                    "remove the keys 'organizer', 'signature' and 'secret' to start a separate run"
                )
            return run
        except ConfigError as error:
            raise ConfigError(f"run manifest '{path}': {error}") from error

    def to_toml(self) -> str:
        """Serialize this run as TOML, in the format that `load` reads."""
        return toml.dump({key: value for key, value in self._file_values().items() if value or key not in OMITTED})

    def _file_values(self) -> dict[str, Any]:
        return self._stated_values() | {"task": json.dumps(self.task, indent=2) if self.task else ""}

    def attachments(self) -> dict[str, Path]:
        """Return a mapping from name to path for the files that peers serve along with the run definition.

        Subclasses are responsible for verifying the attachments that they download.
        """
        return {}

    def as_stored_in(self, home: Home) -> Self:
        """Return this definition as a home has stored it, if only the release that stored it has made it differ.

        A setting that has been added or retired since, or a default that has changed, gives the same script another
        run id. The home keeps its own. In all other cases, this definition is returned unchanged.
        """
        with suppress(ConfigError):  # reported when the run is stored
            if not self.organizer and home.manifest.exists():
                stored = self.load(home.manifest).unsigned()
                return self if self._describe_changes(stored) else stored
        return self

    def _describe_changes(self, stored: Run) -> list[str]:
        """Return a phrase for each setting that a user has changed since `stored` was saved."""
        old, new = stored._settings(), self._settings()
        defaults = dict(_flatten(asdict(Run("default", rounds=1))))
        return [
            f"{key} was {old.get(key)!r:.40} and is now {new.get(key)!r:.40}"
            for key in sorted(old.keys() | new.keys())
            if json.dumps(old.get(key)) != json.dumps(new.get(key))
            if not (new.get(key) == defaults.get(key) and old.get(key) in RELEASED_DEFAULTS.get(key, ()))
        ]

    def _settings(self) -> dict[str, Any]:
        """Return the values that have an effect in this release, keyed by their dotted names."""
        return dict(_flatten(json.loads(replace(self.unsigned(), implied={}, retired={}).canonical())))

    def check_home(self, home: Home) -> None:
        """Raise `ConfigError` if the home directory belongs to another run."""
        try:
            owner = self.load(home.manifest) if home.manifest.exists() else self
        except ConfigError as error:
            raise ConfigError(f"home '{home.path}' has an incompatible run ({error}); use another home") from error
        if owner.run_id != self.run_id:
            changes = self._describe_changes(owner) or ["its organizer or its version of peerloom differs"]
            raise ConfigError(
                f"home '{home.path}' belongs to run {owner.run_id} ({owner.name}), not to run {self.run_id} "
                f"({self.name}): {'; '.join(changes[:3])}. Changing any setting "
                "creates a new run, which needs its own home"
            )

    def accept_invitation(self, link: JoinLink | None, home: Home) -> Identity:
        """Return the identity of a home, after replacing it with that of the link if the link is an invitation.

        The caller must hold the lock of the home.

        Raises:
            ConfigError: If the home belongs to another run or to an organizer.
        """
        invited = link and link.identity
        previous = Identity.load(home.path) if home.identity_key.exists() else None
        if invited and previous and previous.peer_id != invited.peer_id:
            self.check_home(home)
            if home.organizer_key.exists():
                raise ConfigError(f"home '{home.path}' is an organizer's; to use an invitation, select another --home")
            kept = home.identity_key.with_name(f"identity-{previous.peer_id[:8]}.key")
            with home.checked_access():
                home.identity_key.rename(kept)
            logger.info("the invitation gives this peer a new identity; its previous key is now '%s'", kept)
        if invited and not home.identity_key.exists():
            with home.checked_access():
                files.write_atomically(home.invited, b"")
            invited.save(home.identity_key)
        return Identity.load(home.path)

    def store(self, home: Home) -> None:
        """Save the run to a new home directory so that training can be resumed without the original files.

        Raises:
            ConfigError: If the home directory belongs to another run or is not writable.
        """
        self.check_home(home)
        with home.checked_access():
            if not (home.manifest.exists() and home.definition.exists()):
                signed = self._definition() | {"signature": self.signature, "secret": self.secret}
                files.write_atomically(home.definition, json.dumps(signed).encode())
            if not home.manifest.exists():
                self._write_files(home)

    @classmethod
    def load_definition(cls, home: Home) -> Self | None:
        """Return the run that `store` has saved, without interpreting its task, or None if it cannot be read."""
        with suppress(OSError, ValueError, TypeError, AttributeError, ConfigError):
            run = cls.of(json.loads(home.definition.read_bytes()))
            return run if run.signature_valid and home.manifest.exists() else None
        return None

    def _write_files(self, home: Home) -> None:
        files.write_atomically(home.manifest, self.to_toml().encode())


def separate_retired(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parsed definition with the values of `Run`'s internal fields, which a file cannot set itself."""
    values = {key: dict(value) if isinstance(value, dict) else value for key, value in table.items()}
    retired = {}
    for name in RETIRED_KEYS:
        section, _, key = name.rpartition(".")
        if isinstance(holder := values.get(section) if section else values, dict) and key in holder:
            retired[name] = holder.pop(key)
    return values | {"implied": {}, "retired": retired}


def _missing(values: Mapping[str, Any], table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the entries of `values` that are missing from `table`, keyed by their dotted names."""
    found = {prefix + key: value for key, value in values.items() if key not in table}
    for key in values.keys() & table.keys():
        if isinstance(table[key], dict):
            found |= _missing(values[key], table[key], f"{prefix}{key}.")
    return found


def _flatten(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted name and the value of each entry of nested tables."""
    for key, value in values.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _without(values: Mapping[str, Any], implied: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Recursively remove values that are None or equal to their default in `implied`."""
    return {
        key: _without(value, implied, f"{prefix}{key}.") if isinstance(value, dict) else value
        for key, value in values.items()
        if value not in (None, implied.get(prefix + key))
    }
