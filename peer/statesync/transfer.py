"""Transfer a snapshot of the training state from a donor to a joining peer while the donor continues to train.

A snapshot is a single float32 buffer that is copied under the weights lock. It contains the weights, the anchor, and
the low-rank part of the inner optimizer's state. The model's tensors are stored first, so a client that needs only the
weights can read just the beginning of the snapshot.

The data is protected by TLS in transit. The joining peer uses a state only after it has been fully received and
validated.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import islice
from math import inf, prod

import torch
from torch import Tensor

from peer.core.state import State, describe_mismatch, hash_frozen, shapes_of
from peer.core.version import PROTOCOL, check_protocol
from peer.errors import ProtocolError, Refusal, Unreachable, refusal_from_peer
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream, Member, Stream, open_request, refuse
from peer.replica.replica import Replica
from peer.run import Run
from peer.wire.peer_pb2 import Message, Piece, RunRequest, StateHeader, StateRequest, TensorEntry

PIECE_BYTES = 16 * 1024
"""Chunk size for state transfers. Each chunk resets the idle timeout, so slow connections do not time out."""

IDLE_TIMEOUT_S = 20.0
"""Timeout for sending or receiving a single message, in seconds."""

SNAPSHOT_S = 120.0
"""Timeout for receiving a snapshot, in seconds. A donor keeps an unused snapshot for the same duration."""

RECONNECT_S = 300.0
"""Number of seconds for which a snapshot is kept after its reader loses the connection."""

MAX_READERS, MAX_SNAPSHOTS = 8, 2
"""Limits on the number of concurrent readers and the number of stored snapshots.

Requests that would exceed these limits are rejected with a "busy" response.
"""

CLEANUP_INTERVAL_S = 1.0

MAX_TRIES, PAUSE_S = 3, 1.0
"""A download is retried every `PAUSE_S` seconds, and is abandoned after `MAX_TRIES` attempts without progress."""

RETRY_SHARE = 0.1
"""How long to keep retrying an interrupted download, as a fraction of the time already spent downloading.

This period is capped at `IDLE_TIMEOUT_S`. Until it ends, retries continue even if `MAX_TRIES` has been reached.
"""

Progress = Callable[[Member, int, int], None]
"""Progress callback that receives the donor, the number of bytes downloaded, and the total number of bytes."""

FIRST_ROUND = 0.25
"""Fraction of the first round during which a peer's weights still count as the initial weights."""

_STOPPING = Refusal("stopping", "this peer is leaving the swarm; try another peer")
_BUSY = Refusal("busy", "this peer is serving too many downloads; try another peer or retry later")

_WEIGHTS = ("weights/", "fixed/", "buffers/")


def weights_layout(state: State) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the model's tensors, keyed by name.

    These tensors come first in a snapshot, and all of them are sent as float32.
    """
    parts = {"weights": state.weights, "fixed": state.fixed, "buffers": state.buffers}
    return {f"{part}/{name}": shape for part in parts for name, shape in shapes_of(parts[part]).items()}


def state_layout(replica: Replica) -> dict[str, tuple[int, ...]]:
    """Return the shapes of all tensors in a snapshot, keyed by name and in transfer order.

    AdamW's moments are omitted because they are twice the size of the model.
    """
    anchor = {f"anchor/{name}": shape for name, shape in shapes_of(replica.state.weights).items()}
    inner = {f"inner/{slot}/{name}": shape for (slot, name), shape in replica.shared_slots.items()}
    return weights_layout(replica.state) | anchor | inner


def pack_state(replica: Replica) -> Tensor:
    """Pack the tensors listed by `state_layout` into one flat CPU tensor. The caller must hold the weights lock."""
    shared = replace(replica.state, inner=replica.inner_state)
    layout = state_layout(replica)
    values = torch.empty(sum(map(prod, layout.values())), dtype=torch.float32, device="cpu")
    for name, view in _split(values, layout).items():
        tensors, key = _locate_tensor(shared, name)
        view.copy_(tensors[key].detach())
    return values


def unpack_state(values: Tensor, layout: dict[str, tuple[int, ...]]) -> State:
    """Reconstruct a state from the flat tensor returned by `pack_state`.

    The tensors in the returned state are views of `values`.
    """
    state = State({})
    for name, view in _split(values, layout).items():
        tensors, key = _locate_tensor(state, name)
        tensors[key] = view
    return state


def _split(values: Tensor, layout: dict[str, tuple[int, ...]]) -> dict[str, Tensor]:
    parts = torch.split(values, [prod(shape) for shape in layout.values()])
    return {name: part.view(layout[name]) for name, part in zip(layout, parts, strict=True)}


def _locate_tensor(state: State, name: str) -> tuple[dict[str, Tensor], str]:
    """Return the dictionary in `state` that holds a tensor, and the tensor's key in that dictionary.

    `name` must be one of the names returned by `state_layout`.
    """
    part, _, rest = name.partition("/")
    if part != "inner":
        return getattr(state, part), rest
    slot, _, parameter = rest.partition("/")
    return state.inner.setdefault(slot, {}), parameter


# ---------------------------------------------------------------- the donor


def check_request(request: StateRequest | RunRequest, run_id: str) -> Refusal | None:
    """Return a refusal if the request specifies a different protocol version or a different run."""
    other_run = Refusal("run", f"this peer belongs to run {run_id}; try another peer")
    return check_protocol(request.protocol) or (other_run if request.run_id != run_id else None)


@dataclass(eq=False)
class Snapshot:
    """A copy of the training state that other peers can download. Timestamps are from `time.monotonic`.

    Attributes:
        revision: `Replica.revision` at the time of the copy.
        readers: Peer ids of the current readers, with one entry per open stream.
        disconnected_s: Time at which each disconnected reader lost its connection, keyed by peer id.
    """

    header: StateHeader
    content: memoryview
    last_read_s: float
    revision: int
    readers: list[str] = field(default_factory=list)
    disconnected_s: dict[str, float] = field(default_factory=dict)

    @property
    def in_use(self) -> bool:
        """Whether the snapshot has readers, including disconnected ones that may resume."""
        return bool(self.readers) or time.monotonic() - max(self.disconnected_s.values(), default=-inf) < RECONNECT_S

    def reserve_for_reconnect(self, reader: str) -> None:
        """Reserve the snapshot for a disconnected reader. At most `MAX_READERS` reservations are kept."""
        others = {other: at_s for other, at_s in self.disconnected_s.items() if other != reader}
        self.disconnected_s = dict(islice(({reader: time.monotonic()} | others).items(), MAX_READERS))


class StateServer:
    """Serves this peer's training state to joining peers.

    At most `MAX_SNAPSHOTS` snapshots are kept in memory. Several peers can download the same snapshot.
    """

    def __init__(self, replica: Replica, members: MemberList) -> None:
        self._run, self._replica, self._members = replica.run, replica, members
        self.snapshots: list[Snapshot] = []
        self._snapshot_lock = asyncio.Lock()
        self._closed = False

    async def serve(self, stream: IncomingStream, request: StateRequest) -> None:
        """Send the header and the requested bytes of a snapshot.

        Raises:
            Unreachable: If the connection to the joining peer is lost.
        """
        if refusal := check_request(request, self._run.run_id):
            await refuse(stream, refusal)
            return
        async with self._snapshot_lock:
            snapshot = await self._choose(request.snapshot_id, stream.peer_id)
        if snapshot is None:
            await refuse(stream, _BUSY)
            return
        try:
            await self._send(stream, snapshot, request)
            if not self._closed:
                await stream.receive(IDLE_TIMEOUT_S)  # the end of the stream confirms the transfer
        except BaseException:
            snapshot.reserve_for_reconnect(stream.peer_id)
            raise
        finally:
            snapshot.readers.remove(stream.peer_id)
            snapshot.last_read_s = time.monotonic()

    async def serve_summary(self, stream: Stream) -> None:
        """Send the current summary of the state.

        Raises:
            Unreachable: If the connection to the caller is lost.
        """
        summary = self._replica.summary
        if summary.round == 0 and self._replica.clock.fraction < FIRST_ROUND:
            summary = replace(summary, weights="initial")
        await stream.send(Message(summary=summary.to_wire()), IDLE_TIMEOUT_S)

    async def run(self) -> None:
        """Free idle snapshots periodically until cancelled. Cancellation ends all downloads in progress."""
        self._closed = False
        try:
            while True:
                await asyncio.sleep(CLEANUP_INTERVAL_S)
                self.drop_unused()
        finally:
            self._closed = True
            self.snapshots.clear()

    def drop_unused(self) -> None:
        """Free idle snapshots."""
        # A new reader may be about to use one of the snapshots.
        if self._snapshot_lock.locked():
            return
        now_s = time.monotonic()
        self.snapshots = [each for each in self.snapshots if each.in_use or now_s - each.last_read_s < SNAPSHOT_S]

    async def _send(self, stream: IncomingStream, snapshot: Snapshot, request: StateRequest) -> None:
        """Send the requested part of a snapshot, stopping early if this peer leaves or the reader loses access."""
        entries = [
            each for each in snapshot.header.tensors if each.name.startswith(_WEIGHTS) or not request.weights_only
        ]
        message = Message(state_header=snapshot.header)
        del message.state_header.tensors[len(entries) :]
        await stream.send(message, IDLE_TIMEOUT_S)
        begin = request.offset if request.snapshot_id == snapshot.header.snapshot_id else 0
        content = snapshot.content[begin : sum(4 * prod(entry.shape) for entry in entries)]
        for at in range(0, len(content), PIECE_BYTES):
            if refusal := self._members.check_access(stream.peer_id) or (_STOPPING if self._closed else None):
                await refuse(stream, refusal)
                return
            await stream.send(Message(piece=Piece(payload=bytes(content[at : at + PIECE_BYTES]))), IDLE_TIMEOUT_S)

    async def _choose(self, wanted: str, reader: str) -> Snapshot | None:
        """Return the snapshot for a reader, or None if there are too many readers or snapshots.

        A request to resume downloading a stored snapshot, identified by `wanted`, is always accepted. Starting a new
        download releases the reader's previous snapshot, so each peer holds at most one snapshot.
        """
        for each in self.snapshots:
            each.disconnected_s.pop(reader, None)
        if known := next((each for each in self.snapshots if each.header.snapshot_id == wanted), None):
            known.readers.append(reader)
            return known
        if len({other for each in self.snapshots for other in each.readers} - {reader}) >= MAX_READERS:
            return None
        newest = self.snapshots[-1] if self.snapshots else None
        if newest is None or self._is_outdated(newest):
            # Free unused snapshots before creating a new snapshot.
            self.snapshots = [each for each in self.snapshots if each.in_use]
            if len(self.snapshots) == MAX_SNAPSHOTS or any(reader in each.readers for each in self.snapshots):
                return None
            newest = await asyncio.to_thread(self._take_snapshot)
            self.snapshots.append(newest)
        newest.readers.append(reader)
        return newest

    def _is_outdated(self, snapshot: Snapshot) -> bool:
        """Return whether a snapshot is too old to be used for a new download.

        To save memory, a higher age limit applies to snapshots that are already in use.
        """
        lag = self._run.exchange.max_lag // 2 if snapshot.in_use else 0
        return snapshot.revision != self._replica.revision or self._replica.clock.round - snapshot.header.round > lag

    def _take_snapshot(self) -> Snapshot:
        """Copy the state without waiting for the training thread, which may be busy with a long evaluation."""
        with self._replica.lock.for_read():
            values, layout = pack_state(self._replica), state_layout(self._replica)
            state, revision = replace(self._replica.state), self._replica.revision
        header = StateHeader(
            snapshot_id=secrets.token_hex(16),
            round=state.round,
            generation=state.generation,
            init_hash=state.init_hash,
            tensors=[TensorEntry(name=name, shape=shape) for name, shape in layout.items()],
            tokens=state.work,
        )
        return Snapshot(header, values.view(torch.uint8).numpy().data, time.monotonic(), revision)


# ---------------------------------------------------------------- the joiner


async def receive_pieces(stream: Stream, write: Callable[[bytes], object], max_bytes: int, piece_bytes: int) -> None:
    """Call `write` on each incoming piece until the stream ends or `max_bytes` bytes have been received.

    Raises:
        ProtocolError: If the sender refuses the request, exceeds `max_bytes`, or sends a short piece before the last
            piece. Rejecting short pieces prevents a sender from prolonging the transfer indefinitely.
        Unreachable: If the connection is lost.
    """
    done_bytes = 0
    while done_bytes < max_bytes and (message := await _receive(stream, IDLE_TIMEOUT_S)) is not None:
        if not (payload := message.piece.payload) or done_bytes % piece_bytes:
            raise ProtocolError("malformed", "received an incomplete piece before the end of the transfer")
        done_bytes += len(payload)
        if done_bytes > max_bytes:
            raise ProtocolError("oversized", f"the peer sent more than {max_bytes} bytes")
        write(payload)


async def _receive(stream: Stream, timeout_s: float) -> Message | None:
    message = await stream.receive(timeout_s)
    if message is not None and message.HasField("abort"):
        refusal = refusal_from_peer(message.abort.reason, message.abort.detail)
        raise ProtocolError(refusal.reason, refusal.detail)
    return message


class Download:
    """Downloads a state into memory.

    An interrupted download can be resumed as long as the donor still has the snapshot.

    Args:
        run: The definition of the run.
        expected: Names and shapes of the tensors, from `state_layout` or `weights_layout`.

    Attributes:
        size_bytes: Size of the whole state, in bytes.
        donor: The donor's peer id if a download is incomplete, or an empty string otherwise.
        tokens: Number of tokens that the donor reports having processed itself.
    """

    def __init__(self, run: Run, expected: dict[str, tuple[int, ...]]) -> None:
        self._run, self._expected = run, expected
        self.size_bytes, self.tokens = sum(4 * prod(shape) for shape in expected.values()), 0
        self.clear()

    def clear(self) -> None:
        """Discard an incomplete download."""
        self.donor, self._header, self._content = "", StateHeader(), bytearray()

    async def run(self, members: MemberList, donor: Member, progress: Progress) -> State:
        """Download the remaining bytes, reconnecting if necessary.

        Raises:
            Unreachable: If repeated attempts make no progress.
            ProtocolError: If the donor refuses the request or sends an invalid state.
        """
        tries = max_bytes = 0
        began_s = progress_s = time.monotonic()
        while True:
            try:
                return await self._resume(members, donor, progress)
            except Unreachable:
                # Downloading the same bytes again after a restart does not count as progress.
                if len(self._content) > max_bytes:
                    tries, max_bytes, progress_s = 0, len(self._content), time.monotonic()
                tries, idle_s = tries + 1, time.monotonic() - progress_s
                if idle_s >= IDLE_TIMEOUT_S or (tries >= MAX_TRIES and idle_s >= RETRY_SHARE * (progress_s - began_s)):
                    raise
            await asyncio.sleep(PAUSE_S)

    async def _resume(self, members: MemberList, donor: Member, progress: Progress) -> State:
        def write(piece: bytes) -> None:
            if len(piece) != min(PIECE_BYTES, self.size_bytes - len(self._content)):
                raise ProtocolError("malformed", f"the donor sent a piece of invalid size {len(piece)}")
            self._content += piece
            progress(donor, len(self._content), self.size_bytes)

        weights_only = all(name.startswith(_WEIGHTS) for name in self._expected)
        request = StateRequest(protocol=PROTOCOL, run_id=self._run.run_id, weights_only=weights_only)
        if self.donor == donor.peer_id and self._header.generation == donor.summary.generation:
            request.snapshot_id, request.offset = self._header.snapshot_id, len(self._content)
        async with open_request(members.network, donor, Message(state_request=request), IDLE_TIMEOUT_S) as stream:
            if (answer := await _receive(stream, SNAPSHOT_S)) is None:
                raise Unreachable("the donor ended the stream early")
            if not request.offset or answer.state_header.snapshot_id != request.snapshot_id:
                self._check(answer.state_header)
                self.donor, self._header, self._content = donor.peer_id, answer.state_header, bytearray()
            await receive_pieces(stream, write, self.size_bytes - len(self._content), PIECE_BYTES)
        if len(self._content) < self.size_bytes:
            raise Unreachable("the donor ended the stream early")
        header, content, self.tokens = self._header, self._content, self._header.tokens
        self.clear()
        return await asyncio.to_thread(self._unpack, header, torch.frombuffer(content, dtype=torch.float32))

    def _check(self, header: StateHeader) -> None:
        if self._run.init_hash not in ("", header.init_hash):
            raise ProtocolError("init-hash", f"the donor has the wrong initial weights ({header.init_hash[:12]!a})")
        entries = {entry.name: tuple(entry.shape) for entry in header.tensors}
        if mismatch := describe_mismatch(self._expected, entries):
            raise ProtocolError("shapes", f"the donor's model has different shapes: {mismatch}")
        if list(entries) != list(self._expected):
            raise ProtocolError("malformed", "the donor's tensors are in a different order")

    def _unpack(self, header: StateHeader, values: Tensor) -> State:
        for name, tensor in _split(values, self._expected).items():
            if (tensor.isnan() if name.startswith(("fixed/", "buffers/")) else ~tensor.isfinite()).any():
                raise ProtocolError("non-finite", f"the donor's {name} is not finite")
        state = unpack_state(values, self._expected)
        if header.init_hash[64:] != hash_frozen(state):
            raise ProtocolError("init-hash", "the donor's frozen parameters do not match the run")
        return replace(state, round=header.round, init_hash=header.init_hash, generation=header.generation)
