"""Amendments, which record the changes that a run's organizer has made since signing the manifest.

Amendments are cumulative, so only the newest version is needed. An amendment does not change the run id, so the join
link remains valid.

An amendment also includes the access list, which controls who may join the run.

The signed content and the term `release` have the same form in all protocols, so that a peer of any version learns
which one the run needs.
"""

import base64
import hashlib
import re
from dataclasses import dataclass, field, replace
from typing import Annotated

from pydantic import Field, TypeAdapter

from peer import __version__
from peer.net.version import RELEASE, release_numbers, satisfies
from peer.net.wire.peer_pb2 import AmendmentUpdate
from peer.progress.token_count import MAX_TOKENS
from peer.run.access import AccessList
from peer.system.units import quantity

MAX_ROUNDS = 10**9
UNLIMITED_ROUNDS = 10**7
"""Value of `rounds` for a run that is limited only by its token budget."""

MIN_LR, MAX_LR = 1e-9, 10.0

MAX_PHASES, MAX_SOURCES, MAX_SOURCE_LENGTH = 64, 32, 512
"""Limits on the number of changes of data, the sources of each, and the characters of a source."""

MAX_FORKS = 32
"""Number of recent rollbacks that an amendment remembers."""

_Round = Annotated[int, Field(ge=0, le=MAX_ROUNDS)]
_Release = Annotated[str, Field(pattern=f"^{RELEASE.pattern}$")]
_Source = Annotated[str, Field(pattern=r"^\PC+$", max_length=MAX_SOURCE_LENGTH)]  # without control characters


@dataclass(frozen=True)
class Fork:
    """Where a generation has branched off: from a checkpoint of the generation `parent`, in the given round."""

    generation: Annotated[int, Field(ge=1, lt=2**63)]
    parent: Annotated[int, Field(ge=0, lt=2**63)]
    round: _Round


@dataclass(frozen=True)
class Rollback:
    """An instruction to resume from one of the organizer's checkpoints.

    Attributes:
        generation: Version of the amendment that introduced the rollback. This 64-bit value increases with every
            rollback.
        round: Round of the checkpoint.
        sha256: Hash of the checkpoint's weights.
        donor: Id of the peer that serves the checkpoint, or an empty string if it is unknown.
        forks: This rollback and the earlier ones, oldest first, or None if they are unknown.
    """

    generation: Annotated[int, Field(ge=1, lt=2**63)]
    round: _Round
    sha256: Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
    donor: Annotated[str, Field(max_length=32)] = ""
    forks: Annotated[tuple[Fork, ...], Field(max_length=MAX_FORKS)] | None = None


@dataclass(frozen=True)
class Decay:
    """A linear learning rate decay that ends a run early.

    The learning rate decreases to the minimum value of the schedule.

    Attributes:
        start: Round at which the decay begins.
        end: Round at which the decay is complete and the run ends.
        factor: Learning rate at `start`, as a fraction of the peak learning rate.
    """

    start: _Round
    end: Annotated[int, Field(ge=1, le=MAX_ROUNDS)]
    factor: Annotated[float, Field(ge=0, le=1)]


@dataclass(frozen=True)
class DataPhase:
    """A change of the run's corpus, or of its mixture.

    Attributes:
        round: Number of rounds that were completed on earlier data.
        corpus: The sources, pinned as in a manifest.
    """

    round: _Round
    corpus: Annotated[tuple[_Source, ...], Field(min_length=1, max_length=MAX_SOURCES)]


@dataclass(frozen=True)
class Amendment:
    """The organizer's changes to a run. A default-constructed amendment has no effect.

    Attributes:
        version: Version number, or 0 if no amendment is known. The highest version takes effect.
        access: The access list.
        rounds: Total number of rounds. Overrides both `rounds` and the token budget in the manifest. See also
            `last_round`.
        lr: Peak learning rate, which overrides the value in the manifest.
        decay: Optional final learning rate decay, which ends the run early.
        rollback: The latest rollback.
        tokens: The new token budget. It applies only if `rounds` is set.
        start_s: Replaces the time in the run's signature. See `Run.start_s`.
        max_speed: Overrides `ExchangeConfig.max_speed`.
        clock_error_s: The time by which the organizer's clock may have been ahead when it signed the start.
        phases: The changes of data, oldest first. The last one holds, even after a rollback to an earlier round.
        release: The version of peerloom that the run needs.
        is_partial: Whether a later release has signed terms that this one has not understood. It is not signed.
    """

    version: int = 0
    access: AccessList = field(default_factory=AccessList)
    rounds: Annotated[int, Field(ge=1, le=MAX_ROUNDS)] | None = None
    lr: Annotated[float, Field(ge=MIN_LR, le=MAX_LR)] | None = None
    decay: Decay | None = None
    rollback: Rollback | None = None
    tokens: Annotated[int, Field(ge=1, le=MAX_TOKENS)] | None = None
    start_s: Annotated[float, Field(allow_inf_nan=False)] | None = None
    max_speed: Annotated[float, Field(ge=1e-6, le=1e15)] | None = None
    clock_error_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = None
    phases: Annotated[tuple[DataPhase, ...], Field(max_length=MAX_PHASES)] = ()
    release: _Release | None = None
    is_partial: Annotated[bool, Field(exclude=True)] = False

    @property
    def corpus(self) -> tuple[str, ...]:
        """The sources of the present phase, or nothing if the manifest's corpus still holds."""
        return self.phases[-1].corpus if self.phases else ()

    @property
    def needs_other_release(self) -> bool:
        """Whether the organizer has announced a version that this installation does not satisfy."""
        return self.release is not None and not satisfies(__version__, self.release)

    @property
    def generation(self) -> int:
        """The generation of the latest rollback, or 0 if there is none."""
        return self.rollback.generation if self.rollback else 0

    def has_abandoned(self, generation: int, round: int) -> bool:
        """Return whether the rollbacks have left a model behind, so that the run's model does not descend from it."""
        if self.rollback is None or generation >= self.generation:
            return False
        ancestor = self.generation
        last_round = self.rollback.round
        for each in reversed(self.rollback.forks or ()):
            if each.generation == ancestor > generation:
                ancestor = each.parent
                last_round = each.round
        return generation > ancestor or round > last_round

    def budget(self, manifest_tokens: int | None) -> int | None:
        """Return the effective token budget, if any."""
        return self.tokens if self.rounds else manifest_tokens

    def last_round(self, manifest_rounds: int) -> int:
        """Return the round at which the run will end if its token budget is not exhausted first."""
        return self.decay.end if self.decay else self.rounds or manifest_rounds

    def to_wire(self) -> AmendmentUpdate:
        """Return the unsigned protobuf message."""
        peers = b"".join(sorted(base64.b32decode(peer.upper()) for peer in self.access.blocked))
        terms = _JSON.dump_json(self, exclude={"version": True, "access": {"blocked"}}, exclude_none=True)
        return AmendmentUpdate(version=self.version, peers=peers, terms=terms)

    @staticmethod
    def from_wire(update: AmendmentUpdate) -> Amendment:
        """Parse an amendment from a protobuf message.

        Raises:
            ValueError: If the terms of the amendment are malformed or out of bounds.
        """
        blocked = frozenset(re.findall(".{32}", base64.b32encode(update.peers).decode().lower()))
        terms = _parse_terms(update.terms)
        return replace(terms, version=update.version, access=replace(terms.access, blocked=blocked))

    def describe_end(self, manifest_rounds: int, manifest_tokens: int | None) -> str:
        """Return a human-readable description of when the run ends."""
        last, budget = self.last_round(manifest_rounds), self.budget(manifest_tokens)
        if not budget:
            return f"ends at round {last}"
        limit = "" if last == UNLIMITED_ROUNDS else f", or at round {last} if that comes first"
        return f"ends after {quantity(budget)} tokens across all peers{limit}"

    def describe(self, manifest_rounds: int, manifest_tokens: int | None = None) -> str:
        """Return a one-line summary of the amendment."""
        clauses = [self.describe_end(manifest_rounds, manifest_tokens)]
        if self.lr:
            clauses.append(f"peak learning rate {self.lr:g}")
        if self.max_speed:
            clauses.append(f"max_speed {self.max_speed:g}")
        if self.decay:
            clauses.append(f"final decay from round {self.decay.start}")
        if self.rollback:
            clauses.append(f"rollback to round {self.rollback.round} (weights {self.rollback.sha256[:8]})")
        if self.phases:
            clauses.append(f"new data from round {self.phases[-1].round} ({', '.join(map(_label, self.corpus))})")
        if self.release:
            clauses.append(f"needs peerloom {self.release}")
        return ", ".join([*clauses, *self.access.describe()])


@dataclass(frozen=True)
class _Announcement:
    release: _Release | None = None


_JSON = TypeAdapter(Amendment)
_ANNOUNCEMENT = TypeAdapter(_Announcement)
_ANY = TypeAdapter(dict[str, object])


def _parse_terms(text: bytes) -> Amendment:
    """Parse the terms. If they announce a later release, whose terms may differ, that announcement is never lost."""
    release = _ANNOUNCEMENT.validate_json(text).release
    if release is None or release_numbers(release) <= release_numbers(__version__):
        return _JSON.validate_json(text)
    try:
        terms = _JSON.validate_json(text)
    except ValueError:
        return Amendment(access=AccessList(is_invitation_only=True), release=release, is_partial=True)
    return replace(terms, is_partial=_ANY.validate_json(terms.to_wire().terms) != _ANY.validate_json(text))


def _label(source: str) -> str:
    """Return a source without the size and the hash that pin it."""
    return re.sub(r"^local:|:[0-9]+:[0-9a-f]{32}|@[0-9a-f]{40}", "", source)


def signed_content(run_id: str, update: AmendmentUpdate) -> bytes:
    """Return the payload that is covered by the signature of an amendment.

    The payload consists of the run id, the version, the hash of the blocked ids, and the terms.
    """
    ids = hashlib.sha256(update.peers).digest()
    return b"peerloom amendment v1\0" + run_id.encode() + update.version.to_bytes(8, "big") + ids + update.terms


def next_version(known: int, now_s: float, confirmed: bool) -> int:
    """Return the version number for a new amendment (normally the Unix time in microseconds).

    Args:
        known: Version that the new amendment is based on, or 0 if there is none.
        now_s: Unix time.
        confirmed: Whether another peer has confirmed that `known` is current. If False, the new version is only
            slightly greater than `known`. This prevents an amendment that is based on a stale copy from overriding
            later amendments.
    """
    now_us = int(now_s * 1e6)
    if confirmed or not known:
        return max(known + 1, now_us)
    # The offset makes it unlikely that two copies of the same home directory choose the same version.
    return known + 1 + now_us % 10_000
