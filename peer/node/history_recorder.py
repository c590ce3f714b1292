"""Record the losses that the members measure, jumps in their counts, and which of them keep being refused.

See `peer.replica.checkpoints.history`.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from peer.averaging.gate import Gate
from peer.membership.count_audit import CountAudit, Delay, Excess
from peer.membership.member_list import MemberList
from peer.membership.work_counter import MAX_ENTRIES
from peer.net.records.summary import StateSummary, check_lag, check_partner
from peer.progress.validation import Validation
from peer.replica.checkpoints.history import MAX_JUMPS, MAX_REFUSED, CountJump, CurvePoint, Observations, RefusedPartner
from peer.replica.replica import Replica
from peer.system.home import Home
from peer.system.tasks import run_to_completion

SAVE_INTERVAL_S = 10.0


class HistoryRecorder:
    """Observes the member list and the replica whenever records have been read.

    Attributes:
        others_losses: The latest loss of each other member that is online with this peer's model.
    """

    def __init__(self, members: MemberList, replica: Replica, gate: Gate, home: Home) -> None:
        self._gate = gate
        self._members = members
        self._replica = replica
        self._home = home
        self._observed = self._saved = Observations.load(home)
        self._changed = asyncio.Event()
        self._seen: dict[str, Validation] = {}
        self._speeds = dict(self._observed.speeds)
        self._audit: CountAudit | None = None
        self._audited = StateSummary()
        self._jumps: dict[str, CountJump] = {}  # those that the present audit has found
        self._latest: tuple[Validation, int] | None = None  # with the `Replica.revision` to which it applies
        self.others_losses: dict[str, Validation] = {}

    async def run(self) -> None:
        """Observe and save until cancelled."""
        self._members.listeners.append(self._observe)
        try:
            while True:
                await self._changed.wait()
                self._changed.clear()
                await run_to_completion(asyncio.to_thread(self._save))
                await asyncio.sleep(SAVE_INTERVAL_S)
        finally:
            self._members.listeners.remove(self._observe)
            self._observe()
            self._save()

    def take_loss(self) -> Validation | None:
        """Return the latest loss of this peer's model, unless it has been taken. Call this on the training thread."""
        latest = self._latest
        self._latest = None
        return latest[0] if latest and latest[1] == self._replica.revision else None

    def _save(self) -> None:
        observed = self._observed
        with suppress(OSError):  # The alarm "saving" reports a full disk.
            if observed != self._saved and not self._home.lease.lost:
                observed.save(self._home)
                self._saved = observed

    def _observe(self) -> None:
        revision = self._replica.status.revision
        own = self._replica.summary
        if own.weights == "trained":
            self._record_loss(own, revision)
            self._audit_count(own)
            self._record_refusals(own)
        if self._observed != self._saved:
            self._changed.set()

    def _record_loss(self, own: StateSummary, revision: int) -> None:
        """Add the median of the losses that have been measured on this peer's model since the last observation."""
        limits = self._replica.limits
        holders = {} if self._replica.is_auxiliary else {self._members.peer_id: own}
        for member in self._members.trainers:
            if not (check_partner(own, member.summary) or check_lag(own, member.summary, limits.max_lag)):
                holders[member.peer_id] = member.summary
        losses = {name: each.validation for name, each in holders.items() if each.validation}
        new = {name: each for name, each in losses.items() if self._seen.get(name) != each and not each.is_private}
        new = {name: each for name, each in new.items() if limits.are_near(each.round, holders[name].round)}
        self._seen = losses
        self.others_losses = {name: each for name, each in losses.items() if name != self._members.peer_id}
        if not new:
            return
        ((dataset, _),) = Counter(each.dataset for each in new.values()).most_common(1)
        ranked = sorted((each.loss, name) for name, each in new.items() if each.dataset == dataset)
        _, peer_id = ranked[len(ranked) // 2]
        validation = new[peer_id]
        self._latest = validation, revision
        recent = {
            (each.generation, each.validation.round, each.validation.dataset) for each in self._observed.curve[-8:]
        }
        if (own.generation, validation.round, dataset) not in recent:
            point = CurvePoint(self._members.now(), own.generation, holders[peer_id].tokens, peer_id, validation)
            self._observed = self._observed.with_point(point)

    def _record_refusals(self, own: StateSummary) -> None:
        """Keep one entry for each member and generation, from the first round in which it was refused."""
        entries = {(each.generation, each.peer_id): each for each in self._observed.refused}
        partners = {each.peer_id for each in self._members.live if each.summary.generation == own.generation}
        for peer_id, (reason, first, last) in self._gate.list_refused().items():
            known = entries.get((own.generation, peer_id))
            # The gate learns of a rollback only with the next exchange, so its rounds may be those from before.
            if peer_id in partners and last <= own.round and not (known and known.last_round == last):
                first = known.first_round if known else first
                entry = RefusedPartner(self._members.now(), own.generation, peer_id, reason, first, last)
                entries[own.generation, peer_id] = entry
        self._observed = replace(self._observed, refused=tuple(entries.values())[-MAX_REFUSED:])

    def _audit_count(self, own: StateSummary) -> None:
        members = self._members
        replica = self._replica
        counter = replica.state.counter
        access = members.amendment.access
        now_s = members.now()
        if self._audit is None or self._audited.generation != own.generation:
            start_s = replica.run.start_s(members.amendment)
            self._audit = CountAudit(counter, self._speeds, start_s if start_s <= now_s else 0.0)
            self._audited = own
            self._jumps = {}
        claims = {each.peer_id: each.claims for each in members.live} | {members.peer_id: replica.claims}
        known = list(dict.fromkeys([*self._observed.peer_ids, *access.invited, *access.auxiliaries, *claims]))
        workers = tuple(counter.work_by_peer(known))
        for peer_id in claims.keys() & workers:
            if speed := claims[peer_id].tokens_per_s:
                self._speeds[peer_id] = max(speed, self._speeds.get(peer_id, 0.0))
        self._speeds.update(dict.fromkeys(access.auxiliaries, 0.0))
        round_s = replica.run.round_seconds or replica.status.round_s
        delay = Delay(replica.spreading_rounds * round_s + members.record_age_s, self._audited.recent_tokens)
        self._audit.check(counter, known, {name: each.work for name, each in claims.items()}, now_s, delay)
        self._audited = own
        peer_ids = tuple(dict.fromkeys([*self._observed.peer_ids, *workers]))[-MAX_ENTRIES:]
        speeds = {each: self._speeds[each] for each in peer_ids if each in self._speeds}
        self._observed = replace(self._observed, peer_ids=peer_ids, speeds=speeds)
        self._record_jumps(self._audit.excesses, own)

    def _record_jumps(self, excesses: Mapping[str, Excess], own: StateSummary) -> None:
        """Replace the jumps of the present audit. If there are too many, keep the first ones since the rollback."""
        earlier = [each for each in self._observed.jumps if each not in self._jumps.values()]
        now_s = self._members.now()
        self._jumps = {
            peer_id: self._jumps.get(peer_id) or CountJump(now_s, own.generation, own.round, peer_id, *excess)
            for peer_id, excess in excesses.items()
        }
        jumps = sorted(
            [*earlier, *self._jumps.values()], key=lambda each: (-each.generation, each.time_s, each.peer_id)
        )
        self._observed = replace(self._observed, jumps=tuple(sorted(jumps[:MAX_JUMPS], key=lambda each: each.time_s)))
