"""Download a model from several of its holders at once, and keep the partial download in the home folder."""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from cachetools import FIFOCache

from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.events import Skip, StateDownload
from peer.membership.member_list import MemberList
from peer.net.base import cancel_tasks
from peer.net.records.member import Member
from peer.net.records.summary import CLEAR_MARGIN
from peer.progress.stage import Stage
from peer.replica.replica import Replica
from peer.replica.state import State
from peer.statesync.blocks import BlockLayout
from peer.statesync.download import Download
from peer.statesync.state_file import StateFile, file_bytes
from peer.system import files, runtime
from peer.system.event_log import EventLog
from peer.system.home import Home
from peer.system.progress import log_progress
from peer.system.units import counted, duration, rate, size

MAX_CONCURRENT = 3
"""Maximum number of donors that send blocks at the same time."""

DOWNLOAD_TIMEOUT_S = 300.0
MIN_BITS_PER_S = 1e6
"""A donor's timeout is `DOWNLOAD_TIMEOUT_S` plus the time needed to transfer the state at `MIN_BITS_PER_S`.

The timeout doubles each time it expires, because this peer's own connection may be the bottleneck.
"""

MAX_DOUBLINGS = 4

MAX_GAP_LAGS = 4
"""A donor's stored blocks are discarded once the swarm is this many times `max_lag` rounds past the newest of them.

The state gets the donor's present count, so they are discarded sooner if they clearly lack part of that work.
"""

MAX_MISMATCHES = 8
PROGRESS_S = 2.0

_INVALID_STATE = ("malformed", "non-finite", "init-hash", "oversized", "shapes")

logger = logging.getLogger(__name__)


class Candidate(NamedTuple):
    """A downloaded state, whose tensors are mapped from a file.

    Attributes:
        donor: The donor whose round and identity the state carries.
        sources: Peer ids of all donors whose blocks the state contains.
        seconds: Duration of the download.
    """

    state: State
    donor: Member
    sources: frozenset[str]
    seconds: float


class StateFetcher:
    """Downloads states into `Home.download`.

    Args:
        reject: Function that is called with the id of a donor that has sent an invalid state.

    Attributes:
        busy_donors: Number of donors that were busy. The caller resets this number.
        downloaded: Fraction of the state that is present, rounded down to 0.01, or None unless a download is running.
        mismatches: Maps the ids of recent donors to a description of how their models differ from the local model.
    """

    def __init__(
        self, members: MemberList, replica: Replica, home: Home, events: EventLog, reject: Callable[[str], None]
    ) -> None:
        self._members = members
        self._replica = replica
        self._run = replica.run
        self._reject = reject
        self._home = home
        self._events = events
        self._file: StateFile | None = None
        self._preferred_donor = ""
        self._timeouts = 0
        self.busy_donors = 0
        self.downloaded: float | None = None
        self.mismatches = FIFOCache[str, str](MAX_MISMATCHES)

    @property
    def donor(self) -> str | None:
        """The id of the preferred donor of the last attempt, if the partial download has any of its blocks."""
        return self._preferred_donor if self._file and self._preferred_donor in self._file.donors else None

    async def delete(self) -> None:
        """Delete the partial or complete download, including one that an earlier process has left."""
        self._file = None
        with suppress(OSError):
            if self._home.download.exists():
                await asyncio.to_thread(self._home.download.unlink)

    async def fetch(self, donors: Sequence[Member], can_mix: bool) -> Candidate | None:
        """Return a state from the donors, or None if all of them fail.

        Args:
            donors: The peers to download from, in order of preference.
            can_mix: Whether the blocks of several donors may be combined.

        Raises:
            ConfigError: If the download cannot be stored.
        """
        remaining = list(donors)
        began_s = runtime.monotonic()
        while remaining:
            layout = self._choose_layout(remaining[0])
            try:
                if (found := await self._attempt(remaining, layout, can_mix)) is not None:
                    return Candidate(*found, runtime.monotonic() - began_s)
            except OSError as error:
                self._file = None
                advice = files.disk_error_advice(error, self._home.path, file_bytes(layout))
                raise ConfigError(f"cannot store the downloaded state: {advice}") from error
        return None

    # ------------------------------------------------------------------ what is downloaded from whom

    def _choose_layout(self, first: Member) -> BlockLayout:
        own = self._replica.state
        # No training follows that would remove the rounding errors from a finished model.
        is_over = first.summary.stage >= Stage.UNCONFIRMED or self._run.has_ended(
            self._members.amendment, first.round, first.summary.tokens
        )
        has_frozen = bool(own.fixed) and first.summary.init_hash == own.init_hash[:16]
        return BlockLayout.of(own, is_exact=is_over, skips_frozen=has_frozen)

    async def _open(self, first: Member, layout: BlockLayout, unlike: Collection[str]) -> StateFile:
        """Return the partial download of a donor's model, without outdated blocks and those of unusable donors."""
        model = f"{self._run.run_id} {first.summary.init_hash!a} {first.summary.generation}"
        file = self._file
        if file is None or (file.model, file.layout) != (model, layout):
            self._file = None
            file = self._file = await asyncio.to_thread(StateFile, self._home.download, layout, model)
        max_gap = min(MAX_GAP_LAGS * self._run.exchange.max_lag, max(1, CLEAR_MARGIN * first.round))
        recent = {source.donor for source in file.sources.values() if abs(source.round - first.round) <= max_gap}
        usable = {donor for donor in recent.difference(unlike) if self._members.check_access(donor) is None}
        await asyncio.to_thread(file.discard, file.find_blocks(lambda source: source.donor not in usable))
        return file

    # ------------------------------------------------------------------ downloading

    async def _attempt(
        self, remaining: list[Member], layout: BlockLayout, can_mix: bool
    ) -> tuple[State, Member, frozenset[str]] | None:
        """Return the first fields of a `Candidate`, or remove at least one donor that has failed from `remaining`."""
        first = remaining[0]
        self._preferred_donor = first.peer_id
        began_s = runtime.monotonic()
        unlike = {each.peer_id for each in remaining if not _have_equal_counts(first, each)}
        file = await self._open(first, layout, unlike)
        if file.sources and not file.is_complete:
            logger.info("continuing a download: %d of %d blocks are intact", len(file.sources), len(layout.blocks))
        progress = partial(self._on_fragment, ProgressLog(layout.size_bytes))
        download = Download(self._members.network, self._run, file, progress, can_mix)
        donors = [each for each in remaining if each.peer_id not in unlike]
        is_complete = await self._complete(download, donors, remaining, MAX_CONCURRENT if can_mix else 1)
        donor = next((each for each in remaining if each.peer_id in download.headers), None)
        if not (is_complete and file.is_complete) or donor is None:
            return None
        try:
            state = await asyncio.to_thread(download.state, donor)
            self._check_init_hash(state)
        except ProtocolError as error:
            suspects = file.donors | {donor.peer_id}
            await self.delete()
            # It is unknown which donor has sent the invalid data. Download again from one at a time to find out.
            if len(suspects) > 1:
                return await self._attempt(remaining, layout, can_mix=False)
            remaining.remove(donor)
            self._report_failure(donor, error)
            return None
        took_s = runtime.monotonic() - began_s
        self._events.write(StateDownload(donor.peer_id, state.round, download.received_bytes, took_s, len(file.donors)))
        return state, donor, frozenset(file.donors)

    async def _complete(self, download: Download, donors: list[Member], remaining: list[Member], count: int) -> bool:
        """Download from `count` donors at a time, and return whether the file has been completed."""
        waiting = iter(donors)
        workers = [asyncio.create_task(self._try_donors(download, waiting, remaining)) for _ in range(count)]
        try:
            for worker in asyncio.as_completed(workers):
                if await worker:
                    return True
            return False
        finally:
            await cancel_tasks(workers)
            self.downloaded = None

    async def _try_donors(self, download: Download, waiting: Iterator[Member], remaining: list[Member]) -> bool:
        """Use one waiting donor after another, and return whether the file has been completed."""
        file = download.file
        for donor in waiting:
            timeout_s = (DOWNLOAD_TIMEOUT_S + 8 * file.layout.size_bytes / MIN_BITS_PER_S) * 2**self._timeouts
            try:
                async with asyncio.timeout(timeout_s):
                    await download.fetch_from(donor)
                return True
            except TimeoutError:
                self._timeouts = min(self._timeouts + 1, MAX_DOUBLINGS)
                if self._replica.status.weights == "trained":
                    self._reject(donor.peer_id)
                late = f"the download did not finish within {duration(timeout_s)}"
                self._report_failure(donor, Unreachable(f"{late}; one of the two connections is too slow"))
            except Unreachable as error:
                self._report_failure(donor, error)
            except ProtocolError as error:
                self._report_failure(donor, error)
                is_distrusted = error.reason in _INVALID_STATE or self._members.check_access(donor.peer_id)
                if is_distrusted and not file.is_complete:
                    file.discard([index for index, source in file.sources.items() if source.donor == donor.peer_id])
            remaining.remove(donor)
        return False

    def _check_init_hash(self, state: State) -> None:
        own_hash = self._replica.state.init_hash
        # Partners would refuse exchanges with a peer that adopted this hash. The state would also never be replaced,
        # because summaries contain only a prefix of the hash.
        if state.init_hash != own_hash and state.init_hash[:16] in ("", own_hash[:16]):
            raise ProtocolError("init-hash", "the donor's hash of the initial weights is invalid")

    def _report_failure(self, donor: Member, error: ProtocolError | Unreachable) -> None:
        if isinstance(error, ProtocolError):
            self.busy_donors += error.reason == "busy"
            if error.reason == "shapes":
                self.mismatches[donor.peer_id] = error.detail
                logger.warning("cannot train with peer %s: %s", donor.peer_id[:8], error.detail)
            if error.reason in _INVALID_STATE:
                self._reject(donor.peer_id)
        self._events.write(Skip(donor.peer_id, "failed", "state-sync", str(error)))

    def _on_fragment(self, log: ProgressLog, donor: Member, done_bytes: int) -> None:
        """Log the progress, and stop a donor that has been blocked or rolled back."""
        log.update(donor, done_bytes)
        self.downloaded = (100 * done_bytes // log.size_bytes) / 100
        if (refusal := self._members.check_access(donor.peer_id)) is not None:
            raise ProtocolError(refusal.reason, refusal.detail)
        order = self._members.amendment.rollback
        if order is not None and donor.summary.generation < order.generation:
            raise ProtocolError("rollback", "the organizer rolled the run back during the download")


def _have_equal_counts(one: Member, other: Member) -> bool:
    """Return whether the blocks of two donors may be combined. The result carries the counter of only one of them."""
    fewer, more = sorted(each.summary.tokens for each in (one, other))
    return more <= (1 + CLEAR_MARGIN) * fewer


class ProgressLog:
    """Logs the progress of a download every `PROGRESS_S` seconds."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self._began_s = self._logged_s = runtime.monotonic()
        self._first_bytes: int | None = None
        self._donors: set[str] = set()

    def update(self, donor: Member, done_bytes: int) -> None:
        """Record that a fragment has arrived, and that `done_bytes` of the state are now present."""
        now_s = runtime.monotonic()
        self._first_bytes = min(done_bytes, self._first_bytes or done_bytes)
        self._donors.add(donor.peer_id)
        if now_s - self._logged_s < PROGRESS_S:
            return
        text = f"{size(done_bytes)} of {size(self.size_bytes)}"
        if bytes_per_s := (done_bytes - self._first_bytes) / (now_s - self._began_s):
            text += f", {rate(8 * bytes_per_s)}, {duration(max(0, self.size_bytes - done_bytes) / bytes_per_s)} left"
        log_progress("download", f"downloading the state from {counted(len(self._donors), 'peer')}: {text}")
        self._logged_s = now_s
        self._donors.clear()
