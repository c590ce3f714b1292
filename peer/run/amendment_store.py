"""Store a run's latest amendment and distribute it to other peers via gossip.

Two peers compare version numbers, and the peer that is behind receives the newer amendment. Every peer saves the
amendment in its home folder to avoid accepting an older version after a restart.

Relays take part too. They enforce the access list, and they are all that an excluded peer can reach if the members are
behind NAT. So do the public nodes, which are all that a returning peer can reach if the others have left to upgrade.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from peer.errors import ProtocolError, Refusal, Unreachable
from peer.net.addresses import split_relay
from peer.net.base import IncomingStream, Member, Network, find_reachable, open_request, refuse, wait_for_event
from peer.net.identity import Identity, verify
from peer.net.join_link import JoinLink
from peer.net.limits import FIRST_MESSAGE_TIMEOUT_S, TokenBucket
from peer.net.records.liveness import is_fresh
from peer.net.tickets import NO_TICKET, has_ticket, make_ticket
from peer.net.wire.peer_pb2 import AmendmentRequest, AmendmentUpdate, Message
from peer.run.amendment import Amendment, signed_content
from peer.run.definition import Run
from peer.system import formats, runtime

COMPARE_S = 30.0
"""Mean interval, in seconds, between version comparisons with a random peer while the amendment is unchanged."""

FILE_POLL_S = 1.0
"""Interval, in seconds, between checks of the amendment file written by the organizer's commands."""

SPREAD = 4
"""Number of peers to which each peer forwards a new amendment.

Gossip delivers an amendment to 98% of the peers. The remaining peers receive it through periodic version comparisons.
"""

CLIENT_ASKS = 64
"""Number of peers that a client asks, since it cannot wait for gossip. Excluded peers would withhold the amendment."""

ANSWER_TIMEOUT_S = 20.0
"""Per-message timeout in seconds. This is long enough to transfer the longest access list (1 MB)."""

EXCLUDED_BITS_PER_S = 64e3
"""Rate at which the amendment is sent to all excluded peers together. A revoked link makes any number of them."""

_MAX_AMENDMENT_BYTES = 2 << 20


class AmendmentStore:
    """Stores the newest known amendment of a run in the `current` attribute.

    Args:
        run: The run to track, or its link. A run without an organizer is never amended.
        file: Path at which the amendment is saved. If None, the amendment is kept in memory only.

    Raises:
        NewerFormat: If a later release has written the file.
    """

    def __init__(self, run: Run | JoinLink, file: Path | None = None) -> None:
        self._run = run
        self._file = file
        self._excluded_bytes = TokenBucket(EXCLUDED_BITS_PER_S, _MAX_AMENDMENT_BYTES)
        self._signed = AmendmentUpdate()
        self._random = runtime.rng()
        self._changed = asyncio.Event()
        self.current = Amendment()
        self.refreshed = False
        """Whether the amendment has been requested from other peers.

        While this flag is False, `current` may be outdated or missing.
        """

        if file is not None:
            formats.AMENDMENT.check(file)
        self._read_file()

    def check(self, peer_id: str) -> Refusal | None:
        """Return a refusal if the access list excludes the peer, or None if the peer is admitted."""
        return self.current.access.check(peer_id)

    # ------------------------------------------------------------------ other peers

    async def follow(
        self, network: Network, known: Callable[[], Sequence[Member]], changed: Callable[[], None]
    ) -> None:
        """Keep the amendment up to date and propagate new versions to other peers until canceled.

        Args:
            network: The network used to contact other peers.
            known: Function that returns the live members of the run.
            changed: Callback that is invoked whenever the amendment changes.
        """
        due_s = runtime.monotonic() + 2 * COMPARE_S * self._random.random()
        # Comparisons run in background tasks so that an unresponsive peer does not delay the next amendment.
        async with asyncio.TaskGroup() as comparisons:
            while True:
                self._read_file()
                if is_new := self._changed.is_set():
                    self._changed.clear()
                    changed()
                    comparisons.create_task(self._compare_with_relays(network, network.addresses))
                if is_new or runtime.monotonic() >= due_s:
                    due_s = runtime.monotonic() + 2 * COMPARE_S * self._random.random()
                    comparisons.create_task(self.synchronize(network, known(), SPREAD if is_new else 1))
                await wait_for_event(self._changed, min(FILE_POLL_S, due_s - runtime.monotonic()))

    async def refresh(self, network: Network, thorough: bool = False) -> bool:
        """Synchronize with the saved file and a few responsive peers, and return whether the amendment changed.

        If `thorough` is set, this method waits for the answers of up to `CLIENT_ASKS` peers instead.
        """
        before = self.current
        if self._run.organizer:
            members = await self._rank_members(network)
            chosen = members[:CLIENT_ASKS] if thorough else await find_reachable(network, members, SPREAD)
            await self._compare_with(network, chosen, members)
        self.refreshed = True
        return self.current != before

    async def serve_stream(self, stream: IncomingStream) -> None:
        """Serve a stream on a node that answers only amendment requests.

        Raises:
            Unreachable: If the other peer disconnects or does not respond.
        """
        if (message := await stream.receive(FIRST_MESSAGE_TIMEOUT_S)) is None:
            return
        if has_ticket(self._run.secret, stream.peer_id, message.ticket):
            await self.serve(stream, message.amendment_request)
        else:
            await refuse(stream, NO_TICKET)

    async def serve(self, stream: IncomingStream, request: AmendmentRequest) -> None:
        """Answer an amendment request by sending or receiving the newer version.

        Raises:
            Unreachable: If the other peer disconnects or does not respond.
        """
        if request.run_id != self._run.run_id:
            await refuse(stream, Refusal("run", f"this peer belongs to run {self._run.run_id}; try another peer"))
        elif request.version < self.current.version and not self._may_send(stream.peer_id):
            await refuse(stream, Refusal("busy", "too many excluded peers are asking; retry later"))
        elif request.version < self.current.version:
            await stream.send(Message(amendment_update=self._signed), ANSWER_TIMEOUT_S)
        elif request.version > self.current.version:
            await stream.send(self._request(), ANSWER_TIMEOUT_S)
            self._take(await stream.receive(ANSWER_TIMEOUT_S))

    async def synchronize(self, network: Network, among: Sequence[Member] = (), count: int = SPREAD) -> bool:
        """Synchronize the amendment with `count` random members, and return whether any of them is now in sync.

        Members are drawn from `among`, or from the DHT if `among` is empty.
        """
        if not self._run.organizer:
            return False
        members = await self._rank_members(network, among)
        return await self._compare_with(network, members[:count], members)

    async def synchronize_with_public_nodes(self, network: Network) -> bool:
        """Like `synchronize`, for a run whose server is paused, and therefore has no record."""
        return await self._compare_with_relays(network, ())

    async def pass_on(self, network: Network) -> None:
        """Send the amendment to all members and public nodes, because gossip dies out among peers that leave."""
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                relays = self._compare_with_relays(network, network.addresses)
                await asyncio.gather(self.synchronize(network, count=CLIENT_ASKS), relays)

    def _may_send(self, peer_id: str) -> bool:
        size_bytes = self._signed.ByteSize()
        if self.check(peer_id) is None or not self._excluded_bytes.take(size_bytes, runtime.monotonic()):
            return True
        self._excluded_bytes.refund(size_bytes)
        return False

    async def _rank_members(self, network: Network, among: Sequence[Member] = ()) -> list[Member]:
        """Return the other peers that have a ticket in random order, except that stale and excluded ones come last."""
        self._read_file()
        found = among or await network.members(self._run.run_id)
        # Exclude this peer by address rather than by id, because a client may have the same peer id as the daemon that
        # runs in the same home.
        members = [member for member in found if member.addresses and member.addresses != network.addresses]
        members = [member for member in members if has_ticket(self._run.secret, member.peer_id, member.ticket)]
        self._random.shuffle(members)
        return sorted(members, key=lambda each: (bool(self.check(each.peer_id)), not is_fresh(each, network.now())))

    async def _compare_with(self, network: Network, chosen: Sequence[Member], members: Sequence[Member]) -> bool:
        """Synchronize with the chosen members, or with the relays and the public nodes if none of those answers."""
        if any(await asyncio.gather(*(self._compare(network, member) for member in chosen))):
            return True
        return await self._compare_with_relays(network, (address for each in members for address in each.addresses))

    async def _compare_with_relays(self, network: Network, addresses: Iterable[str]) -> bool:
        """Synchronize with the public nodes, and with the relays that some addresses name."""
        named = (relay for _, relay in map(split_relay, addresses) if relay)
        relays = dict.fromkeys([*network.public_nodes, *named])
        nodes = [Member(self._run.run_id, "", (relay,), 0, 0, 0.0) for relay in relays]
        return any(await asyncio.gather(*(self._compare(network, node) for node in nodes[:SPREAD])))

    async def _compare(self, network: Network, member: Member) -> bool:
        """Synchronize the amendment with one member, and return whether both peers now have the same version."""
        request = self._request()
        request.ticket = make_ticket(self._run.secret, network.peer_id)
        with suppress(Unreachable, ProtocolError):
            async with open_request(network, member, request, ANSWER_TIMEOUT_S) as stream:
                answer = await stream.receive(ANSWER_TIMEOUT_S)
                if answer is None:
                    return True
                if answer.HasField("amendment_request") and answer.amendment_request.version < self.current.version:
                    await stream.send(Message(amendment_update=self._signed), ANSWER_TIMEOUT_S)
                    # The other peer closes the stream once it has received the update.
                    return await stream.receive(ANSWER_TIMEOUT_S) is None
                return self._take(answer)
        return False

    def _request(self) -> Message:
        return Message(amendment_request=AmendmentRequest(run_id=self._run.run_id, version=self.current.version))

    def _take(self, message: Message | None) -> bool:
        """Adopt and save a received amendment if it is newer, and return whether it was adopted."""
        if message is None or not message.HasField("amendment_update") or not self.merge(message.amendment_update):
            return False
        if not self._read_file():  # an organizer command may have saved a newer amendment in the meantime
            # If the disk is full, the amendment is kept in memory and applies until the peer exits.
            with suppress(OSError, formats.NewerFormat):
                self.save()
        return True

    # ------------------------------------------------------------------ versions

    def merge(self, change: AmendmentUpdate) -> bool:
        """Adopt an amendment if it is newer than the current one, is signed by the organizer, and has valid values.

        Returns:
            True if the amendment was adopted.
        """
        if change.version <= self.current.version:
            return False
        if not verify(bytes.fromhex(self._run.organizer), signed_content(self._run.run_id, change), change.signature):
            return False
        change.DiscardUnknownFields()  # unknown fields are not covered by the signature
        try:
            self.current = Amendment.from_wire(change)
            self._signed = change
        except ValueError:
            return False
        self._changed.set()
        return True

    def sign(self, amendment: Amendment, key: Identity) -> bool:
        """Sign an amendment and adopt it.

        Returns:
            True on success, or False if the amendment contains an out-of-range value or is not newer than the current
            one.
        """
        update = amendment.to_wire()
        update.signature = key.sign(signed_content(self._run.run_id, update))
        return self.merge(update)

    def save(self) -> None:
        """Save the amendment to its file, if a file is configured.

        Raises:
            OSError: If the file cannot be written.
            NewerFormat: If a later release has written it in the meantime.
        """
        if self._file is not None:
            formats.AMENDMENT.check(self._file)
            formats.AMENDMENT.write(self._file, _to_stored(self._signed))

    def _read_file(self) -> bool:
        """Adopt the amendment on disk if it is newer, and return whether it was adopted."""
        if self._file is None or not self._run.organizer:
            return False
        with suppress(OSError, ValueError, LookupError, TypeError, formats.UnknownFormat):
            return self.merge(_from_stored(formats.AMENDMENT.read(self._file)))
        return False


def _to_stored(update: AmendmentUpdate) -> dict[str, Any]:
    """Return the signed values. The terms are kept as text, because the signature covers their bytes."""
    return {
        "version": update.version,
        "blocked": update.peers.hex(),
        "terms": update.terms.decode(),
        "signature": update.signature.hex(),
    }


def _from_stored(stored: Mapping[str, Any]) -> AmendmentUpdate:
    return AmendmentUpdate(
        version=stored["version"],
        peers=bytes.fromhex(stored["blocked"]),
        terms=str(stored["terms"]).encode(),
        signature=bytes.fromhex(stored["signature"]),
    )
