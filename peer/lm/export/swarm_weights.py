"""Download the models of randomly chosen peers, compare them, and return their robust average.

What a peer reports about itself can exclude that peer, but never makes it more likely to be chosen.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median_low

from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.lm.export.agreement import average, find_agreement, median_shares, relative_distance
from peer.lm.export.model_source import MIN_PEERS, Measurement, ModelSource, PeerReport
from peer.lm.export.verification import Verifier
from peer.lm.manifest import Manifest
from peer.membership.credits import count_credits
from peer.membership.member_list import MemberList
from peer.membership.quorum import Vote, count_votes
from peer.net.base import Network
from peer.net.client import ClientOptions, client_session
from peer.net.records.member import Member
from peer.net.records.work_counter import WorkCounter
from peer.replica.state import Tensors, state_of
from peer.run.access import AccessList
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.statesync.blocks import BlockLayout
from peer.statesync.download import Download
from peer.statesync.state_file import StateFile, file_bytes
from peer.statesync.transfer import SLOW_TIMEOUT_S
from peer.system import files, runtime
from peer.system.progress import activity
from peer.system.units import counted, duration, size

logger = logging.getLogger(__name__)

POLL_S = 1.0
SEARCH_S = 20.0
"""Timeout, in seconds, for the DHT search. After this time, the peers found so far are used."""

SIGMAS = 2.2
"""See `peer.membership.quorum.SIGMAS`. Each vote is a download, so this is the most that five unanimous ones exceed."""

MAX_MODELS = 15

MAX_FAILURES = 64
"""Number of failed downloads after which no more peers are asked."""

PATIENCE_S, USUAL_BITS_PER_S = 10.0, 20e6
"""A download is overdue after `PATIENCE_S` seconds plus the time that it would take at `USUAL_BITS_PER_S`."""

MAX_CONCURRENT = 2
"""Maximum number of concurrent downloads. A second download starts only if the first one is overdue."""

SLOWEST_BITS_PER_S = 5e5
"""A download is abandoned once it has fallen `SLOW_TIMEOUT_S` seconds behind this rate."""


@dataclass(frozen=True)
class _Candidate:
    """A downloaded model. Its tensors are mapped from a temporary file, and its round and tokens are self-reported."""

    peer_id: str
    round: int
    tokens: int
    weights: Tensors
    counter: WorkCounter


@dataclass
class _Comparison:
    """The downloaded models with their losses and pairwise distances. Broken models take no part in the decision."""

    verifier: Verifier | None
    candidates: list[_Candidate] = field(default_factory=list)
    measurements: list[Measurement | None] = field(default_factory=list)
    distances: list[list[float]] = field(default_factory=list)
    broken: list[PeerReport] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.candidates) + len(self.broken)

    def add(self, new: _Candidate) -> None:
        """Measure a model and compare it with the previous models."""
        measurement = self.verifier.measure(new.weights) if self.verifier else None
        loss = f" with a validation loss of {measurement}" if measurement else ""
        logger.info(f"peer {new.peer_id[:8]} sent weights{loss}")
        if measurement and measurement.is_broken:
            self.broken.append(PeerReport(new.peer_id, new.round, new.tokens, measurement.loss, agrees=False))
            return
        row = [relative_distance(new.weights, each.weights) for each in self.candidates]
        for others, distance in zip(self.distances, row, strict=True):
            others.append(distance)
        self.distances.append([*row, 0.0])
        self.candidates.append(new)
        self.measurements.append(measurement)

    @property
    def agreeing(self) -> list[int]:
        """Indices of the candidates that agree."""
        return find_agreement(self.distances)

    def combine(self, asked: int, vote: Vote, access: AccessList) -> ModelSource:
        """Return the geometric median of the models that agree, and credit each member with the median of its counts.

        Raises:
            ConfigError: If the result is clearly worse than the baseline, although none of the models is.
        """
        agreeing = self.agreeing
        weights = self.candidates[agreeing[0]].weights
        measurement = self.measurements[agreeing[0]]
        origin = "the model of 1 peer"
        if len(agreeing) > 1:
            distances = [[self.distances[one][other] for other in agreeing] for one in agreeing]
            weights = average([self.candidates[index].weights for index in agreeing], median_shares(distances))
            measurement = self.verifier.measure(weights) if self.verifier else None
            spread = max(map(max, distances))
            origin = f"the average of {len(agreeing)} peers whose weights differ by up to {spread:.2%}"
        if measurement and measurement.is_broken:
            raise ConfigError(f"{origin} is unusable; try again later, or export the checkpoint of a peer")
        reports = [
            PeerReport(each.peer_id, each.round, each.tokens, measured.loss if measured else None, index in agreeing)
            for index, (each, measured) in enumerate(zip(self.candidates, self.measurements, strict=True))
        ]
        round = median_low(each.round for each in reports if vote.is_majority or each.agrees)
        counters = [self.candidates[index].counter for index in agreeing]
        credits = count_credits(access, lambda peer_id: median_low(each.work_of(peer_id) for each in counters))
        peers = (*reports, *self.broken)
        return ModelSource(weights, round, origin, measurement, peers=peers, asked=asked, vote=vote, credits=credits)


class WeightsFetcher:
    """Downloads the models of random peers until enough of them agree.

    Args:
        run: The definition of the run.
        layout: The exact layout of the model's tensors.
        members: The run's member list.
        verifier: Measures each model. If None, the models are only compared with each other.
        folder: An existing folder for temporary files, which take 4 bytes per parameter for each peer.
        search_s: Time to wait for more peers to appear in the DHT.
    """

    def __init__(
        self,
        run: Run,
        layout: BlockLayout,
        members: MemberList,
        verifier: Verifier | None,
        folder: Path,
        search_s: float = SEARCH_S,
    ) -> None:
        self._run = run
        self._members = members
        self._folder = folder
        self._layout = layout
        self._search_end_s = runtime.monotonic() + search_s
        self._comparison = _Comparison(verifier)
        self._asked: set[str] = set()
        self._failures: dict[str, str] = {}
        self._downloads: dict[asyncio.Task[_Candidate], str] = {}

    async def fetch(self, count: int | None = None) -> ModelSource:
        """Return the robust average of a majority of the sampled peers, or else that of the largest group.

        Args:
            count: If None, peers are asked until those that agree are a majority of the swarm beyond the sampling
                error, which takes five if all agree. Otherwise, `count` peers that agree are enough if they are a
                majority of those that were asked, and at most 2 × `count` + 1 models are downloaded. The number of
                models is odd, unless no peer is left.

        Raises:
            Unreachable: If no peer sends its weights, or if most peers have not applied the latest rollback.
            ConfigError: If all models are clearly worse than the baseline, or if the disk is full.
        """
        try:
            await self._collect(count)
        finally:
            for download in self._downloads:
                download.cancel()
            await asyncio.gather(*self._downloads, return_exceptions=True)
        if self._comparison.candidates:
            return await asyncio.to_thread(
                self._comparison.combine,
                len(self._asked),
                self._vote(is_sample=not count),
                self._members.amendment.access,
            )
        if broken := self._comparison.broken:
            raise ConfigError(
                f"the weights from {counted(len(broken), 'peer')} are clearly worse than an untrained model; try again "
                "later, or ask the organizer for a checkpoint. To skip this check, add --no-eval"
            )
        why = "; ".join(f"{peer_id[:8]}: {detail}" for peer_id, detail in self._failures.items())
        raise Unreachable(
            f"no peer of run {self._run.run_id} sent its weights ({why or 'none was found'}); check the join link "
            "or --bootstrap. If the run has ended, ask a participant to serve the model with: peer join --serve"
        )

    async def _collect(self, count: int | None) -> None:
        overdue_s = PATIENCE_S + 8 * self._layout.size_bytes / USUAL_BITS_PER_S
        is_overdue = False
        while len(self._comparison) < (2 * count + 1 if count else MAX_MODELS) and not self._is_decided(count):
            if len(self._downloads) < (MAX_CONCURRENT if is_overdue else 1):
                if member := await self._choose_peer():
                    self._asked.add(member.peer_id)
                    self._downloads[asyncio.create_task(self._download(member))] = member.peer_id
                elif not self._downloads or self._vote(is_sample=not count).is_majority:
                    for peer_id in self._downloads.values():
                        logger.info(f"skipping peer {peer_id[:8]}: it is slow, and a majority already agrees")
                    return
            done, _ = await asyncio.wait(self._downloads, timeout=overdue_s, return_when=asyncio.FIRST_COMPLETED)
            is_overdue = is_overdue or not done
            for download in done:
                peer_id = self._downloads.pop(download)
                try:
                    await asyncio.to_thread(self._comparison.add, download.result())
                except (ProtocolError, Unreachable) as error:
                    self._failures[peer_id] = str(error)
                    logger.info(f"skipping peer {peer_id[:8]}: {error}")
            is_overdue = is_overdue and bool(self._downloads)

    def _vote(self, is_sample: bool) -> Vote:
        """Return the vote on the models that agree. A peer that has been asked counts even if it has sent nothing."""
        found = self._comparison
        agreeing = found.agreeing
        ballots = {each.peer_id: index in agreeing for index, each in enumerate(found.candidates)}
        return count_votes({**dict.fromkeys(self._asked), **ballots}, self._members.count if is_sample else 0, SIGMAS)

    def _is_decided(self, count: int | None) -> bool:
        vote = self._vote(is_sample=not count)
        # Two halves that differ would count as models that agree, because no smaller radius contains a majority.
        is_odd = len(self._comparison.candidates) % 2 == 1
        return vote.is_majority and is_odd and len(vote.holders) >= (count or MIN_PEERS)

    @property
    def _generation(self) -> int:
        return self._members.amendment.generation

    async def _choose_peer(self) -> Member | None:
        """Return a random peer that has not been asked yet, or None if none appears before the search ends.

        Raises:
            Unreachable: If most peers are not at the generation of the latest rollback. Choosing among the others would
                favor a peer that falsely reports this generation.
        """
        has_waited = False
        while len(self._failures) < MAX_FAILURES:
            live = await self._members.refresh()
            if not live and not self._asked:
                await self._members.check_versions()
            current = [member for member in live if member.summary.generation == self._generation]
            is_rolling_back = count_votes({each.peer_id: each not in current for each in live}).is_majority
            unasked = [member for member in current if member.peer_id not in self._asked]
            if unasked and not is_rolling_back:
                return runtime.rng().choice(unasked)
            if (left_s := self._search_end_s - runtime.monotonic()) <= 0:
                if is_rolling_back:
                    raise Unreachable("most peers have not applied the latest rollback; try again in a few minutes")
                break
            if self._asked and not has_waited:
                logger.info("waiting up to %s for another peer to compare with", duration(left_s))
            has_waited = True
            await asyncio.sleep(POLL_S)
        return None

    async def _download(self, member: Member) -> _Candidate:
        """Download a model and map it from a deleted file, so that the system can evict it from memory."""
        try:
            with files.scratch_folder(str(self._folder)) as folder:
                download = await self._fill(StateFile(folder / "weights", self._layout), member)
                state = await asyncio.to_thread(download.state, member)
        except OSError as error:
            advice = files.disk_error_advice(error, self._folder, file_bytes(self._layout))
            raise ConfigError(f"cannot store the downloaded weights: {advice}") from error
        if state.generation != self._generation:
            raise ProtocolError("rollback", "the peer's weights do not match the latest rollback")
        return _Candidate(
            member.peer_id, state.round, download.headers[member.peer_id].tokens, state.model_tensors, state.counter
        )

    async def _fill(self, file: StateFile, member: Member) -> Download:
        clock = asyncio.get_running_loop().time
        received_bytes = 0

        def extend_deadline(donor: Member, done_bytes: int) -> None:
            nonlocal received_bytes
            # A donor that starts over earns no time for the bytes that it has sent before.
            if done_bytes > received_bytes and not deadline.expired():
                earned_s = 8 * (done_bytes - received_bytes) / SLOWEST_BITS_PER_S
                received_bytes = done_bytes
                deadline.reschedule(min((deadline.when() or 0.0) + earned_s, clock() + SLOW_TIMEOUT_S))

        def describe() -> str:
            done = f"{size(received_bytes)} of {size(self._layout.size_bytes)}"
            return f"downloading from peer {member.peer_id[:8]}: {done}"

        download = Download(self._members.network, self._run, file, extend_deadline)
        try:
            async with asyncio.timeout(SLOW_TIMEOUT_S) as deadline:
                with activity(describe):
                    await download.fetch_from(member)
        except TimeoutError:
            raise Unreachable("the peer sends its weights too slowly") from None
        return download


def export_layout(run: Manifest) -> BlockLayout:
    """Return the layout in which an export downloads a run's model."""
    return BlockLayout.of(state_of(run.build_on_meta(), with_frozen=not run.lora), is_exact=True)


def swarm_weights(
    run: Manifest,
    count: int | None,
    options: ClientOptions,
    verifier: Verifier | None,
    folder: Path,
    amendment_file: Path | None = None,
) -> ModelSource:
    """Fetch a run's model from its peers without joining the run. See `WeightsFetcher` for the arguments.

    Peers that the amendment in `amendment_file` excludes are not asked, even if no other peer is online.

    Raises:
        PeerError: If no usable weights can be downloaded.
    """
    logger.info(f"looking for peers of run {run.run_id} ({run.name})")

    async def fetch(network: Network) -> ModelSource:
        members = MemberList(network, run, AmendmentStore(run, amendment_file), is_client=True)
        await members.refresh_amendment()
        if options.identity and options.identity.peer_id not in members.amendment.access.invited:
            raise Unreachable("no peer has sent an access list that contains your invitation; try again later")
        return await WeightsFetcher(run, export_layout(run), members, verifier, folder).fetch(count)

    return client_session(options, fetch)
