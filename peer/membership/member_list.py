"""Track swarm membership by publishing this peer's DHT record, reading other peers' records, and checking access.

HOME/swarm.json holds the member list for `peer top` and other local processes.
"""

import asyncio
import itertools
import logging
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from statistics import median_low
from typing import NamedTuple

from pydantic import TypeAdapter

from peer.errors import ConfigError, Refusal
from peer.membership.credits import Credit, count_credits
from peer.membership.final_model import find_finishers, find_standing, is_superseded
from peer.membership.quorum import MAX_VOTERS, Presence, Quorum
from peer.membership.sampling import CLOCK_SLACK_S, MAX_PER_PARTNER, PeerSample
from peer.net.base import LONGEST_LIFE_S, Claims, Member, Network, Stream, dial_any, open_request
from peer.net.dht_keys import SwarmSize
from peer.net.records.liveness import LIFE_S, greatest_age_s, refresh_interval_s
from peer.net.records.summary import StateSummary
from peer.net.version import PROTOCOL, Version
from peer.net.version_skew import describe_skew, describe_swarm_version
from peer.net.wire.peer_pb2 import Message
from peer.progress.fingerprint import Projection
from peer.progress.stage import Stage, Standing
from peer.run.access import AccessList
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.system import files, runtime

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class PeerList:
    """Snapshot of the other peers in the swarm.

    Attributes:
        time_s: Unix time of the snapshot. The snapshot time and the records' expiry times use the local clock.
        count: Number of other peers that train.
        peers: Records of all other peers, or a sample of them in a large swarm.
        credits: The invited members and their work, including this peer and those that are offline.
        auxiliaries: Number of auxiliary peers among `peers`.
        names: The names of the invited ones among `peers`, keyed by peer id.
    """

    time_s: float
    count: int
    peers: tuple[Member, ...]
    credits: tuple[Credit, ...] = ()
    auxiliaries: int = 0
    names: dict[str, str] = field(default_factory=dict)


_JSON = TypeAdapter(PeerList)


def write(path: Path, known: PeerList) -> None:
    """Atomically write a peer list to a file.

    Raises:
        OSError: If the file cannot be written.
    """
    text = _JSON.dump_json(known, exclude={"peers": {"__all__": {"signed", "ticket"}}})
    # Durability is not required because the file is rewritten every few seconds.
    files.write_atomically(path, text, lasting=False)


def read(path: Path) -> PeerList | None:
    """Read a peer list from a file, or return None if the file is missing or invalid."""
    with suppress(OSError, ValueError):
        return _JSON.validate_json(path.read_bytes())
    return None


def require_compatible(members: Sequence[Member]) -> None:
    """Check that at least one live member uses a compatible protocol version.

    The check passes if there are no live members.

    Raises:
        ConfigError: If all live members use a different protocol version. The error message includes both versions.
    """
    if (version := _foreign_version(members)) is not None:
        raise ConfigError(describe_swarm_version(version))


def _foreign_version(members: Sequence[Member]) -> Version | None:
    """Return the median version of the live members if all of them are incompatible with this peer.

    Returns:
        The median version, or None if there are no live members or at least one of them is compatible.
    """
    versions = [member.version for member in members if member.addresses]
    return median_low(versions) if versions and not any(each.is_compatible for each in versions) else None


TICK_S = 1.0
MAX_TICKETS = 1024

REFRESHES_PER_ROLL_CALL = 8
"""In a large swarm, every this many refreshes look up all voters, so that those who have left can be forgotten."""


class _Groups(NamedTuple):
    """Live records and an access list, and the properties of `MemberList` that follow from them."""

    records: tuple[Member, ...]
    access: AccessList
    admitted: list[Member]
    live: list[Member]
    trainers: list[Member]
    auxiliaries: list[Member]

    @classmethod
    def of(cls, records: tuple[Member, ...], access: AccessList) -> _Groups:
        admitted = [each for each in records if access.check(each.peer_id) is None]
        live = [each for each in admitted if each.version.is_compatible]
        trainers = [each for each in live if each.peer_id not in access.auxiliaries]
        auxiliaries = [each for each in live if each.peer_id in access.auxiliaries]
        return cls(records, access, admitted, live, trainers, auxiliaries)


class MemberList:
    """Publishes this peer's record and maintains a random sample of the live members of its run.

    Args:
        network: The network used to publish and read records.
        run: The run whose members are tracked. Records without a valid ticket are ignored.
        amendments: The store that provides the access list. Members that are denied access are omitted.
        file: Path to which the member list is written for other processes on this machine.
        is_client: If True, include the member whose peer id equals `network.peer_id`. This is needed because a client
            can share the identity of a running peer.

    Attributes:
        definition: The run.
        ticket: The proof that this peer has the join link. The first message of each stream must carry it.
        work_of: Function that returns the work of a peer id. A peer sets it to the count of its model. By default, it
            returns what the last record of an invited member has reported.
        annotate: Function that completes the claims of each record that this peer publishes.
        quorum: The members that are entitled to vote, as of the last refresh.
        listeners: Functions that are called whenever records have been read from the DHT.
    """

    def __init__(
        self,
        network: Network,
        run: Run,
        amendments: AmendmentStore | None = None,
        file: Path | None = None,
        is_client: bool = False,
    ) -> None:
        self.amendments = amendments or AmendmentStore(run)
        self.network = network
        self.definition = run
        self._file = file
        self.run_id = run.run_id
        self.peer_id = network.peer_id
        self.ticket = run.ticket(network.peer_id)
        self._own = Member(run.run_id, network.peer_id, (), 0, 0, 0.0, ticket=self.ticket)
        self._reported_work: dict[str, int] = {}
        self.work_of: Callable[[str], int] = lambda peer_id: self._reported_work.get(peer_id, 0)
        self.annotate: Callable[[Claims], Claims] = lambda claims: claims
        self._has_ticket = lru_cache(MAX_TICKETS)(lambda peer_id, ticket: run.check_ticket(peer_id, ticket) is None)
        random = runtime.rng()
        self._sample = PeerSample("" if is_client else network.peer_id, random)
        self._last_groups = _Groups.of((), AccessList())
        self._is_client = is_client
        self.quorum = Quorum(random.getrandbits(32))
        self._reached_s: float | None = None  # when the public node answered, if it did at the last refresh
        self.listeners: list[Callable[[], None]] = []
        self._warned_of_newer = set[bool]()

    @property
    def amendment(self) -> Amendment:
        """The newest known amendment of the run."""
        return self.amendments.current

    @property
    def credits(self) -> tuple[Credit, ...]:
        """See `PeerList`."""
        return count_credits(self.amendment.access, self.work_of)

    @property
    def live(self) -> list[Member]:
        """The other live members that use a compatible version, or a random sample of them in a large swarm."""
        return list(self._groups.live)

    @property
    def trainers(self) -> list[Member]:
        """The members in `live` that are not auxiliary peers."""
        return list(self._groups.trainers)

    @property
    def auxiliaries(self) -> list[Member]:
        """The other auxiliary peers that are live."""
        return list(self._groups.auxiliaries)

    def is_auxiliary(self, peer_id: str) -> bool:
        """Return whether the organizer has appointed a peer as an auxiliary peer. Such a peer is not in the quorum."""
        return peer_id in self.amendment.access.auxiliaries

    @property
    def auxiliary_ids(self) -> list[str]:
        """The ids of the auxiliary peers that have not been dismissed."""
        return [each for each in self.amendment.access.auxiliaries if self.check_access(each) is None]

    @property
    def live_voters(self) -> list[Member]:
        """The live members of the quorum in its secret order, after a rollback's donor and the auxiliary peers."""
        live = {member.peer_id: member for member in self.live}
        return [live[peer_id] for peer_id in self._voter_ids if peer_id in live]

    @property
    def _voter_ids(self) -> list[str]:
        rollback = self.amendment.rollback
        return list(dict.fromkeys([*([rollback.donor] if rollback else []), *self.auxiliary_ids, *self.quorum.known]))

    @property
    def admitted(self) -> list[Member]:
        """Like `live`, but with the members of all versions, which can still exchange amendments."""
        return list(self._groups.admitted)

    @property
    def _groups(self) -> _Groups:
        """The live members. Each offer reads them many times, so they are grouped anew only after a change."""
        records = self._sample.live(self.now())
        access = self.amendment.access
        groups = self._last_groups
        if groups.records is not records or groups.access is not access:
            groups = self._last_groups = _Groups.of(records, access)
        return groups

    @property
    def knows_all(self) -> bool:
        """Whether `live` contains all members rather than a sample."""
        return self._size.is_counted

    @property
    def count(self) -> int:
        """The number of other live members that train. It is an estimate if only a sample of them is tracked."""
        groups = self._groups
        size = self._size
        live = len(groups.live)
        compatible_share = live / len(groups.admitted) if groups.admitted else 1.0
        count = live if size.is_counted else max(live, round(compatible_share * (size.size - 1)))
        return count - len(groups.auxiliaries)

    @property
    def record_age_s(self) -> float:
        """Maximum age of a live member's record, in seconds."""
        return greatest_age_s(self._size.size)

    @property
    def expected_rounds(self) -> int:
        """The expected number of rounds, computed as the median of `Run.expected_rounds` over the live members."""
        states = [member.summary for member in self.live] or [StateSummary()]
        return median_low(self.definition.expected_rounds(self.amendment, each.round, each.tokens) for each in states)

    def now(self) -> float:
        """Return the DHT's current time as a Unix timestamp. This time determines when records expire."""
        return self.network.now()

    async def dial(self, member: Member) -> Stream:
        """Open a stream to a member, using its first reachable address.

        Raises:
            Unreachable: If none of the member's addresses is reachable.
        """
        return await dial_any(self.network, member.addresses)

    async def request(self, member: Member, message: Message, timeout_s: float) -> Message | None:
        """Send a message on a new stream and return the member's response, or None if there is no response.

        Raises:
            Unreachable: If the member cannot be reached or does not respond within the timeout.
        """
        message.ticket = self.ticket
        async with open_request(self.network, member, message, timeout_s) as stream:
            return await stream.receive(timeout_s)

    async def refresh(self, voters: bool = False) -> list[Member]:
        """Read a sample of records from the DHT, and those of all voters if requested, and return the live members."""
        self._size.is_member = self._is_member
        is_complete = voters or self.knows_all
        if not voters or self.knows_all:
            records = await self.network.members(self.run_id, including=self.auxiliary_ids)
        else:
            everyone = self._size.size <= 2 * MAX_VOTERS
            records = await self.network.members(self.run_id, everyone, () if everyone else self._voter_ids)
        for each in self._add(records):
            if each.addresses and each.peer_id in self.amendment.access.invited:
                self._reported_work[each.peer_id] = each.claims.work
        known = [each for each in self._sample.records(self.now()) if each.version.is_compatible]
        admitted = [each for each in known if self._has_vote(each)]
        quorum = self.quorum.without(lambda peer_id, _: not self.may_vote(peer_id))
        self.quorum = quorum.observe(admitted, self.now(), self.count + 1, is_complete)
        await self._count_absence()
        for listener in self.listeners:
            listener()
        return self.live

    async def find_last_records(self) -> list[Member]:
        """Return the last record of each other member, online or not, starting with the most tokens.

        A record was written `LIFE_S` before its `expires_s`. See `Network.last_records`. Members that have ended the
        run are added to the quorum, which is how this peer learns of an end that it has missed.
        """
        others = [each for each in await self.network.last_records(self.run_id) if each.peer_id != self.peer_id]
        members = [each for each in others if each.version.is_compatible and self._is_member(each)]
        finishers = [each for each in members if self.is_finisher(each.summary) and self._has_vote(each)]
        self.quorum = self.quorum.observe(finishers, self.now(), self.count + 1, is_complete=False)
        return sorted(members, key=lambda each: each.summary.tokens, reverse=True)

    def is_finisher(self, summary: StateSummary) -> bool:
        """Return whether a summary describes the final model of the run, as the run is amended now."""
        return find_standing(summary, self.definition, self.amendment) is Standing.FINAL

    def is_current(self, record: Member) -> bool:
        """Return whether a record has the latest rollback, and progress that the time allows."""
        is_possible = self.is_possible(record.summary, record.expires_s - LIFE_S)
        return is_possible and record.summary.generation == self.amendment.generation

    def select_finishers(self, records: Iterable[Member]) -> dict[str, StateSummary]:
        """Return the models on which the writers of some records have ended the run, keyed by peer id."""
        current = filter(self.is_current, records)
        return {each.peer_id: each.summary for each in current if self.is_finisher(each.summary)}

    def find_voters(self, own: StateSummary) -> Quorum:
        """Return the quorum without the members whose final averaging no longer concerns a peer in this state."""
        return self.quorum.without(lambda _, other: is_superseded(other, own, self.definition, self.amendment))

    def find_finishers(self, own: StateSummary, origin: Projection) -> dict[str, StateSummary]:
        """Return the members and the auxiliary peers that hold the model on which the run has ended, if it has."""
        summaries = {name: each.summary for name, each in self.find_voters(own).known.items()}
        summaries |= {each.peer_id: each.summary for each in self.auxiliaries if self.is_finisher(each.summary)}
        return find_finishers(summaries, origin)

    async def _count_absence(self) -> None:
        """Count the time since the last refresh against silent members, if the public node answered then and now."""
        if not (self.quorum.select(Presence.SILENT, Presence.MISSING) and await self.network.ping_public_node()):
            self._reached_s = None
            return
        now_s = runtime.monotonic()
        elapsed_s = 0.0 if self._reached_s is None else now_s - self._reached_s
        self._reached_s = now_s
        was_away = elapsed_s > LIFE_S
        self.quorum = self.quorum.count_absence(0.0 if was_away else elapsed_s)

    async def check_versions(self, has_checkpoint: bool = False) -> None:
        """Explain why no compatible peer is found. Versions are self-reported, so this check must not stop a peer.

        Args:
            has_checkpoint: Whether this peer can resume from a local checkpoint. A peer with a checkpoint is allowed to
                upgrade before the rest of the swarm.

        Raises:
            ConfigError: If only incompatible members are found. No error is raised if these members use an older
                version and `has_checkpoint` is True.
        """
        # A random sample may miss the compatible members, so read all records in that case.
        if not await self.refresh() and self.admitted and not self.knows_all:
            self._add(await self.network.members(self.run_id, everyone=True))
        version = _foreign_version(self.admitted)
        if version is not None and (version.protocol > PROTOCOL or not has_checkpoint):
            raise ConfigError(describe_swarm_version(version))

    def warn_of_other_versions(self) -> None:
        """Log at most one warning about older peers and one about newer peers."""
        for member in self.admitted:
            is_newer = member.version.protocol > PROTOCOL
            if not member.version.is_compatible and is_newer not in self._warned_of_newer:
                self._warned_of_newer.add(is_newer)
                who = f"training continues without peers such as {member.peer_id[:8]}: they"
                logger.warning(describe_skew(member.version, who))

    def records_for_partner(self) -> list[bytes]:
        """Return the signed records to forward to an exchange partner.

        The list is empty if the swarm is small enough for this peer to track all members.
        """
        return [] if self.knows_all else [record.signed for record in self._sample.select(self.now())]

    def add_records(self, signed: Sequence[bytes], partner: str) -> None:
        """Validate and add the records received from a partner."""
        records = [self.network.open_record(each) for each in signed[:MAX_PER_PARTNER]]
        self._add([record for record in records if record is not None and record.run_id == self.run_id], partner)

    def _add(self, records: Sequence[Member], partner: str = "") -> list[Member]:
        """Add the records of admitted members to the sample, and return them."""
        valid = [each for each in records if self._is_member(each)]
        self._sample.add(valid, self.now(), partner)
        return valid

    async def publish(self, round: int, shard: int, claims: Claims | None = None) -> bool:
        """Publish this peer's record and return whether the DHT accepted it."""
        self._own = replace(
            self._own,
            addresses=self.network.addresses,
            round=round,
            shard=shard,
            expires_s=self._next_expiry(),
            claims=self.annotate(claims or Claims()),
            node=next(iter(self.network.bootstraps), ""),
            swarm_size=self._size.size,
        )
        return await self.network.publish(self._own)

    async def withdraw(self, summary: StateSummary | None = None) -> None:
        """Replace this peer's record with a tombstone, which holds only the given summary of its last state."""
        summary = summary or StateSummary(round=self._own.round)
        claims = self.annotate(Claims(state=summary))
        await self.network.withdraw(replace(self._own, round=summary.round, claims=claims))

    async def run(self, progress: Callable[[], tuple[int, int]], claims: Callable[[], Claims] = Claims) -> None:
        """Periodically publish this peer's record and refresh the member list until canceled.

        The record is also published as soon as the round or shard returned by `progress` changes.
        """
        for refreshes in itertools.count():
            published = progress()
            # Read before publishing, because publishing would overwrite the record of another peer that uses the same
            # key.
            await self.refresh(voters=refreshes % REFRESHES_PER_ROLL_CALL == 0)
            await self.publish(*published, claims())
            await self._write_file()
            self.warn_of_other_versions()
            for _ in range(int(refresh_interval_s(self._size.size) / TICK_S)):
                await asyncio.sleep(TICK_S)
                if not self.live:
                    await self.refresh()
                if progress() != published:
                    published = progress()
                    await self.publish(*published, claims())

    # ------------------------------------------------------------------ access

    def check_access(self, peer_id: str) -> Refusal | None:
        """Return a refusal if the access list excludes the peer, or None if the peer is admitted."""
        return self.amendments.check(peer_id)

    def is_possible(self, summary: StateSummary, written_s: float = math.inf) -> bool:
        """Return whether the time from the run's signed start until a summary was written allows its progress.

        A start that lies in the future is wrong, and bounds nothing.
        """
        start_s = self.definition.start_s(self.amendment)
        if not 0 < start_s <= self.now() + CLOCK_SLACK_S:
            return True
        needed_s = self.definition.min_seconds(self.amendment, summary.round, summary.tokens)
        return needed_s <= max(0.0, min(written_s, self.now()) - start_s) + CLOCK_SLACK_S

    def may_vote(self, peer_id: str) -> bool:
        """Return whether a peer is admitted, and is not an auxiliary peer."""
        return self.check_access(peer_id) is None and not self.is_auxiliary(peer_id)

    def _has_vote(self, record: Member) -> bool:
        """Return whether a record counts in the quorum. A final model counts only if there has been time for it."""
        is_premature = record.summary.stage is Stage.FINAL and not self.is_possible(
            record.summary, record.expires_s - LIFE_S
        )
        return self.may_vote(record.peer_id) and not is_premature

    async def refresh_amendment(self) -> bool:
        """Fetch the amendment from other peers and return whether it changed."""
        is_first = self._is_client and not self.amendments.refreshed
        return await self.amendments.refresh(self.network, thorough=is_first)

    # ------------------------------------------------------------------

    @property
    def _size(self) -> SwarmSize:
        return self.network.swarm_size(self.run_id)

    def _is_member(self, record: Member) -> bool:
        return self._has_ticket(record.peer_id, record.ticket) and self.check_access(record.peer_id) is None

    def _next_expiry(self) -> float:
        """Return the expiry time of a new record.

        The DHT accepts a new record only if it expires later than the previous record.
        """
        now_s, last_s = self.now(), self._own.expires_s
        return max(now_s + LIFE_S, last_s + 0.001 if last_s < now_s + LONGEST_LIFE_S else 0.0)

    def snapshot(self) -> PeerList:
        """Return the live members, with times on the local clock."""
        now_s = runtime.time()
        ahead_s = now_s - self.now()
        peers = tuple(replace(member, expires_s=member.expires_s + ahead_s) for member in self.live)
        invited = self.amendment.access.invited
        names = {each.peer_id: invited[each.peer_id] for each in peers if each.peer_id in invited}
        return PeerList(now_s, self.count, peers, self.credits, len(self.auxiliaries), names)

    async def _write_file(self) -> None:
        if self._file is not None:
            with suppress(OSError):  # ignore write errors, such as a full disk
                await asyncio.to_thread(write, self._file, self.snapshot())
