"""Finds a model with more work that a member has taken offline. A peer is warned of it, and does not end the run."""

import asyncio
import itertools
from collections.abc import Callable, Collection, Sequence

from peer.events import Alarm, Event
from peer.membership.member_list import MemberList
from peer.net.records.liveness import is_fresh
from peer.net.records.member import Member
from peer.net.records.summary import ID_PREFIX, StateSummary
from peer.replica.replica import Replica

CHECK_S = 20.0
"""Interval at which the members' last records are compared with the models that are online, in seconds."""

CHECKS_PER_LOOKUP = 15
"""Number of checks after which the last records are looked up again."""

MAX_LEAD_ROUNDS = 10
"""Lead in rounds beyond which any lead in work counts. After short sessions, much older work is reported as recent."""


def find_offline_model(records: Sequence[Member], online: Collection[StateSummary]) -> Member | None:
    """Return the first of the members' last records whose model is clearly ahead of all that are online."""

    def is_ahead(one: StateSummary, other: StateSummary) -> bool:
        if one.generation != other.generation:
            return one.generation > other.generation
        # A peer that leaves takes along its last steps, which it has not yet averaged, so a small lead is normal.
        is_later = one.round - other.round > MAX_LEAD_ROUNDS
        return one.tokens - other.tokens > (0 if is_later else one.recent_tokens / 2)

    return next((each for each in records if all(is_ahead(each.summary, other) for other in online)), None)


class OfflineModelAlarm:
    """Raises and clears the alarm "further-model-offline"."""

    def __init__(self, members: MemberList, replica: Replica, log: Callable[[Event], None]) -> None:
        self._members = members
        self._replica = replica
        self._log = log
        self._is_on = False
        self._is_logged = True
        self._records: list[Member] = []
        self._holder_id = ""  # the last member of whose model this peer has been warned

    async def refresh(self) -> None:
        """Look up the members' last records, and raise or clear the alarm."""
        self._records = await self._members.find_last_records()
        self._update()

    @property
    def warning(self) -> str:
        """Who is offline with a model that is clearly ahead, and what to do about it, or an empty string."""
        holder = self._find_holder()
        return self._describe(holder) if holder else ""

    @property
    def has_returned(self) -> bool:
        """Whether the model of the last warning is online again, and this peer has yet to get it or to reject it."""
        own = self._replica.summary
        holder = self._find_online().get(self._holder_id)
        return bool(holder and self._is_usable(holder, own.rejected) and holder.summary.has_clearly_more_work(own))

    async def run(self, delay_s: float = 0.0) -> None:
        """Check after a delay, and then periodically until cancelled.

        If the alarm is still on from an earlier call, it is logged again, because the peer's status ignores alarms that
        precede the latest `start` event.
        """
        await asyncio.sleep(delay_s)
        self._is_logged = not self._is_on
        for checks in itertools.count():
            # Look the records up again if there are none, because the first lookup after a suspend may fail. Also do so
            # before raising the alarm, because old records make members that are online look offline.
            if not self._records or checks % CHECKS_PER_LOOKUP == 0 or (not self._is_on and self.warning):
                self._records = await self._members.find_last_records()
                if self.warning:  # These records lag by minutes, and nothing else renews the list during a download.
                    await self._members.refresh()
            self._update()
            await asyncio.sleep(CHECK_S)

    def _find_online(self) -> dict[str, Member]:
        # The member list is outdated after a pause, so the last records are also used to tell who is online.
        known = [*(each for each in self._records if each.addresses), *self._members.live]
        return {each.peer_id: each for each in known if is_fresh(each, self._members.now())}

    def _find_holder(self) -> Member | None:
        online = self._find_online()
        summaries = [self._replica.summary, *(each.summary for each in online.values())]
        worse = {prefix for each in summaries for prefix in each.rejected}
        offline = [each for each in self._records if each.peer_id not in online and self._is_usable(each, worse)]
        return find_offline_model(offline, summaries)

    def _update(self) -> None:
        warning = ""
        if holder := self._find_holder():
            self._holder_id = holder.peer_id
            warning = self._describe(holder)
        if self._is_on != bool(warning) or not self._is_logged:
            self._is_logged = True
            self._is_on = bool(warning)
            detail = warning or "no member that is offline is far ahead anymore"
            self._log(Alarm("further-model-offline", self._is_on, detail))

    def _is_usable(self, record: Member, worse: Collection[str]) -> bool:
        """Return whether a model could replace this peer's, given the `StateSummary.rejected` of those online."""
        members = self._members
        is_excluded = record.peer_id[:ID_PREFIX] in worse or members.check_access(record.peer_id) is not None
        is_current = record.summary.generation == members.amendment.generation
        return is_current and not is_excluded and members.is_possible(record.summary)

    def _describe(self, holder: Member) -> str:
        access = self._members.amendment.access
        name = access.invited.get(holder.peer_id, f"peer {holder.peer_id[:8]}")
        if self._members.is_finisher(holder.summary):
            return (
                f"{name} has finished at round {holder.round} and is offline, so this peer's work is not part of the "
                "final model. To get that model, ask them to come online with: peer join --serve"
            )
        if holder.summary.generation > self._replica.status.generation:
            problem = "the weights of the organizer's rollback, which this peer needs in order to train"
        else:
            problem = f"a model that has more work (round {holder.round}), so the work on one of the two will be lost"
        detail = f"{name} is offline with {problem}. Ask them to come online until this peer has caught up"
        if access.auxiliaries:
            detail += ", and ask the organizer to check the auxiliary peer"
        elif self._replica.run.organizer:
            detail += ". To keep the latest model online, the organizer can add a server with: peer run appoint HOST"
        return detail
