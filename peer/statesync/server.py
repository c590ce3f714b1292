"""Serve the blocks of this peer's state while it trains.

A joiner gets each block from the live state, so a donor keeps no copy and holds the weights lock no longer than an
exchange does. The blocks of a download therefore belong to different steps, a difference that training soon removes.

An export is not trained any further, so requests for an exact copy are served from a consistent snapshot on disk. Once
the run has ended, they are served from the live state instead, because a joiner would mistake an earlier snapshot for
the final model.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

from cachetools import LRUCache

from peer.errors import ProtocolError, Refusal, Unreachable
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream, Stream, refuse
from peer.net.wire.peer_pb2 import (
    BlockHeader,
    Fragment,
    Message,
    StateHeader,
    StateRequest,
    TensorEntry,
)
from peer.progress.stage import Stage
from peer.replica.replica import Replica
from peer.replica.state import State, Tensors
from peer.replica.weights_view import WeightsView
from peer.statesync.blocks import BlockLayout, BlockValues
from peer.statesync.state_file import BlockSource, StateFile
from peer.statesync.transfer import IDLE_TIMEOUT_S, SLOW_TIMEOUT_S, check_request
from peer.system import files, runtime
from peer.system.tasks import background

MAX_READERS = 8
"""Maximum number of peers that download at the same time. Further requests are refused as "busy"."""

MAX_JOINERS = 2
"""Maximum number of joiners that download from a training member at the same time.

It is lower than `MAX_READERS`, because the joiners share the member's uplink. With fewer of them, the first ones finish
sooner and can then serve the others, so the number of holders grows exponentially.
"""

MAX_CALLERS = 256

MAX_REQUESTS = 8
"""Maximum number of unanswered block requests that are queued for each reader."""

MAX_BLOCK_S = 3600.0
"""Timeout for receiving a reader's next message, in seconds.

It is long enough for the requested blocks to be sent at the lowest rate of a stream.
"""

SNAPSHOT_BYTES_PER_S = 1_000_000
"""Maximum average rate at which other peers can make this peer write snapshots.

A snapshot is reused until its size divided by this rate has passed.
"""

CLEANUP_INTERVAL_S = 10.0

FIRST_ROUND = 0.25
"""Fraction of the first round during which a peer's weights still count as the initial weights."""

_Requests = asyncio.Queue[Message | None]

_STOPPING = Refusal("stopping", "this peer is leaving the swarm; try another peer")
_BUSY = Refusal("busy", "this peer is serving too many downloads; try another peer or retry later")


@dataclass(eq=False)
class ModelSnapshot:
    """A copy of the model whose tensors are mapped from a deleted file.

    Attributes:
        revision: `Replica.revision` at the time of the copy.
        last_read_s: Value of `time.monotonic` when the last reader left.
        readers: Number of streams that are reading the snapshot.
    """

    snapshot_id: int
    state: State
    revision: int
    last_read_s: float
    readers: int = 0


class StateServer:
    """Serves this peer's state to joiners and exports.

    Args:
        replica: The replica whose state is served.
        members: Provides the access list.
        folder: An existing folder on the disk that holds the snapshot.

    Attributes:
        readers: Peer ids of the current readers, with one entry per open stream.
        remote_streams: Number of those streams that leave the local network.
        last_served_s: When each recent caller last asked for the summary or ended a download, in monotonic time.
        served_bytes: Total size of the blocks that were sent on streams that have ended.
        snapshot: The only snapshot, if there is one.
    """

    def __init__(self, replica: Replica, members: MemberList, folder: Path) -> None:
        self._run = replica.run
        self._replica = replica
        self._members = members
        self._folder = folder
        self._view = WeightsView(replica.state, replica.lock)
        self.readers: list[str] = []
        self.remote_streams = 0
        self.last_served_s = LRUCache[str, float](MAX_CALLERS)
        self.served_bytes = 0
        self.snapshot: ModelSnapshot | None = None
        self._next_snapshot_s = 0.0
        # An exact copy of the live state uses this id plus the revision as its snapshot id. A reader thus discards its
        # earlier blocks if the state has been replaced or this peer has restarted.
        self._live_id = runtime.rng().getrandbits(63)
        self._snapshot_lock = asyncio.Lock()
        self._encoding_lock = asyncio.Lock()  # All readers together occupy at most one thread.
        self._closed = False

    async def serve(self, stream: IncomingStream, request: StateRequest) -> None:
        """Send the header, and then each block that the reader requests.

        Raises:
            Unreachable: If the connection to the reader is lost.
        """
        max_readers = MAX_READERS if request.exact or self._replica.is_auxiliary else MAX_JOINERS
        busy = _BUSY if len({*self.readers} - {stream.peer_id}) >= max_readers else None
        if refusal := check_request(request, self._run.run_id) or busy:
            await refuse(stream, refusal)
            return
        self.readers.append(stream.peer_id)
        self.remote_streams += not stream.is_local
        snapshot = None
        sent_bytes = 0
        try:
            if request.exact and not self._has_stopped:
                snapshot = await self._open_snapshot(request.snapshot_id)
            requests = _Requests(MAX_REQUESTS)
            async with background(_receive_requests(stream, requests)):
                async for block_bytes in self._send_state(stream, request, snapshot, requests):
                    sent_bytes += block_bytes
        except ProtocolError as error:
            await refuse(stream, Refusal(error.reason, error.detail))
        finally:
            self.readers.remove(stream.peer_id)
            self.remote_streams -= not stream.is_local
            self.last_served_s[stream.peer_id] = runtime.monotonic()
            self.served_bytes += sent_bytes
            if snapshot is not None:
                snapshot.readers -= 1
                snapshot.last_read_s = runtime.monotonic()

    @property
    def _has_stopped(self) -> bool:
        """Whether this peer's summary may tell a reader that the run has ended."""
        status = self._replica.status
        return status.stage > Stage.TRAINING or self._run.has_ended(
            self._members.amendment, status.round, status.tokens
        )

    async def serve_summary(self, stream: IncomingStream) -> None:
        """Send the current summary of the state.

        Raises:
            Unreachable: If the connection to the caller is lost.
        """
        self.last_served_s[stream.peer_id] = runtime.monotonic()
        summary = self._replica.summary
        # A checkpoint or a download brings work from before this peer's round began, of which its clock knows nothing.
        has_loaded_work = self._replica.revision > 0 and summary.tokens > 0
        if summary.round == 0 and self._replica.clock.fraction < FIRST_ROUND and not has_loaded_work:
            summary = replace(summary, weights="initial")
        await stream.send(Message(summary=summary.to_wire()), IDLE_TIMEOUT_S)

    async def run(self) -> None:
        """Free an unused snapshot periodically until cancelled. Cancellation ends all downloads in progress."""
        self._closed = False
        try:
            while True:
                await asyncio.sleep(CLEANUP_INTERVAL_S)
                self.drop_unused()
        finally:
            self._closed = True
            self.snapshot = None

    def drop_unused(self) -> None:
        """Free the snapshot if a new reader would not get it, and its last reader has had time to reconnect."""
        snapshot = self.snapshot
        if snapshot is None or snapshot.readers:
            return
        if runtime.monotonic() >= max(self._next_snapshot_s, snapshot.last_read_s + SLOW_TIMEOUT_S):
            self.snapshot = None

    # ------------------------------------------------------------------ blocks

    async def _send_state(
        self,
        stream: IncomingStream,
        request: StateRequest,
        snapshot: ModelSnapshot | None,
        requests: _Requests,
    ) -> AsyncIterator[int]:
        """Answer a reader's requests, and yield the size of each block that has been sent."""
        revision = self._replica.status.revision
        state = snapshot.state if snapshot else self._replica.state
        layout = BlockLayout.of(state, request.exact, request.skip_frozen)
        header = StateHeader(
            round=state.round,
            generation=state.generation,
            init_hash=state.init_hash,
            tensors=[TensorEntry(name=name, shape=shape) for name, shape in layout.shapes.items()],
            tokens=state.work,
            counter=state.counter.to_wire(),
            origin=self._replica.status.origin,
            unshared=[
                TensorEntry(name=name, signs=signs) for name, signs in self._replica.state.unshared_signs.items()
            ],
        )
        if request.exact:
            header.snapshot_id = snapshot.snapshot_id if snapshot else self._live_id + revision
        await stream.send(Message(state_header=header), IDLE_TIMEOUT_S)
        while (message := await _next_request(requests)) is not None:
            index = message.block_request.index
            if not message.HasField("block_request") or index >= len(layout.blocks):
                raise ProtocolError("malformed", "expected a request for a block of the state")
            async with self._encoding_lock:
                payload = await asyncio.to_thread(self._encode, layout, state, index)
            if snapshot is None and self._replica.status.revision != revision:
                return  # The state has been replaced. The reader reconnects and checks the new header.
            counter = state.counter.to_wire() if index == len(layout.blocks) // 2 else None
            await stream.send(Message(block_header=BlockHeader(round=state.round, counter=counter)), IDLE_TIMEOUT_S)
            await self._send_fragments(stream, payload)
            yield len(payload)

    async def _send_fragments(self, stream: IncomingStream, block: bytes) -> None:
        """Send a block in pieces as long as a frame, so that it neither times out nor holds up other traffic."""
        sent_bytes = 0
        while payload := block[sent_bytes : sent_bytes + stream.frame_bytes]:
            if refusal := self._members.check_access(stream.peer_id) or (_STOPPING if self._closed else None):
                raise ProtocolError(refusal.reason, refusal.detail)
            await stream.send(Message(fragment=Fragment(payload=payload)), IDLE_TIMEOUT_S)
            sent_bytes += len(payload)

    def _encode(self, layout: BlockLayout, state: State, index: int) -> bytes:
        return layout.encode(self._read(layout, state, index))

    def _read(self, layout: BlockLayout, state: State, index: int) -> BlockValues:
        """Copy a block to the CPU. The weights lock is held only while the copy is queued.

        Raises:
            ProtocolError: If the weights cannot be read at the moment (see `WeightsView.computing`).
        """
        if state is not self._replica.state:
            return layout.read(state, index)
        stream = self._replica.lock.side.stream
        with self._view.computing():
            with self._replica.lock.for_read(layout.has_buffers(index)):
                weights = cast(Tensors, self._view.weights)
                values = layout.read(replace(state, weights=weights), index, non_blocking=stream is not None)
            if stream is not None:
                stream.synchronize()
        return values

    # ------------------------------------------------------------------ the snapshot

    async def _open_snapshot(self, wanted: int) -> ModelSnapshot | None:
        """Add a reader to a recent snapshot or to the wanted one. Return None if the live state has to be served."""
        async with self._snapshot_lock:
            snapshot = self.snapshot
            is_due = runtime.monotonic() >= self._next_snapshot_s
            is_reusable = snapshot is not None and (snapshot.snapshot_id == wanted or not is_due)
            if not is_reusable and is_due and not (snapshot and snapshot.readers):
                snapshot = self.snapshot = None  # Free its disk space first.
                layout = BlockLayout.of(self._replica.state, is_exact=True)
                self._next_snapshot_s = runtime.monotonic() + layout.size_bytes / SNAPSHOT_BYTES_PER_S
                with suppress(OSError):
                    await asyncio.to_thread(self._take_snapshot, layout)
                snapshot = self.snapshot
            elif not is_reusable:
                return None
            if snapshot is None or snapshot.revision != self._replica.status.revision:
                return None
            snapshot.readers += 1
            return snapshot

    def _take_snapshot(self, layout: BlockLayout) -> None:
        """Copy the model block by block, which takes seconds instead of the minutes of a download."""
        revision = self._replica.status.revision
        live = self._replica.state
        with files.scratch_folder(str(self._folder), is_shared=False) as folder:
            file = StateFile(folder / "snapshot", layout)
            for index in range(len(layout.blocks)):
                if self._closed:
                    return
                file.write(index, self._read(layout, live, index), BlockSource(""))
            state = replace(
                file.map(),
                round=live.round,
                generation=live.generation,
                init_hash=live.init_hash,
                work=live.work,
                counter=live.counter,
            )
        self.snapshot = ModelSnapshot(1 + runtime.rng().getrandbits(63), state, revision, runtime.monotonic())


async def _receive_requests(stream: Stream, requests: _Requests) -> None:
    """Keep receiving while blocks are sent, because their pacing depends on the reader's reports of the delay."""
    while (message := await stream.receive(MAX_BLOCK_S)) is not None:
        await requests.put(message)
    await requests.put(None)


async def _next_request(requests: _Requests) -> Message | None:
    try:
        async with asyncio.timeout(SLOW_TIMEOUT_S):
            return await requests.get()
    except TimeoutError:
        raise Unreachable(f"the remote peer sent no request for {SLOW_TIMEOUT_S:g} s") from None
