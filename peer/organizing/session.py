"""Reach a run from its organizer's home, and publish amendments."""

import math
import os
import shlex
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from peer.membership import member_list
from peer.monitoring.status import OFFLINE_STATES, known_bootstraps, read_status
from peer.net.base import Network
from peer.net.identity import Identity
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Member
from peer.run import organizer
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.system.home import Home
from peer.system.progress import activity
lazy from peer.net.client import ClientOptions, client_session

Revise = Callable[[Amendment, Sequence[Member]], Amendment]
"""A function that takes a draft of the next amendment and the connected peers, and returns the amendment to sign."""


@dataclass(frozen=True)
class Session:
    """A run as one command sees it from a home.

    Attributes:
        run: The run, with the secret of its link.
        home: The home, which needs the organizer's key only for changes.
        bootstraps: The multiaddrs that the user has configured.
        say: Function that shows a line to the user.
        manifest: The file that the user has named instead of the home's run, if any.
        listen: The local address to which the user has limited this home, if any.
    """

    run: Run
    home: Home
    bootstraps: Sequence[str] = ()
    say: Callable[[str], None] = print
    manifest: str = ""
    listen: str | None = None

    def open_store(self) -> AmendmentStore:
        """Return the home's copy of the amendment."""
        is_stored = self.run.organizer and self.home.path.is_dir()
        return AmendmentStore(self.run, self.home.amendment(self.run.run_id) if is_stored else None)

    @property
    def addresses(self) -> list[str]:
        """The multiaddrs through which the run may be reached, including those of its servers."""
        return known_bootstraps(self.home, [*self.bootstraps, *self.open_store().current.access.auxiliary_addresses])

    def connect[T](self, work: Callable[[Network], Awaitable[T]]) -> T:
        """Return the result of `work` on a temporary connection to the run.

        Raises:
            ConfigError: If no address is known.
        """
        amendment = self.open_store().current
        may_need_invitation = amendment.access.is_invitation_only or not amendment.version
        has_identity = os.path.exists(self.home.identity_key)
        options = ClientOptions(
            self.addresses,
            identity=Identity.load(self.home.path) if may_need_invitation and has_identity else None,
            listen=self.listen,
            secret=self.run.link().secret,
            may_be_offline=not self.bootstraps,  # The other addresses are those of peers, which may all have stopped.
        )
        with activity("asking the swarm"):
            return client_session(options, work)

    async def find_peers(self, network: Network) -> list[Member]:
        """Return all live peers that have the run's join link."""
        run = self.run
        records = await network.members(run.run_id, everyone=True)
        return [each for each in records if each.addresses and run.check_ticket(each.peer_id, each.ticket) is None]

    def ask_own_peer(self) -> list[Member] | None:
        """Return the connected peers as the local peer knows them, or None unless it is online and knows them all."""
        holder = self.home.holder()
        known = member_list.read(self.home.swarm)
        if holder is None or known is None or not holder.live or holder.run_id != self.run.run_id:
            return None
        status = read_status(self.home)
        is_current = known.time_s > max(holder.started, time.time() - LIFE_S) and status.state not in OFFLINE_STATES
        if not is_current or len(known.peers) < known.count + known.auxiliaries:
            return None
        return [Member(self.run.run_id, holder.peer_id, (), status.round, 0, math.inf), *known.peers]

    def publish(
        self, revise: Revise, start_over: bool, summary: str = "Amendment signed", needs_own_peer: bool = False
    ) -> None:
        """Revise the latest amendment, sign and publish the result, and say when it takes effect.

        Args:
            revise: Returns the amendment.
            start_over: See `organizer.draft_amendment`.
            summary: What has been done, for the user.
            needs_own_peer: Whether the change has no effect without the peer in this home.

        Raises:
            ConfigError: If the home lacks the organizer's key, or if the change is invalid or cannot be saved.
        """
        run = self.run
        key = organizer.organizer_key(self.home, run)
        own_id = organizer.own_peer_id(self.home)
        is_unstarted = not (self.home.manifest.exists() or self.addresses)

        def sign(connected: Sequence[Member], confirmed: bool) -> None:
            old = organizer.draft_amendment(run, store.current, confirmed, start_over)
            new = revise(old, connected)
            organizer.sign_and_save(store, new, key)
            self.announce(summary, old, new)
            if not (confirmed or is_unstarted or self.home.is_running or self._has_finished):
                self.say(
                    "No peer responded, so this change is based on the last saved amendment. If the run was amended "
                    "elsewhere in the meantime, only one of the changes takes effect. Check again when peers are "
                    "online."
                )

        async def synchronize(network: Network, members: Sequence[Member]) -> bool:
            if members:
                return await store.synchronize(network, members)
            return bool(store.current.access.auxiliaries) and await store.synchronize_with_public_nodes(network)

        async def work(network: Network) -> bool:
            connected = [each for each in await self.find_peers(network) if store.check(each.peer_id) is None]
            # Skip the local peer, because it uses the same copy of the amendment as this command.
            others = [each for each in connected if each.peer_id != own_id]
            sign(connected, await synchronize(network, others))
            # A peer that the new amendment excludes would confirm it, and then keep it from the others.
            admitted = [each for each in connected if store.check(each.peer_id) is None]
            return await synchronize(network, admitted)

        is_published = False
        with organizer.amendment_lock(self.home):
            store = self.open_store()
            if known := self.ask_own_peer():  # That peer has the latest amendment, and passes the new one on.
                sign(known, len(known) > 1)
            elif self.addresses:
                is_published = self.connect(work)
            else:
                sign((), False)
        if needs_own_peer and self.home.paused_s is not None:
            self.say(
                f"The local peer is paused and cannot serve the weights. Resume it with: peer resume{self.home.option}"
            )
        self.say(self._describe_effect(is_published and not needs_own_peer))

    def announce(self, summary: str, old: Amendment, new: Amendment) -> None:
        """Tell the user what has been signed."""
        run = self.run
        self.say(f"{summary}. Run {run.run_id[:8]} ({run.name}) {new.describe(run.rounds, run.tokens)}.")
        if old.decay and not new.decay:
            self.say(f"The early finish at round {old.decay.end} has been canceled.")

    @property
    def _has_finished(self) -> bool:
        return self.home.events.exists() and read_status(self.home).state == "finished"

    def _describe_effect(self, is_published: bool) -> str:
        home = self.home
        if home.is_running or is_published:
            return (
                "Connected peers receive the change within a minute. Offline peers enforce it only once they have "
                "reached a peer that has it, so keep one online."
            )
        if self.open_store().current.access.auxiliary_addresses and not home.events.exists():
            return f"No server has this change yet. Once one is running, send it with: peer run start{self.options}"
        if home.is_library:
            return f"The change takes effect once the local peer is connected; {home.start_advice}."
        if self._has_finished:
            return (
                "The run has finished, and the change takes effect when the local peer starts again. To continue, "
                f"start it before any other peer: peer join{home.option}"
            )
        return f"The change takes effect once the local peer is connected. Start it with: peer join{self.options}"

    @property
    def options(self) -> str:
        """The options with which another command selects this run and this home."""
        is_stored = not self.manifest or os.path.exists(self.home.manifest)
        return ("" if is_stored else f" --run {shlex.quote(self.manifest)}") + self.home.option
