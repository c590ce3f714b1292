"""Store a run's latest amendment and distribute it to other peers via gossip.

Two peers compare version numbers, and the peer that is behind receives the newer amendment. Every peer saves the
amendment in its home folder to avoid accepting an older version after a restart.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from peer.errors import ProtocolError, Refusal, Unreachable
from peer.net.base import Member, Network, Stream, open_request, refuse, wait_for_event
from peer.net.identity import Identity, verify
from peer.net.wire.peer_pb2 import AmendmentRequest, AmendmentUpdate, Message
from peer.run.amendment import Amendment, signed_content
from peer.run.definition import Run
from peer.system import files, runtime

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

_MAX_FILE_BYTES = 2 << 20


class AmendmentStore:
    """Stores the newest known amendment of a run in the `current` attribute.

    Args:
        run: The run to track. A run without an organizer is never amended.
        file: Path at which the amendment is saved. If None, the amendment is kept in memory only.
    """

    def __init__(self, run: Run, file: Path | None = None) -> None:
        self._run = run
        self._file = file
        self._signed = AmendmentUpdate()
        self._random = runtime.rng()
        self._changed = asyncio.Event()
        self.current = Amendment()
        self.refreshed = False
        """Whether the amendment has been requested from other peers.

        While this flag is False, `current` may be outdated or missing.
        """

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
                if is_new or runtime.monotonic() >= due_s:
                    due_s = runtime.monotonic() + 2 * COMPARE_S * self._random.random()
                    comparisons.create_task(self.synchronize(network, known(), SPREAD if is_new else 1))
                await wait_for_event(self._changed, min(FILE_POLL_S, due_s - runtime.monotonic()))

    async def refresh(self, network: Network, count: int = SPREAD) -> bool:
        """Synchronize with `count` peers and the saved file, and return whether the amendment changed."""
        before = self.current
        await self.synchronize(network, count=count)
        self.refreshed = True
        return self.current != before

    async def serve(self, stream: Stream, request: AmendmentRequest) -> None:
        """Answer an amendment request by sending or receiving the newer version.

        Raises:
            Unreachable: If the other peer disconnects or does not respond.
        """
        if request.run_id != self._run.run_id:
            await refuse(stream, Refusal("run", f"this peer belongs to run {self._run.run_id}; try another peer"))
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
        self._read_file()
        found = among or await network.members(self._run.run_id)
        # Exclude this peer by address rather than by id, because a client may have the same peer id as the daemon that
        # runs in the same home.
        members = [member for member in found if member.addresses and member.addresses != network.addresses]
        members = [member for member in members if self._run.check_ticket(member.peer_id, member.ticket) is None]
        chosen = self._random.sample(members, min(count, len(members)))
        return any(await asyncio.gather(*(self._compare(network, member) for member in chosen)))

    async def _compare(self, network: Network, member: Member) -> bool:
        """Synchronize the amendment with one member, and return whether both peers now have the same version."""
        request = self._request()
        request.ticket = self._run.ticket(network.peer_id)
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
            with suppress(OSError):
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
        """
        if self._file is not None:
            files.write_atomically(self._file, self._signed.SerializeToString())

    def _read_file(self) -> bool:
        """Adopt the amendment on disk if it is newer, and return whether it was adopted."""
        if self._file is None or not self._run.organizer:
            return False
        with suppress(OSError, DecodeError), self._file.open("rb") as file:
            return self.merge(AmendmentUpdate.FromString(file.read(_MAX_FILE_BYTES)))
        return False
