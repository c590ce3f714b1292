"""Which peers may take part in a run that has an organizer, and how the organizer changes that.

The organizer signs the list. It spreads from peer to peer: two of them compare their versions, and the one that is
behind gets the parts that differ. Every peer keeps the newest list in its home, so that no older one is accepted after
a restart.

The organizer's key is HOME/organizer.key.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import math
import os
import random
import re
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from peer.core.allowlist import MAX_LISTED_PEERS, PEER_ID_BYTES, AccessRules, join_parts, signed_content
from peer.errors import ConfigError, ProtocolError, Refusal, Unreachable
from peer.identity import Identity, verify
from peer.net.base import Member, Network, Stream, dial_any
from peer.storage.home import Home
from peer.system import files
from peer.wire.peer_pb2 import Abort, AccessChange, AccessRequest, Message

if TYPE_CHECKING:  # it loads torch, which `peer top` does not need
    from peer.config.run import Manifest

logger = logging.getLogger(__name__)


COMPARE_S = 30.0
"""Mean time between two comparisons with a random peer, while nothing changes."""

SPREAD = 4
"""Peers to which a new list is passed on at once. That reaches 98 % of them; comparisons reach the others."""

ANSWER_TIMEOUT_S = 20.0
"""For one message: a list of 50,000 peers has 1 MB."""

CALLER_REFRESH_S = 2.0
"""Minimum time between refreshes of the list that are triggered by unknown callers."""

_MAX_FILE_BYTES = 2 * MAX_LISTED_PEERS * PEER_ID_BYTES


class AccessList:
    """The newest access list that is known here. file: where it is kept, nowhere without one."""

    def __init__(self, run: Manifest, file: Path | None = None) -> None:
        self._run, self._file = run, file
        self._signature = b""
        self._read_s = -math.inf
        self._refreshing = asyncio.Lock()
        self._changed = asyncio.Event()
        self.rules = AccessRules()
        self.refreshed = False
        """Whether the swarm was asked for the list; before that, what is known may be outdated or nothing."""

        self._read_file()

    def check(self, peer_id: str) -> Refusal | None:
        """Return why a peer may not take part, as far as is known here; None if it may."""
        if not self._run.organizer:
            return None
        return self.rules.check(peer_id, self._run.closed)

    async def check_caller(self, peer_id: str, network: Network) -> Refusal | None:
        """Check a peer that opened a stream. It is refused only by a list that was compared after its call."""
        called_s = time.monotonic()
        if self.check(peer_id) is not None:
            async with self._refreshing:  # one refresh serves all callers that wait
                if self._read_s < called_s:
                    await asyncio.sleep(self._read_s + CALLER_REFRESH_S - called_s)
                    await self.refresh(network)
        return self.check(peer_id)

    # ------------------------------------------------------------------ other peers

    async def follow(
        self, network: Network, known: Callable[[], Sequence[Member]], changed: Callable[[], None]
    ) -> None:
        """Keep the list up to date for ever, and pass each new one on.

        known: returns live members. changed: called after each change.
        """
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * COMPARE_S * random.random()):
                    await self._changed.wait()
            is_new = self._changed.is_set()
            self._changed.clear()
            if is_new:
                changed()
            await self._compare_with_some(network, SPREAD if is_new else 1, known())

    async def refresh(self, network: Network) -> bool:
        """Compare the list with those of some peers; True if one of them, or this home, had a newer one."""
        before, self._read_s = self.rules, time.monotonic()
        await self._compare_with_some(network, SPREAD)
        self.refreshed = True
        return self.rules != before

    async def publish(self, network: Network) -> bool:
        """Pass the list on to some peers, which pass it on to others; False if none took it."""
        return await self._compare_with_some(network, SPREAD) > 0

    async def serve(self, stream: Stream, request: AccessRequest) -> None:
        """Answer a peer that compares its list; raises `Unreachable`."""
        if request.run_id != self._run.run_id:
            refusal = Abort(reason="run", detail=f"this is run {self._run.run_id}; ask a peer of yours")
            await stream.send(Message(abort=refusal), ANSWER_TIMEOUT_S)
        elif request.version < self.rules.version:
            await stream.send(self._change_for(request), ANSWER_TIMEOUT_S)
        elif request.version > self.rules.version:
            await stream.send(self._request(), ANSWER_TIMEOUT_S)
            self._take(await stream.receive(ANSWER_TIMEOUT_S))

    async def _compare_with_some(self, network: Network, count: int, among: Sequence[Member] = ()) -> int:
        """Compare the list with those of random members; return how many now have the same one.

        among: members to choose from; without any they are looked up in the DHT.
        """
        if not self._run.organizer:
            return 0
        self._read_file()
        found = among or await network.members(self._run.run_id)
        members = [member for member in found if member.addresses and member.peer_id != network.peer_id]
        chosen = random.sample(members, min(count, len(members)))
        return sum(await asyncio.gather(*(self._compare(network, member) for member in chosen)))

    async def _compare(self, network: Network, member: Member) -> bool:
        """Compare the list with that of a member; return whether both now have the same one."""
        with suppress(Unreachable, ProtocolError):
            stream = await dial_any(network, member.addresses)
            try:
                await stream.send(self._request(), ANSWER_TIMEOUT_S)
                answer = await stream.receive(ANSWER_TIMEOUT_S)
                if answer is None:
                    return True
                if answer.HasField("access_request") and answer.access_request.version < self.rules.version:
                    await stream.send(self._change_for(answer.access_request), ANSWER_TIMEOUT_S)
                    return await stream.receive(ANSWER_TIMEOUT_S) is None  # it has taken the change
                return self._take(answer)
            finally:
                await stream.close()
        return False

    def _request(self) -> Message:
        rules = self.rules
        request = AccessRequest(run_id=self._run.run_id, version=rules.version, hashes=rules.hashes)
        return Message(access_request=request)

    def _change_for(self, request: AccessRequest) -> Message:
        return Message(access_change=self._change(request.hashes))

    def _take(self, message: Message | None) -> bool:
        """Take over a newer list that a peer has sent, and keep it; False if there is none."""
        if message is None or not message.HasField("access_change") or not self.merge(message.access_change):
            return False
        if not self._read_file():  # a command may have written a newer one meanwhile
            with suppress(OSError):  # a full disk does not open the run
                self.save()
        return True

    # ------------------------------------------------------------------ versions

    def merge(self, change: AccessChange) -> bool:
        """Take over a list if it is newer than the one known, and signed by the organizer; True if it was."""
        if change.version <= self.rules.version:
            return False
        parts = [change.parts.get(number, part) for number, part in enumerate(self.rules.parts)]
        content = signed_content(self._run.run_id, change.version, parts)
        if not verify(bytes.fromhex(self._run.organizer), content, change.signature):
            return False
        self.rules, self._signature = AccessRules(change.version, join_parts(parts)), change.signature
        self._changed.set()
        return True

    def sign(self, rules: AccessRules, key: Identity) -> None:
        """Take over a newer list as its organizer."""
        signature = key.sign(signed_content(self._run.run_id, rules.version, rules.parts))
        self.merge(AccessChange(version=rules.version, parts=rules.differences(b""), signature=signature))

    def save(self) -> None:
        """Write the list into the home; raises OSError."""
        if self._file is not None:
            files.write_atomically(self._file, self._change(b"").SerializeToString())

    def _change(self, hashes: bytes) -> AccessChange:
        """Return what makes this list out of one whose parts have these hashes."""
        parts = self.rules.differences(hashes)
        return AccessChange(version=self.rules.version, parts=parts, signature=self._signature)

    def _read_file(self) -> bool:
        """Take over the list in the home, if that is newer; True if it was."""
        if self._file is None or not self._run.organizer:
            return False
        with suppress(OSError, DecodeError), self._file.open("rb") as file:
            return self.merge(AccessChange.FromString(file.read(_MAX_FILE_BYTES)))
        return False


SHORT_ID = 8
"""Letters by which logs name a peer."""

_PEER_ID = re.compile("[a-z2-7]{32}")


def create_run(home: Home, run: Manifest, closed: bool) -> Manifest:
    """Return a run as one of this home's organizer, whose key is made if there is none; raises `ConfigError`.

    It begins with a list, so that one that is missing later is known to be lost: empty, or of a closed run with this
    home's own peer on it.
    """
    from peer.config.run import Manifest

    home.create()
    if os.path.exists(home.manifest):
        owner = Manifest.load(home.manifest)
        raise ConfigError(
            f"home '{home.path}' belongs to run {owner.run_id} ({owner.name}); give the new run a folder of its own "
            "with --home"
        )
    key = Identity.load(home.path, home.organizer_key.name)
    run = run.sign(key, closed)
    access = AccessList(run, home.access_list(run.run_id))
    change_access_list(access, run, key, (), True, time.time(), first_peers(home, run))
    return run


def first_peers(home: Home, run: Manifest) -> list[str]:
    """Return the ids on a new list: that of the organizer's own peer, if the run is closed."""
    return [Identity.load(home.path).peer_id] if run.closed else []


@contextmanager
def access_list_lock(home: Home) -> Iterator[None]:
    """Keep others who change a list of this home waiting meanwhile, so that each begins with what the last one made."""
    with home.organizer_key.open("rb") as key:  # the kernel lets go of the lock when the process ends
        try:
            fcntl.flock(key, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            logger.info("another command changes the list just now; this one waits for it")
            files.lock_file(key)
        yield


def organizer_key(home: Home, run: Manifest) -> Identity:
    """Return the key by which a run is organized; raises `ConfigError` when it isn't in this home."""
    if not run.organizer:
        raise ConfigError(f"run {run.run_id} ({run.name}) has no organizer; begin one that has with: peer run new FILE")
    if os.path.exists(home.organizer_key):
        key = Identity.load(home.path, home.organizer_key.name)
        if key.public_key.hex() == run.organizer:
            return key
    raise ConfigError(
        f"the key of run {run.run_id} ({run.name}) is not in home '{home.path}'; only its organizer can do this: name "
        "the folder that has organizer.key with --home"
    )


def resolve_peer_id(peer: str, known: Collection[str]) -> str:
    """Return the id of a peer that somebody has named, for one that is known by its beginning; raises `ConfigError`."""
    if _PEER_ID.fullmatch(peer):
        return peer
    found = [each for each in known if each.startswith(peer)] if len(peer) >= SHORT_ID else []
    if len(found) == 1:
        return found[0]
    raise ConfigError(
        f"'{peer}' is no peer id, which has 32 letters and digits, nor the beginning of one that is there; list them "
        "with: peer run members"
    )


def change_access_list(
    access: AccessList,
    run: Manifest,
    key: Identity,
    peers: Collection[str],
    invite: bool,
    now_s: float,
    first: Collection[str] | None = None,
) -> None:
    """Let peers in, or shut them out, by a list that is newer than all that are known here; raises `ConfigError`.

    It is kept in the home before anybody else sees it.

    now_s: Unix time, by which lists are numbered, so that one is newer than those which this home has never seen.
    first: begin a list with these peers where none is known, which forgets all that were invited or blocked.
    """
    known = access.rules
    if not known.version and first is None:
        lost = "all who are not invited again have to leave" if run.closed else "it blocks nobody else"
        raise ConfigError(
            f"the list of who {'may' if run.closed else 'may not'} take part in run {run.run_id} is not "
            "in this home, and no peer gave it, so nothing is changed; name a node of the swarm with --bootstrap. "
            f"Only if no peer has the list any more, begin a new one with --new-list: {lost}"
        )
    before = known.peers if known.version else frozenset(first or ())
    listed = before | set(peers) if invite == run.closed else before - set(peers)
    if len(listed) > MAX_LISTED_PEERS:
        raise ConfigError(
            f"the list would have {len(listed)} peers, and {MAX_LISTED_PEERS} is the most; take some off it"
        )
    newer = AccessRules(max(known.version + 1, int(now_s)), listed)
    access.sign(newer, key)
    try:
        access.save()
    except OSError as error:
        raise ConfigError(
            f"the list cannot be kept in this home ({error.strerror}), so nothing is changed; free some space there, "
            "or make it writable"
        ) from error
