"""Download the missing blocks of a `StateFile` from one or several donors.

Each donor is asked for the next block that nobody else has been asked for, so faster donors send more blocks.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import replace

import torch

from peer.errors import ProtocolError, Unreachable
from peer.membership.work_counter import WorkCounter
from peer.net.base import Network, Stream, open_request
from peer.net.ledbat import MIN_FRAME_BYTES
from peer.net.records.member import Member
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import BlockRequest, Message, StateHeader, StateRequest
from peer.progress.fingerprint import parse_projection
from peer.replica.state import State, describe_mismatch, hash_frozen
from peer.run.definition import Run
from peer.statesync.state_file import BlockSource, StateFile
from peer.statesync.transfer import IDLE_TIMEOUT_S, SLOW_TIMEOUT_S, receive_answer, receive_fragments
from peer.system import runtime

WINDOW = 3
"""Number of blocks that are requested from a donor in advance, so that its uplink is never idle."""

OVERDUE_S = 10.0
"""Time after which a requested block is also requested from donors that have nothing else to send, in seconds."""

POLL_S = 0.1

MAX_TRIES = 3
PAUSE_S = 1.0
"""A lost donor is called every `PAUSE_S` seconds, and is abandoned after `MAX_TRIES` attempts without progress."""

RETRY_SHARE = 0.1
"""How long to keep calling a lost donor, as a fraction of the time already spent downloading from it.

This period is capped at `IDLE_TIMEOUT_S`. Until it ends, retries continue even if `MAX_TRIES` has been reached.
"""

Progress = Callable[[Member, int], None]
"""Called for each fragment with its donor and the number of bytes that are present. An error stops that donor."""


class Download:
    """One attempt to complete a file.

    Args:
        network: The network over which donors are called.
        run: The definition of the run.
        file: Receives the blocks.
        progress: The progress callback.
        can_mix: Whether blocks from several donors may be combined. If False, the stored blocks of all other donors and
            snapshots are discarded as soon as a donor answers.

    Attributes:
        headers: The latest valid header of each donor, keyed by peer id.
        received_bytes: Total size of the fragments that this attempt has received.
    """

    def __init__(self, network: Network, run: Run, file: StateFile, progress: Progress, can_mix: bool = False) -> None:
        self._network = network
        self._run = run
        self.file = file
        self._layout = file.layout
        self._progress = progress
        self._can_mix = can_mix
        self.headers: dict[str, StateHeader] = {}
        self.received_bytes = 0
        self._middle_counters: dict[str, WorkCounter] = {}  # keyed by the id of the donor
        # Maps the index of each block in transit to the time at which it was first requested.
        self._requested_s: dict[int, float] = {}

    async def fetch_from(self, donor: Member) -> None:
        """Request blocks until the file is complete, reconnecting if necessary. Call this concurrently for each donor.

        Raises:
            Unreachable: If repeated attempts make no progress.
            ProtocolError: If the donor refuses the request or sends invalid data.
            OSError: If the file cannot be written.
        """
        tries = max_blocks = 0
        began_s = progress_s = runtime.monotonic()
        while True:
            try:
                return await self._call(donor)
            except Unreachable:
                # Sending the same blocks again from a new snapshot does not count as progress.
                blocks = sum(source.donor == donor.peer_id for source in self.file.sources.values())
                if blocks > max_blocks:
                    tries = 0
                    max_blocks = blocks
                    progress_s = runtime.monotonic()
                tries += 1
                idle_s = runtime.monotonic() - progress_s
                if idle_s >= IDLE_TIMEOUT_S or (tries >= MAX_TRIES and idle_s >= RETRY_SHARE * (progress_s - began_s)):
                    raise
            await asyncio.sleep(PAUSE_S)

    def state(self, donor: Member) -> State:
        """Return the state in the complete file, as described by a donor's header. This reads the frozen parameters.

        The donors keep training during a download, so early blocks contain less work than late ones. The state gets the
        work counter that was sent with the middle block, which approximates the average. If that block was stored by an
        earlier attempt, the counter in the header is used.

        Raises:
            ProtocolError: If the frozen parameters do not match their hash, or if the header is malformed.
        """
        header = self.headers[donor.peer_id]
        state = self.file.map()
        if not self._layout.skips_frozen and header.init_hash[64:] != hash_frozen(state):
            raise ProtocolError("init-hash", "the donor's frozen parameters do not match the run")
        counter = self._middle_counters.get(self.file.sources[len(self._layout.blocks) // 2].donor)
        origin = parse_projection(header.origin) if header.origin else ()
        return replace(
            state,
            round=header.round,
            init_hash=header.init_hash,
            generation=header.generation,
            origin=origin,
            counter=counter or WorkCounter.from_wire(header.counter),
        )

    async def _call(self, donor: Member) -> None:
        request = StateRequest(
            protocol=PROTOCOL,
            run_id=self._run.run_id,
            exact=self._layout.is_exact,
            skip_frozen=self._layout.skips_frozen,
            snapshot_id=next((each.snapshot_id for each in self.file.sources.values()), 0),
        )
        message = Message(state_request=request, ticket=self._run.ticket(self._network.peer_id))
        async with open_request(self._network, donor, message, IDLE_TIMEOUT_S) as stream:
            timeout_s = SLOW_TIMEOUT_S if request.exact else IDLE_TIMEOUT_S  # Only an exact copy needs a snapshot.
            header = (await _expect_answer(stream, timeout_s)).state_header
            self._check(header, donor)
            self.headers[donor.peer_id] = header
            if not self._can_mix:
                origin = (donor.peer_id, header.snapshot_id)
                others = self.file.find_blocks(lambda each: (each.donor, each.snapshot_id) != origin)
                await asyncio.to_thread(self.file.discard, others)
            await self._request_blocks(stream, donor)

    async def _request_blocks(self, stream: Stream, donor: Member) -> None:
        pending: deque[int] = deque()
        try:
            while not self.file.is_complete:
                if len(pending) < WINDOW and (index := self._choose_block(pending)) is not None:
                    pending.append(index)
                    self._requested_s.setdefault(index, runtime.monotonic())
                    await stream.send(Message(block_request=BlockRequest(index=index)), IDLE_TIMEOUT_S)
                elif pending:
                    await self._receive_block(stream, donor, pending[0])
                    self._requested_s.pop(pending.popleft(), None)
                else:
                    await asyncio.sleep(POLL_S)
        finally:
            for index in pending:
                self._requested_s.pop(index, None)

    def _choose_block(self, pending: Collection[int]) -> int | None:
        """Return the next block for a donor that has been asked for the `pending` blocks, or None if there is none."""
        stored = self.file.sources
        for index in range(len(self._layout.blocks)):
            if index not in stored and index not in self._requested_s and index not in pending:
                return index
        now_s = runtime.monotonic()
        overdue = [index for index, at_s in self._requested_s.items() if now_s - at_s >= OVERDUE_S]
        return None if pending else max(set(overdue) - stored.keys(), default=None)

    async def _receive_block(self, stream: Stream, donor: Member, index: int) -> None:
        sizes = self._layout.block_bytes
        stored_bytes = sum(sizes[each] for each in self.file.sources)
        payload = bytearray()

        def append(fragment: bytes) -> None:
            if len(fragment) < min(MIN_FRAME_BYTES, sizes[index] - len(payload)):
                raise ProtocolError("malformed", f"the donor sent a fragment of invalid size {len(fragment)}")
            payload.extend(fragment)
            self.received_bytes += len(fragment)
            self._progress(donor, stored_bytes + len(payload))

        answer = await _expect_answer(stream, IDLE_TIMEOUT_S)
        if not answer.HasField("block_header"):
            raise ProtocolError("malformed", "the donor sent a block without its header")
        if answer.block_header.HasField("counter"):
            self._middle_counters[donor.peer_id] = WorkCounter.from_wire(answer.block_header.counter)
        await receive_fragments(stream, append, sizes[index], MIN_FRAME_BYTES)
        if len(payload) < sizes[index]:
            raise Unreachable("the donor ended the stream early")
        source = BlockSource(donor.peer_id, self.headers[donor.peer_id].snapshot_id, answer.block_header.round)
        await asyncio.to_thread(self._store, index, bytes(payload), source)

    def _store(self, index: int, payload: bytes, source: BlockSource) -> None:
        values = self._layout.decode(index, payload)
        for segment, tensors in zip(self._layout.blocks[index], values, strict=True):
            extremes = torch.stack([each for tensor in tensors for each in torch.aminmax(tensor)])
            # Masks commonly contain infinite values. The extremes of a tensor that contains NaN are NaN.
            if (~extremes.isfinite() if segment.key.startswith("weights/") else extremes.isnan()).any():
                raise ProtocolError("non-finite", f"the donor's {segment.key} is not finite")
        self.file.write(index, values, source)

    def _check(self, header: StateHeader, donor: Member) -> None:
        if self._run.init_hash not in ("", header.init_hash):
            raise ProtocolError("init-hash", f"the donor has the wrong initial weights ({header.init_hash[:12]!a})")
        entries = {entry.name: tuple(entry.shape) for entry in header.tensors}
        if mismatch := describe_mismatch(self._layout.shapes, entries):
            raise ProtocolError("shapes", f"the donor's model has different shapes: {mismatch}")
        their_signs = {entry.name: entry.signs for entry in header.unshared}
        for name, signs in self._layout.unshared_signs.items():
            if their_signs.get(name, signs) != signs:
                raise ProtocolError(
                    "shapes",
                    f"the frozen parameter '{name}' has other values there. If the base model's checkpoint lacks it, "
                    "it is drawn at random; set the same seed before loading the model, or pass share_frozen=True",
                )
        if list(entries) != list(self._layout.shapes):
            raise ProtocolError("malformed", "the donor's tensors are in a different order")
        # The stored blocks and the other donors were chosen for the model that the summary describes.
        if header.generation != donor.summary.generation:
            raise ProtocolError("rollback", "the donor's weights do not match the rollback that it has reported")
        if header.init_hash[:16] != donor.summary.init_hash:
            raise ProtocolError("init-hash", "the donor's initial weights are not the ones that it has reported")


async def _expect_answer(stream: Stream, timeout_s: float) -> Message:
    if (answer := await receive_answer(stream, timeout_s)) is None:
        raise Unreachable("the donor ended the stream early")
    return answer
