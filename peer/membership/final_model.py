"""Finds the model on which other members have finished the run while this peer was away.

The quorum forgets those who have left, so peers that return after the end could confirm a second model among
themselves. The public node prevents that: it keeps each member's last record, which says whether it has succeeded.

A success that this peer has missed is binding. One that is claimed in its presence is only a vote, because an honest
member would have counted this peer and its partners.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from itertools import islice

from peer.membership.member_list import MemberList
from peer.membership.quorum import MAX_VOTERS, find_majority
from peer.net.records.fingerprint import Projection
from peer.net.records.liveness import LIFE_S, is_fresh
from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import Summary
from peer.run.definition import Run

PING_S = 15.0
"""Interval at which a peer checks that it still reaches the public node."""


class FinalModel:
    """Remembers the successes that this peer has missed."""

    def __init__(self, members: MemberList, run: Run) -> None:
        self._members = members
        self._run = run
        self._missed: dict[str, StateSummary] = {}
        self._is_present = False  # This peer has been a member, within reach of the public node, since a lookup.

    async def run(self) -> None:
        """Look up the last records after each absence. This must run for as long as the peer publishes its record."""
        try:
            while True:
                is_reachable = await self._members.network.ping_public_node()
                if is_reachable and not self._is_present:
                    await self.look_up()
                self._is_present = is_reachable
                await asyncio.sleep(PING_S)
        finally:
            self._is_present = False

    async def look_up(self) -> None:
        """Read the members' last records from the public node."""
        members = self._members
        was_present = self._is_present
        records = await members.find_last_records()
        possible = [each for each in records if members.is_possible(each.summary, each.expires_s - LIFE_S)]
        latest = {each.peer_id: each.summary for each in possible}
        missed = self._select_successes(latest)
        if was_present:  # The DHT may have hidden a group, but one member's word does not establish that.
            unseen = {name: each for name, each in missed.items() if name not in members.quorum.known}
            missed = unseen if len(unseen) > 1 else {}
        known = self._select_successes({name: latest.get(name, each) for name, each in self._missed.items()})
        self._missed = dict(islice((known | missed).items(), MAX_VOTERS))

    def find_finishers(self, own: StateSummary, origin: Projection) -> dict[str, StateSummary]:
        """Return the members that have succeeded on the final model, or none unless this peer has missed that.

        If successes are claimed for several models, the one with the most counts. A tie favors this peer's model.
        """
        if not self._missed:
            return {}
        members = self._members
        voters = {name: each.summary for name, each in members.quorum.known.items()}
        online = {each.peer_id: each.summary for each in members.live if is_fresh(each, members.now())}
        successes = self._select_successes(voters | self._missed | online)
        ballots = dict(sorted(successes.items(), key=lambda item: own.distance(item[1], origin)))
        holders = find_majority(ballots, lambda one, other: one.has_same_model(other, origin)).holders
        return {} if holders.isdisjoint(self._missed) else {name: successes[name] for name in sorted(holders)}

    def state_dict(self) -> dict[str, str]:
        """Return the missed successes in a form that a checkpoint can hold."""
        return {name: each.to_wire().SerializeToString().hex() for name, each in self._missed.items()}

    def load_state_dict(self, state: Mapping[str, str]) -> None:
        """Restore the result of `state_dict`."""
        self._missed = {
            name: StateSummary.from_wire(Summary.FromString(bytes.fromhex(each))) for name, each in state.items()
        }

    def _select_successes(self, summaries: Mapping[str, StateSummary]) -> dict[str, StateSummary]:
        """Return the summaries of the voting members that have succeeded at the end of the run as it is amended now."""
        amendment = self._members.amendment
        return {
            name: each
            for name, each in summaries.items()
            if each.has_succeeded
            and each.generation == amendment.generation
            and self._run.has_ended(amendment, each.round, each.tokens)
            and self._members.may_vote(name)
        }
