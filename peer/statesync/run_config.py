"""Serve and fetch a run's definition so that a join link needs to contain only the run id.

The definition consists of the manifest's canonical text (whose hash is the run id), the organizer's signature if there
is one, and attachments such as a tokenizer. Every peer serves it to the callers that the run admits. The joining peer
verifies each file before using it.
"""

import asyncio
import fcntl
import hashlib
import io
import itertools
import json
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import mode
from typing import Any, BinaryIO

from peer.errors import ConfigError, ProtocolError, Refusal, Unreachable
from peer.membership.member_list import require_compatible
from peer.net.base import IncomingStream, Member, Network, describe_isolation, find_reachable, open_request, refuse
from peer.net.join_link import JoinLink
from peer.net.records.liveness import is_fresh
from peer.net.tickets import make_ticket
from peer.net.version import PROTOCOL, Version
from peer.net.version_skew import describe_unknown_format
from peer.net.wire.peer_pb2 import Fragment, Message, RunRequest
from peer.run.definition import RESTRICTED, SIGNED_START_BYTES, FetchFile, Run
from peer.statesync.transfer import IDLE_TIMEOUT_S, check_request, receive_fragments
from peer.system import runtime, toml
from peer.system.files import check_bounds
from peer.system.progress import activity

RUN, SIGNATURE = "run.json", "run.signature"
FRAGMENT_BYTES = 1 << 20
MAX_READERS = 8

SEARCH_S, POLL_S = 60.0, 1.0
"""`SEARCH_S` is the timeout for finding a peer that serves the definition. `POLL_S` is the DHT polling interval."""

MAX_POLL_S, QUIET_ATTEMPTS = 10.0, 3
"""Longest delay between two searches for a swarm that is offline, and the number of searches before a warning."""

REFUSED_S = 10.0
"""Time after which a peer gives up if most members refuse it, in seconds.

It retries until then, because the amendment that lists a new invitation may not have reached all members yet.
"""

PROBES = 4
"""Number of peers that are dialed at once, because most records may be those of peers that have vanished."""

MIN_TRIES = 8
"""Number of peers that are asked even if `SEARCH_S` has passed, so that a slow peer cannot use up the search."""

DEFINITION_TIMEOUT_S = 600.0
"""Time that one peer may take to send the definition and the tokenizer, in seconds."""

_BUSY = Refusal("busy", "this peer is busy serving the run's definition; retry later")
_NOT_SERVED = Refusal("run", "the run's manifest does not let peers serve this file; obtain it from its owner")

logger = logging.getLogger(__name__)


class RunConfigServer:
    """Serves the run's definition."""

    def __init__(self, run: Run) -> None:
        self._run_id = run.run_id
        self._attachments = run.attachments()
        self._definition = {RUN: run.canonical().encode(), SIGNATURE: bytes.fromhex(run.signature)}
        # Peer ids of the readers, with one entry per open stream.
        self._readers = list[str]()

    async def serve(self, stream: IncomingStream, request: RunRequest) -> None:
        """Stream the requested file to the caller. Nothing is sent if the file does not exist.

        A request for a restricted file is refused unless the run lists it as an attachment.

        Raises:
            Unreachable: If the caller disconnects.
        """
        busy = _BUSY if len({*self._readers} - {stream.peer_id}) >= MAX_READERS else None
        is_withheld = request.file.startswith(RESTRICTED) and request.file not in self._attachments
        withheld = _NOT_SERVED if is_withheld else None
        if refusal := check_request(request, self._run_id) or withheld or busy:
            await refuse(stream, refusal)
            return
        self._readers.append(stream.peer_id)
        try:
            # Errors are ignored because the requested file may be optional.
            with suppress(OSError, ValueError, OverflowError), self.open(request.file) as file:
                file.seek(request.offset)
                while fragment := await asyncio.to_thread(file.read, FRAGMENT_BYTES):
                    await stream.send(Message(fragment=Fragment(payload=fragment)), IDLE_TIMEOUT_S)
        finally:
            self._readers.remove(stream.peer_id)

    def open(self, name: str) -> BinaryIO:
        """Open a file of the definition, which is empty if the run has no such file."""
        if name in self._attachments:
            return self._attachments[name].open("rb")
        return io.BytesIO(self._definition.get(name, b""))


async def fetch_run_config[RunT: Run](
    network: Network, link: JoinLink, kind: type[RunT], folder: Path, search_s: float = SEARCH_S, waits: bool = False
) -> RunT:
    """Download the definition of a run, trying its peers one at a time.

    Args:
        network: The network to use, which must already be started. For an invitation, it must have the link's identity.
        link: The run's join link. Its secret is added to the result.
        kind: The class to instantiate, either `Run` or a subclass that interprets the run's task.
        folder: Directory in which attachments are saved, with one subdirectory per peer.
        search_s: Timeout for finding a peer that serves the definition, in seconds.
        waits: Whether to wait for as long as the DHT is reachable and no member is online.

    Raises:
        Unreachable: If no peer sends the definition before the timeout.
        ConfigError: If this version of peerloom does not support the run or the protocol used by the run's peers,
            or if the link does not admit this peer.
    """
    if link.organizer and not link.secret:
        raise ConfigError("this link only names an invitation-only run; ask its organizer for a personal link")

    async def ask(member: Member) -> RunT:
        fetch = partial(_fetch_file, network, member, link)
        try:
            async with asyncio.timeout(DEFINITION_TIMEOUT_S):
                return await read_definition(fetch, link.run_id, kind, folder / member.peer_id)
        except TimeoutError:
            raise Unreachable("the download is too slow") from None
        except OSError as error:
            advice = "free some space there, or set TMPDIR to another folder"
            raise ConfigError(f"this machine cannot write '{folder}' ({error.strerror}); {advice}") from error
        except ConfigError as error:
            if member.version == Version():
                raise
            versions = f"peer {member.peer_id[:8]} uses {member.version}, but this machine has {Version()}"
            raise ConfigError(f"{versions}: {error}") from error

    if waits:
        await _wait_for_member(network, link)
    run = await _ask_peers(network, link, "definition", ask, search_s)
    if run.organizer != link.organizer:
        raise ConfigError(f"the link does not match the organizer of run {run.run_id}; ask for a new link")
    return replace(run, secret=link.secret)


async def _wait_for_member(network: Network, link: JoinLink) -> None:
    with activity("waiting for a member to come online"):
        for attempt in itertools.count(1):
            if network.is_isolated or await _find_peers(network, link):
                return
            if attempt == QUIET_ATTEMPTS:
                logger.warning(
                    "no member of this run is online; waiting for one, because a new peer needs the run's definition "
                    "from a member"
                )
            await asyncio.sleep(min(attempt * POLL_S, MAX_POLL_S))


async def _ask_peers[T](
    network: Network, link: JoinLink, what: str, ask: Callable[[Member], Awaitable[T]], search_s: float
) -> T:
    """Call `ask` on randomly chosen peers until a call succeeds.

    Raises:
        Unreachable: If no call succeeds within `search_s` seconds.
        ConfigError: If only peers with another protocol version were found in that time, or if the peers keep refusing
            this one for `REFUSED_S` seconds.
    """
    began_s = runtime.monotonic()
    why = "none was found"
    found: list[Member] = []
    while runtime.monotonic() < began_s + search_s:
        found = await _find_peers(network, link)
        members = [each for each in found if each.version.is_compatible]
        runtime.rng().shuffle(members)
        refusals = []
        members.sort(key=lambda each: not is_fresh(each, network.now()))
        reachable = await find_reachable(network, members, PROBES)
        for tries, member in enumerate(sorted(members, key=lambda each: each not in reachable), start=1):
            try:
                return await ask(member)
            except (ProtocolError, Unreachable) as error:
                why = f"{member.peer_id[:8]}: {error}"
                if isinstance(error, ProtocolError) and error.reason in ("blocked", "uninvited"):
                    refusals.append(error.detail)
            if tries >= MIN_TRIES and runtime.monotonic() > began_s + search_s:
                break
        if 2 * len(refusals) > len(members) and runtime.monotonic() > began_s + REFUSED_S:
            raise ConfigError(f"this link does not admit you to the run; {mode(refusals)}")
        await asyncio.sleep(POLL_S)
    require_compatible(found)
    if network.is_isolated:
        raise Unreachable(f"the swarm is unreachable: {describe_isolation(network)}")
    raise Unreachable(f"no peer of run {link.run_id} sent the run's {what} ({why}); try again when peers are online")


async def _find_peers(network: Network, link: JoinLink) -> list[Member]:
    """Return live peers that have a ticket. All records are read if a sample contains no compatible peer."""
    for everyone in (False, True):
        records = await network.members(link.run_id, everyone)
        found = [each for each in records if each.addresses and each.ticket == make_ticket(link.secret, each.peer_id)]
        is_complete = not records or network.swarm_size(link.run_id).is_counted
        if is_complete or any(each.version.is_compatible for each in found):
            break
    return found


async def read_definition[RunT: Run](fetch: FetchFile, run_id: str, kind: type[RunT], folder: Path) -> RunT:
    """Download and verify the run definition served by a peer.

    Raises:
        ProtocolError: If the definition does not match the run id or is not signed by the run's organizer.
    """
    text = await fetch(RUN, toml.LIMIT_BYTES)
    if hashlib.sha256(text).hexdigest()[: len(run_id)] != run_id:
        raise ProtocolError("checksum", "the run's definition does not match the run id")
    run = await kind.from_definition(parse_run_config(text), fetch, folder)
    if run.run_id != run_id:
        raise ConfigError(
            f"this version of peerloom computes id {run.run_id} for run {run_id}; install the same version as its peers"
        )
    if run.organizer:
        run = replace(run, signature=(await fetch(SIGNATURE, SIGNED_START_BYTES)).hex())
    if not run.signature_valid:
        raise ProtocolError("identity", "the run is not signed by the organizer named in its definition")
    return run


async def _fetch_file(network: Network, member: Member, link: JoinLink, name: str, max_bytes: int) -> bytes:
    """Download a file of the run and return its contents, which are empty if the file does not exist.

    Raises:
        Unreachable: If the connection fails.
        ProtocolError: If the peer refuses the request or sends invalid data.
    """
    data = io.BytesIO()
    await _append(network, member, link, name, data, max_bytes)
    return data.getvalue()


async def download_attachment(network: Network, run: Run, name: str, size_bytes: int, sha256: str) -> None:
    """Download a large attachment unless it already exists. An interrupted download can be resumed from any peer.

    Raises:
        Unreachable: If there is no progress for `SEARCH_S` seconds.
        OSError: If the file cannot be written, or another process is downloading it.
    """
    path = run.attachments()[name]
    if await asyncio.to_thread(_has_checksum, path, sha256):
        return
    part = path.with_name(f"{path.name}.part")

    async def ask(member: Member) -> None:
        await _append(network, member, run.link(), name, file, size_bytes)
        if file.tell() < size_bytes:
            raise Unreachable("the peer did not send the complete file")
        if not await asyncio.to_thread(_has_checksum, part, sha256):
            file.truncate(file.seek(0))
            raise ProtocolError("checksum", "checksum mismatch")
        part.replace(path)

    with part.open("ab", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        while True:
            begin = file.tell()
            try:
                return await _ask_peers(network, run.link(), path.name, ask, SEARCH_S)
            except Unreachable:
                if file.tell() <= begin:
                    raise


def _has_checksum(path: Path, sha256: str) -> bool:
    with suppress(OSError), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == sha256
    return False


async def _append(network: Network, member: Member, link: JoinLink, name: str, file: BinaryIO, max_bytes: int) -> None:
    """Download the rest of a file from one peer."""
    request = RunRequest(protocol=PROTOCOL, run_id=member.run_id, file=name, offset=file.tell())
    message = Message(run_request=request, ticket=make_ticket(link.secret, network.peer_id))
    async with open_request(network, member, message, IDLE_TIMEOUT_S) as stream:
        await receive_fragments(stream, file.write, max_bytes - request.offset, FRAGMENT_BYTES)


def parse_run_config(text: bytes) -> dict[str, Any]:
    """Parse the canonical text of a run into a dictionary.

    Raises:
        ConfigError: If the format is not recognized.
    """
    try:
        values = json.loads(text)
        check_bounds(values)
        return {**values, "task": {**values["task"]}}
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ConfigError(describe_unknown_format("the run's definition")) from error
