"""Decide which donors contribute to a download, and keep the partial download in the home folder.

Blocks of several donors form a *mixture*. A poor mixture does not reveal which donor is at fault, so it counts against
nobody. The state is then completed from one donor at a time, and each of those is judged by its own blocks alone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from cachetools import FIFOCache

from peer.core.member import Member
from peer.core.state import State
from peer.core.summary import check_partner
from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.membership.member_list import MemberList
from peer.monitoring.event_log import EventLog
from peer.monitoring.events import Skip, StateDownload
from peer.net.base import cancel_tasks
from peer.statesync.blocks import BlockLayout
from peer.statesync.download import WINDOW, Download
from peer.statesync.replacer import StateReplacer
from peer.statesync.state_file import StateFile, file_bytes
from peer.storage.home import Home
from peer.system import files, runtime
from peer.units import counted, duration, rate, size

MAX_CONCURRENT = 3
"""Maximum number of donors that send blocks at the same time."""

DOWNLOAD_TIMEOUT_S = 300.0
MIN_BITS_PER_S = 1e6
"""A donor's timeout is `DOWNLOAD_TIMEOUT_S` plus the time needed to transfer the state at `MIN_BITS_PER_S`.

The timeout doubles each time it expires, because this peer's own connection may be the bottleneck.
"""

MAX_DOUBLINGS = 4

MAX_GAP_LAGS = 4
"""A donor's stored blocks are discarded once the swarm is this many times `max_lag` rounds past the newest of them."""

MAX_MISMATCHES = 8
PROGRESS_S = 2.0

_INVALID_STATE = ("malformed", "non-finite", "init-hash", "oversized", "shapes")

logger = logging.getLogger(__name__)


class Candidate(NamedTuple):
    """A downloaded state, whose tensors are mapped from a file.

    Attributes:
        donor: The donor whose round and identity the state carries.
        helpers: Peer ids of the other donors that took part. If there are any, the state is a mixture.
        seconds: Duration of the download.
    """

    state: State
    donor: Member
    helpers: frozenset[str]
    seconds: float


class StateFetcher:
    """Downloads states into `Home.download`.

    Attributes:
        can_mix: Whether the blocks of several donors may be combined. The caller clears this after a poor mixture.
        busy_donors: Number of donors that have declined because they were busy. The caller resets this number.
        downloaded: Fraction of the state that is present, rounded down to 0.01, or None unless a download is running.
        mismatches: Maps the ids of recent donors to a description of how their models differ from the local model.
    """

    def __init__(self, members: MemberList, replacer: StateReplacer, home: Home, events: EventLog) -> None:
        self._members = members
        self._replacer = replacer
        self._replica = replacer.replica
        self._run = replacer.replica.run
        self._home = home
        self._events = events
        self._file: StateFile | None = None
        self._first = ""
        self._timeouts = 0
        self.can_mix = True
        self.busy_donors = 0
        self.downloaded: float | None = None
        self.mismatches = FIFOCache[str, str](MAX_MISMATCHES)

    @property
    def donor(self) -> str | None:
        """The id of the preferred donor of the last attempt, if the partial download has any of its blocks."""
        return self._first if self._file and self._first in self._file.donors else None

    async def delete(self) -> None:
        """Delete the partial or complete download, including one that an earlier process has left."""
        self._file = None
        with suppress(OSError):
            if self._home.download.exists():
                await asyncio.to_thread(self._home.download.unlink)

    async def fetch(self, donors: list[Member]) -> Candidate | None:
        """Return a state from the donors, which are given in order of preference, or None if all of them fail.

        Raises:
            ConfigError: If the download cannot be stored.
        """
        remaining = list(donors)
        while remaining:
            layout = self._choose_layout(remaining[0])
            try:
                if (candidate := await self._attempt(remaining, layout)) is not None:
                    return candidate
            except OSError as error:
                self._file = None
                advice = files.disk_error_advice(error, self._home.path, file_bytes(layout))
                raise ConfigError(f"cannot store the downloaded state: {advice}") from error
        return None

    # ------------------------------------------------------------------ what is downloaded from whom

    def _choose_layout(self, first: Member) -> BlockLayout:
        own = self._replica.state
        # No training follows that would remove the rounding errors from a finished model.
        is_over = first.summary.is_final or self._run.is_over(
            self._members.amendment, first.round, first.summary.tokens
        )
        has_frozen = bool(own.fixed) and first.summary.init_hash == own.init_hash[:16]
        return BlockLayout.of(own, is_exact=is_over, skips_frozen=has_frozen)

    def _can_combine(self, first: Member, other: Member) -> bool:
        """Return whether two donors report models that could also be averaged."""
        is_near = self._replica.clock.limits.are_near(first.round, other.round)
        is_same_model = first.summary.init_hash == other.summary.init_hash
        return is_near and is_same_model and check_partner(first.summary, other.summary) is None

    def _concurrency(self, first: Member, file: StateFile) -> int:
        """Return the number of donors to use at once. A peer that cannot check a mixture trusts as few as possible."""
        can_measure = self._replacer.view().can_measure and not self._run.exchange.non_iid
        if not can_measure or first.summary.validation is None:
            return 1
        missing = len(file.layout.blocks) - len(file.sources)
        return max(1, min(MAX_CONCURRENT, missing // WINDOW))

    async def _open(self, first: Member, layout: BlockLayout) -> StateFile:
        """Return the partial download of a donor's model, without outdated blocks and those of blocked peers."""
        model = f"{self._run.run_id} {first.summary.init_hash!a} {first.summary.generation}"
        file = self._file
        if file is None or (file.model, file.layout) != (model, layout):
            self._file = None
            file = self._file = await asyncio.to_thread(StateFile, self._home.download, layout, model)
        max_gap = MAX_GAP_LAGS * self._run.exchange.max_lag
        recent = {source.donor for source in file.sources.values() if abs(source.round - first.round) <= max_gap}
        usable = {donor for donor in recent if self._members.check_access(donor) is None}
        await asyncio.to_thread(file.discard, {each for each in file.sources.values() if each.donor not in usable})
        return file

    # ------------------------------------------------------------------ downloading

    async def _attempt(self, remaining: list[Member], layout: BlockLayout) -> Candidate | None:
        """Download the model of the first donor, and remove the donors that fail from `remaining`."""
        first = remaining[0]
        self._first = first.peer_id
        began_s = runtime.monotonic()
        view = self._replacer.view()
        # The weights of a rollback cannot be verified, and an exact copy has only one original.
        can_mix = self.can_mix and not layout.is_exact and view.own.generation == view.generation
        group = [first, *(each for each in remaining[1:] if can_mix and self._can_combine(first, each))]
        file = await self._open(first, layout)
        if file.sources and not file.is_complete:
            logger.info("continuing a download: %d of %d blocks are intact", len(file.sources), len(layout.blocks))
        progress = partial(self._on_fragment, ProgressLog(layout.size_bytes))
        download = Download(self._members.network, self._run, file, progress, can_mix)
        waiting = iter(group)
        count = self._concurrency(first, file)
        workers = [asyncio.create_task(self._work(download, waiting, remaining)) for _ in range(count)]
        try:
            for worker in asyncio.as_completed(workers):
                if await worker:
                    break
            else:
                return None
        finally:
            await cancel_tasks(workers)
            self.downloaded = None
        working = [each for each in group if each in remaining]
        donor = next(each for each in working if each.peer_id in download.headers)
        # A donor that outruns the preferred one must not escape the comparison with it.
        helpers = frozenset((file.donors | {working[0].peer_id}) - {donor.peer_id})
        try:
            state = await asyncio.to_thread(download.state, donor)
            self._check_init_hash(state)
        except ProtocolError as error:
            self.can_mix = self.can_mix and not helpers
            if not helpers:
                remaining.remove(donor)
                await self.delete()
                self._report_failure(donor, error)
            return None
        took_s = runtime.monotonic() - began_s
        self._events.write(StateDownload(donor.peer_id, state.round, download.received_bytes, took_s, len(file.donors)))
        return Candidate(state, donor, helpers, took_s)

    async def _work(self, download: Download, waiting: Iterator[Member], remaining: list[Member]) -> bool:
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
                if not self._replacer.view().needs_state:
                    self._replacer.policy.reject(donor.peer_id, runtime.monotonic())
                late = f"the download did not finish within {duration(timeout_s)}"
                self._report_failure(donor, Unreachable(f"{late}; one of the two connections is too slow"))
            except Unreachable as error:
                self._report_failure(donor, error)
            except ProtocolError as error:
                self._report_failure(donor, error)
                is_distrusted = error.reason in _INVALID_STATE or self._members.check_access(donor.peer_id)
                if is_distrusted and not file.is_complete:
                    file.discard({source for source in file.sources.values() if source.donor == donor.peer_id})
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
                self._replacer.policy.reject(donor.peer_id, runtime.monotonic())
        self._events.write(Skip(donor.peer_id, "failed", "state-sync", str(error)))

    def _on_fragment(self, log: ProgressLog, donor: Member, done_bytes: int) -> None:
        """Log the progress, and stop a donor that the organizer has blocked or rolled back since it was chosen."""
        log.update(donor, done_bytes)
        self.downloaded = (100 * done_bytes // log.size_bytes) / 100
        if (refusal := self._members.check_access(donor.peer_id)) is not None:
            raise ProtocolError(refusal.reason, refusal.detail)
        order = self._members.amendment.rollback
        if order is not None and donor.summary.generation < order.generation:
            raise ProtocolError("rollback", "the organizer rolled the run back during the download")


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
        logger.info("downloading the state from %s: %s", counted(len(self._donors), "peer"), text)
        self._logged_s = now_s
        self._donors.clear()
