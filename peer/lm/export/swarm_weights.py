"""Download a run's model from one of its peers.

If the run has ended, that is the model on which it has ended, and no other. Until then, it is the model with the most
work that the time allows and that does not measure as broken.
"""

import asyncio
import logging
from collections.abc import Mapping
from pathlib import Path

from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.lm.export.model_source import ModelSource
from peer.lm.export.verification import Verifier
from peer.lm.manifest import Manifest
from peer.membership.credits import count_credits
from peer.membership.final_model import find_finishers, find_standing
from peer.membership.member_list import MemberList
from peer.net.base import Network
from peer.net.client import ClientOptions, client_session
from peer.net.records.liveness import is_fresh
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary, check_partner
from peer.progress.fingerprint import MAX_DISTANCE, SIZE, Projection
from peer.progress.stage import Standing
from peer.replica.fingerprinting import measure_fingerprint
from peer.replica.state import State, state_of
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.statesync.blocks import BlockLayout
from peer.statesync.download import Download
from peer.statesync.offline_models import find_offline_model
from peer.statesync.state_file import StateFile, file_bytes
from peer.statesync.transfer import SLOW_TIMEOUT_S
from peer.system import files, runtime
from peer.system.progress import activity
from peer.system.units import counted, size

logger = logging.getLogger(__name__)

POLL_S = 1.0
SEARCH_S = 20.0
"""Time for which the export waits for a peer that has the model to appear in the DHT."""

MAX_FAILURES = 64
"""Number of failed downloads after which no more peers are asked."""

MAX_NAMED = 5

SLOWEST_BITS_PER_S = 5e5
"""A download is abandoned once it has fallen `SLOW_TIMEOUT_S` seconds behind this rate."""

NO_ORIGIN = (0.0,) * SIZE
"""Stands in for the projection of the initial weights, which arrives only with a download."""


def holds_final_model(state: State, finishers: Mapping[str, StateSummary]) -> bool:
    """Return whether weights match the fingerprint of the model that most of the given finishers hold."""
    origin = state.origin or NO_ORIGIN
    # The frozen tensors are not measured, because a download may omit them.
    measured = StateSummary(fingerprint=measure_fingerprint(state, NO_ORIGIN))
    return any(each.distance(measured, origin) <= MAX_DISTANCE for each in find_finishers(finishers, origin).values())


class WeightsFetcher:
    """Downloads a run's model from one peer after another, until one has sent it.

    Args:
        run: The definition of the run.
        layout: The exact layout of the model's tensors.
        members: The run's member list.
        verifier: Measures the model, or None to skip that.
        folder: An existing folder for a temporary file, which takes 4 bytes per parameter.
        search_s: See `SEARCH_S`.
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
        self._layout = layout
        self._members = members
        self._verifier = verifier
        self._folder = folder
        self._search_end_s = runtime.monotonic() + search_s
        self._finishers: dict[str, StateSummary] = {}  # the models on which members have ended the run
        self._records: list[Member] = []
        self._origin: Projection = NO_ORIGIN
        self._failures: dict[str, str] = {}
        self._broken = 0

    async def fetch(self) -> ModelSource:
        """Return the run's model.

        Raises:
            Unreachable: If no peer sends it.
            ConfigError: If it is clearly worse than the baseline, or if the disk is full.
        """
        while len(self._failures) < MAX_FAILURES and (donor := await self._find_donor()):
            try:
                return await self._fetch_from(donor)
            except (ProtocolError, Unreachable) as error:
                self._failures[donor.peer_id] = str(error)
                logger.info(f"skipping peer {donor.peer_id[:8]}: {error}")
        raise self._explain_failure()

    async def _find_donor(self) -> Member | None:
        """Return the best peer that has not been asked yet, or None if none appears before the search ends."""
        members = self._members
        while True:
            live = await members.refresh(voters=True)
            if not live and not self._failures:
                await members.check_versions()
            self._records = [*await members.find_last_records(), *live]
            self._finishers = members.select_finishers(self._records)
            if donor := self._choose_donor([each for each in live if each.peer_id not in self._failures]):
                return donor
            if self._broken or runtime.monotonic() >= self._search_end_s:
                return None
            await asyncio.sleep(POLL_S)

    def _choose_donor(self, live: list[Member]) -> Member | None:
        members = self._members
        donors = [each for each in live if members.is_current(each)]
        if final := find_finishers(self._finishers, self._origin).values():
            donors = [
                donor for donor in donors if any(each.has_same_model(donor.summary, self._origin) for each in final)
            ]
        if not donors:
            return None
        best = max(donors, key=lambda each: (is_fresh(each, members.now()), each.summary.tokens))
        # An auxiliary peer averages with all members and takes no steps, so it is the closest to their mean.
        for each in donors:
            is_same = check_partner(best.summary, each.summary) is None and each.summary.weights == best.summary.weights
            if members.is_auxiliary(each.peer_id) and is_same and not best.summary.is_far_ahead_of(each.summary):
                return each
        return best

    async def _fetch_from(self, donor: Member) -> ModelSource:
        state = await self._download(donor)
        name = f"peer {donor.peer_id[:8]}"
        if self._finishers:
            await self._check_final(state)
            standing = Standing.FINAL
            origin = f"the model on which the peers ended, from {name}"
        else:
            standing = find_standing(donor.summary, self._run, self._members.amendment)
            origin = f"the current model of {name}"
            self._warn_of_offline_model(donor)
        measurement = await asyncio.to_thread(self._verifier.measure, state.model_tensors) if self._verifier else None
        if measurement and measurement.is_broken:
            self._broken += 1
            if standing is Standing.FINAL:  # The other holders have the same weights.
                raise self._explain_failure()
            raise ProtocolError("diverged", f"its weights have a validation loss of {measurement}")
        amendment = self._members.amendment
        credits = count_credits(amendment.access, state.counter.work_of)
        return ModelSource(
            state.model_tensors,
            state.round,
            origin,
            measurement,
            credits=credits,
            standing=standing,
            amendment=amendment,
        )

    def _warn_of_offline_model(self, donor: Member) -> None:
        members = self._members
        absent = [each for each in self._records if not (each.addresses and is_fresh(each, members.now()))]
        if holder := find_offline_model(list(filter(members.is_current, absent)), [donor.summary]):
            name = members.amendment.access.invited.get(holder.peer_id, f"peer {holder.peer_id[:8]}")
            logger.warning(f"{name} is offline with more work (round {holder.round}); export again when they are back")

    async def _check_final(self, state: State) -> None:
        """Raise `ProtocolError` unless downloaded weights match the recorded fingerprint of the final model."""
        self._origin = state.origin or NO_ORIGIN
        if not await asyncio.to_thread(holds_final_model, state, self._finishers):
            raise ProtocolError("malformed", "its weights are not those on which the run has ended")

    def _explain_failure(self) -> ConfigError | Unreachable:
        if self._broken:
            return ConfigError(
                f"the weights from {counted(self._broken, 'peer')} are clearly worse than an untrained model; try "
                "again later, or ask the organizer for a checkpoint. To skip this check, add --no-eval"
            )
        why = "; ".join(f"{peer_id[:8]}: {detail}" for peer_id, detail in self._failures.items()) or "none was found"
        amendment = self._members.amendment
        if holders := list(find_finishers(self._finishers, self._origin))[:MAX_NAMED]:
            names = " or ".join(amendment.access.invited.get(each) or f"peer {each[:8]}" for each in holders)
            return Unreachable(
                f"run {self._run.run_id} has ended, but no peer sent its final model ({why}); ask {names} to serve it "
                "with: peer join --serve"
            )
        if (servers := amendment.access.auxiliary_addresses) and not self._failures:
            where = " or ".join(each.partition("/p2p/")[0] for each in servers)
            return Unreachable(
                f"neither the server at {where} nor a member is online with the model of run {self._run.run_id}; "
                "check that the server is running, or ask a member to run: peer join --serve"
            )
        wanted = "weights that follow the latest rollback" if amendment.rollback else "its weights"
        return Unreachable(
            f"no peer of run {self._run.run_id} sent {wanted} ({why}); check the join link or --bootstrap. If the run "
            "has ended, ask a participant to serve the model with: peer join --serve"
        )

    async def _download(self, member: Member) -> State:
        """Download a model and map it from a deleted file, so that the system can evict it from memory."""
        try:
            with files.scratch_folder(str(self._folder)) as folder:
                download = await self._fill(StateFile(folder / "weights", self._layout), member)
                return await asyncio.to_thread(download.state, member)
        except OSError as error:
            advice = files.disk_error_advice(error, self._folder, file_bytes(self._layout))
            raise ConfigError(f"cannot store the downloaded weights: {advice}") from error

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
        return await WeightsFetcher(run, export_layout(run), members, verifier, folder).fetch()

    return client_session(options, fetch)
