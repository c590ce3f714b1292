"""The exchange protocol, implemented as a state machine that performs no I/O.

Two peers compute the difference between their models (`peer.core.compression`). Either both peers apply the resulting
delta, with opposite signs, or neither peer applies it. After the responder has accepted the initiator's offer, the
following messages are sent:

    initiator                           responder
    Layout, Frame legs 1 and 3  ──────►
                                ◄────── Frame leg 2
    Commit                      ──────►                 the initiator has all it needs to apply the delta
                                ◄────── Done            the responder applies the delta; the initiator does so on Done

`TABLE` lists the events that are allowed in each phase. Any other event raises `ProtocolError`, in which case the delta
is not applied.

The caller performs all I/O: it passes each received message to `receive`, sends the messages returned by `next_message`
and `next_ack`, and calls `compute` in a worker thread while `has_work` is true. Tensors pass through the three legs
independently of one another, so that computation overlaps with data transfer in both directions.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from enum import Enum
from functools import partial

from peer.core import compression
from peer.core.compression import Codec, InitialBasis, ModelDelta, PartialDelta, TensorDelta, TensorSlice
from peer.core.divergence import Floats, WeightSample
from peer.core.framing import FrameReader, FrameWriter
from peer.core.state import Read
from peer.errors import ProtocolError, Refusal, refusal_from_peer
from peer.wire.peer_pb2 import Abort, Ack, Commit, Done, Frame, Layout, Message


class Phase(Enum):
    """State of an exchange.

    `APPLIED`, `ABORTED` and `IN_DOUBT` are final states, although `IN_DOUBT` can still be resolved later.
    """

    INITIATING = "initiating"  # The initiator sends Layout and legs 1 and 3, and receives leg 2.
    COMMITTING = "committing"  # The initiator has sent Commit and is waiting for Done.
    ACCEPTED = "accepted"  # The responder has accepted the offer and is waiting for Layout.
    RESPONDING = "responding"  # The responder receives legs 1 and 3, and sends leg 2.
    APPLIED = "applied"
    ABORTED = "aborted"
    # The initiator did not receive Done, so the responder may or may not have applied the delta.
    IN_DOUBT = "in-doubt"


class Event(Enum):
    """An input to the exchange state machine."""

    LAYOUT = "layout"
    FRAME = "frame"
    ACK = "ack"
    COMMIT_SENT = "commit-sent"
    COMMIT = "commit"  # Commit was received, and the delta is complete.
    DONE = "done"
    ABORT = "abort"  # Either side aborted because of a protocol violation, a refused delta or a shutdown.
    LOST = "lost"  # The stream has ended or timed out.


TABLE: dict[tuple[Phase, Event], Phase] = {
    (Phase.INITIATING, Event.FRAME): Phase.INITIATING,
    (Phase.INITIATING, Event.ACK): Phase.INITIATING,
    (Phase.INITIATING, Event.COMMIT_SENT): Phase.COMMITTING,
    (Phase.INITIATING, Event.ABORT): Phase.ABORTED,
    (Phase.INITIATING, Event.LOST): Phase.ABORTED,
    (Phase.COMMITTING, Event.ACK): Phase.COMMITTING,
    (Phase.COMMITTING, Event.DONE): Phase.APPLIED,
    (Phase.COMMITTING, Event.ABORT): Phase.ABORTED,
    (Phase.COMMITTING, Event.LOST): Phase.IN_DOUBT,
    (Phase.IN_DOUBT, Event.DONE): Phase.APPLIED,
    (Phase.IN_DOUBT, Event.ABORT): Phase.ABORTED,
    (Phase.ACCEPTED, Event.LAYOUT): Phase.RESPONDING,
    (Phase.ACCEPTED, Event.ABORT): Phase.ABORTED,
    (Phase.ACCEPTED, Event.LOST): Phase.ABORTED,
    (Phase.RESPONDING, Event.FRAME): Phase.RESPONDING,
    (Phase.RESPONDING, Event.ACK): Phase.RESPONDING,
    (Phase.RESPONDING, Event.COMMIT): Phase.APPLIED,
    (Phase.RESPONDING, Event.ABORT): Phase.ABORTED,
    (Phase.RESPONDING, Event.LOST): Phase.ABORTED,
}
FINAL = frozenset({Phase.APPLIED, Phase.ABORTED, Phase.IN_DOUBT})

MESSAGE_EVENTS = {event.value: event for event in Event if event not in (Event.COMMIT_SENT, Event.LOST)}
"""Mapping from the name of a message body to the event that it triggers."""

BATCH = 2**22
"""Approximate number of weights processed in each call to `compute`. A call takes a few milliseconds."""

BACKLOG_BYTES = 4 * 2**20
"""Maximum size of a backlog in bytes.

The limit applies both to encoded data that is waiting to be sent and to received data that has been acknowledged but
not yet decoded.
"""

MAX_OVERSTATEMENT = 10.0
"""Limit on the norm of the difference that a responder may report.

The limit is expressed as a multiple of the largest acceptable delta norm.

An honest responder can overestimate the norm if the quantization grid was too narrow. A grossly inflated value would
corrupt the warm start of later exchanges.
"""

CheckNorm = Callable[[float], Refusal | None]
"""Callable that checks the L2 norm of a delta and returns None if the norm is acceptable, or a refusal otherwise."""


class ExchangeProtocol:
    """Base class of `Initiator` and `Responder`.

    Attributes:
        reason, detail: Why the exchange was aborted or lost.
        size_bytes: Total size of all three legs in bytes. On the responder, the size is 0 until the Layout message has
            arrived.
        sent_bytes, received_bytes, acked_bytes: Number of payload bytes sent, received and acknowledged so far.
    """

    _active: Phase
    """The phase in which tensors are encoded and decoded."""

    def __init__(
        self,
        phase: Phase,
        codec: Codec,
        parts: Sequence[TensorSlice],
        check_norm: CheckNorm,
        sample: WeightSample,
    ) -> None:
        self.phase = phase
        self.reason = ""
        self.detail = ""
        self.sent_bytes = self.received_bytes = self.acked_bytes = 0
        self._last_ack_bytes = 0
        self._codec = codec
        self._set_parts(parts)
        self._check_norm = check_norm
        self._sample = sample
        self._own_sample: Floats | None = None
        self._partner_sample: Floats | None = None
        self._deltas: dict[int, TensorDelta] = {}
        self._squared_norms: dict[str, float] = {}
        self._reported_norm = 0.0
        self._readers: dict[int, FrameReader] = {}
        self._writers: dict[int, FrameWriter] = {}

    # ------------------------------------------------------------------ results

    @property
    def ended(self) -> bool:
        """Whether the exchange has reached a final phase."""
        return self.phase in FINAL

    @property
    def delta(self) -> ModelDelta:
        """The delta that both sides apply. This property is available only in the `APPLIED` phase."""
        if self.phase is not Phase.APPLIED:
            raise RuntimeError(f"no delta is available in phase {self.phase.value}")
        return ModelDelta(tuple(self._deltas[index] for index in range(len(self._parts))))

    @property
    def norm(self) -> float:
        """L2 norm of the delta, taken over the slices that have been computed so far."""
        return math.sqrt(math.fsum(self._squared_norms.values()))

    @property
    def norms(self) -> dict[str, float]:
        """Mapping from each parameter name to the L2 norm of its delta."""
        return {name: math.sqrt(square) for name, square in self._squared_norms.items()}

    @property
    def divergence(self) -> float | None:
        """Divergence of the two models before the exchange, or None until both weight samples are available.

        See `peer.core.divergence` for the definition.
        """
        if self._own_sample is None or self._partner_sample is None:
            return None
        return self._sample.divergence(self._own_sample, self._partner_sample)

    # ------------------------------------------------------------------ computation (worker thread)

    @property
    def has_work(self) -> bool:
        """Whether `compute` has pending work."""
        return self.phase is self._active and (self._has_tensor or self._own_sample is None)

    def compute(self, read: Read) -> None:
        """Encode and decode the next batch of tensors.

        Raises:
            ProtocolError: If the partner sent invalid data.
        """
        if self._own_sample is None:
            self._own_sample = self._sample.read(read)
        left = BATCH
        while self.has_work and left > 0:
            left -= self._compute_tensor(read)

    @property
    def _has_tensor(self) -> bool:
        raise NotImplementedError

    def _compute_tensor(self, read: Read) -> int:
        """Run the next encoding or decoding step for one tensor and return the number of weights processed."""
        raise NotImplementedError

    def _store(self, index: int, delta: TensorDelta) -> None:
        name = delta.part.name
        self._squared_norms[name] = self._squared_norms.get(name, 0.0) + delta.squared_norm()
        self._reported_norm = max(self._reported_norm, delta.reported_norm())
        self._deltas[index] = delta

    @property
    def _computed(self) -> bool:
        """Whether the delta is complete.

        Read this property before polling the frame writers, because `compute` queues a tensor's bytes before it stores
        the delta.
        """
        return len(self._deltas) == len(self._parts) and self._own_sample is not None

    # ------------------------------------------------------------------ sending

    def next_message(self, max_bytes: int) -> Message | None:
        """Return the next message, or None if no message is ready. Frame payloads are limited to `max_bytes`.

        Raises:
            ProtocolError: If the completed delta is refused.
        """
        for leg, writer in self._writers.items():
            payload = b"" if self.ended else writer.take(max_bytes)
            if payload:
                self.sent_bytes += len(payload)
                # Passing a dict instead of a Frame object avoids an extra copy of the payload.
                return Message(frame={"leg": leg, "payload": payload})
        return None

    @property
    def has_unacked_bytes(self) -> bool:
        """Whether any received bytes are unacknowledged."""
        return not self.ended and self._ackable_bytes > self._last_ack_bytes

    def next_ack(self) -> Message | None:
        """Return an acknowledgment of newly received bytes, or None if there is nothing to acknowledge."""
        if not self.has_unacked_bytes:
            return None
        self._last_ack_bytes = self._ackable_bytes
        return Message(ack=Ack(received_bytes=self._last_ack_bytes))

    @property
    def _ackable_bytes(self) -> int:
        """Number of received bytes that may be acknowledged.

        If more than `BACKLOG_BYTES` bytes are waiting to be decoded, the excess is not acknowledged. Withholding the
        acknowledgment applies backpressure to the partner.
        """
        waiting_bytes = sum(reader.ready_bytes for reader in self._readers.values())
        return self.received_bytes - max(0, waiting_bytes - BACKLOG_BYTES)

    # ------------------------------------------------------------------ receiving

    def receive(self, message: Message) -> None:
        """Process a message from the partner.

        Raises:
            ProtocolError: If the message is invalid. An invalid message also ends the exchange.
        """
        try:
            self._process(message)
        except ProtocolError as error:
            self._fail(error.reason, error.detail)
            raise

    def _process(self, message: Message) -> None:
        body = message.WhichOneof("body") or ""
        event = MESSAGE_EVENTS.get(body)
        if event is None:
            raise ProtocolError("malformed", f"unexpected message '{body}' in an exchange")
        self._check(event)
        if event is Event.FRAME:
            self._process_frame(message.frame)
        elif event is Event.ACK:
            self._process_ack(message.ack.received_bytes)
        elif event is Event.LAYOUT:
            self._process_layout(message.layout)
        elif event is Event.COMMIT:
            self._process_commit(message.commit)
        elif event is Event.DONE:
            self._partner_sample = self._sample.checked(message.done.sample)
            self._advance(event)
        else:
            refusal = refusal_from_peer(message.abort.reason, message.abort.detail)
            self._end(event, refusal.reason, refusal.detail)

    def _process_frame(self, frame: Frame) -> None:
        if frame.leg not in self._readers:
            raise ProtocolError("malformed", f"received an unexpected frame for leg {frame.leg}")
        payload = frame.payload  # each access makes a copy
        self._readers[frame.leg].add(payload)
        self.received_bytes += len(payload)

    def _process_ack(self, received_bytes: int) -> None:
        if not self.acked_bytes <= received_bytes <= self.sent_bytes:
            raise ProtocolError("malformed", f"received an invalid ack for {received_bytes} of {self.sent_bytes} bytes")
        self.acked_bytes = received_bytes

    def _process_layout(self, layout: Layout) -> None:
        raise NotImplementedError

    def _process_commit(self, commit: Commit) -> None:
        raise NotImplementedError

    # ------------------------------------------------------------------ endings

    def connection_lost(self, reason: str, detail: str = "") -> None:
        """End the exchange because its stream has closed or timed out.

        This method has no effect if the exchange has already ended.
        """
        if not self.ended:
            self._end(Event.LOST, reason, detail)

    def abort(self, reason: str, detail: str = "") -> Message:
        """Abort the exchange locally and return the Abort message to send to the partner."""
        self._fail(reason, detail)
        return Message(abort=Abort(reason=reason, detail=detail))

    def resolve(self, applied: bool) -> None:
        """Resolve the `IN_DOUBT` phase according to whether the responder has applied the delta."""
        self._advance(Event.DONE if applied else Event.ABORT)

    def _fail(self, reason: str, detail: str) -> None:
        # after Commit, the responder may have applied the delta even if its messages are invalid
        if not self.ended:
            self._end(Event.LOST if self.phase is Phase.COMMITTING else Event.ABORT, reason, detail)

    def _end(self, event: Event, reason: str, detail: str) -> None:
        self._advance(event)
        self.reason, self.detail = reason, detail

    def _advance(self, event: Event) -> None:
        self._check(event)
        self.phase = TABLE[self.phase, event]

    def _check(self, event: Event) -> None:
        if (self.phase, event) not in TABLE:
            raise ProtocolError("late" if self.ended else "malformed", f"{event.value} in phase {self.phase.value}")

    def _check_delta(self) -> None:
        refusal = self._check_norm(self.norm)
        if refusal is not None:
            raise ProtocolError(refusal.reason, refusal.detail)
        if self._check_norm(self._reported_norm / MAX_OVERSTATEMENT) is not None:
            raise ProtocolError("proportion", "the partner reported an implausibly large difference")

    def _set_parts(self, parts: Sequence[TensorSlice]) -> None:
        self._parts, self.size_bytes = parts, sum(sum(part.leg_bytes) for part in parts)


class Initiator(ExchangeProtocol):
    """The side that offered the exchange.

    The initiator sends legs 1 and 3. On receiving the Done message, it subtracts the scaled delta from its weights.

    Args:
        ranks: Per-tensor ranks to send in the Layout message.
        parts: Tensor slices that result from these ranks.
        bases: Initial basis of each slice.
    """

    _active = Phase.INITIATING

    def __init__(
        self,
        codec: Codec,
        ranks: Sequence[int],
        parts: Sequence[TensorSlice],
        bases: Sequence[InitialBasis],
        check_norm: CheckNorm,
        sample: WeightSample,
    ) -> None:
        super().__init__(Phase.INITIATING, codec, parts, check_norm, sample)
        self._layout: Layout | None = Layout(ranks=ranks)
        self._bases = bases
        self._begun = 0
        self._leg1, self._leg3 = FrameWriter(), FrameWriter()
        self._writers = {3: self._leg3, 1: self._leg1}
        self._leg2 = FrameReader([part.leg_bytes[1] for part in parts])
        self._readers = {2: self._leg2}

    def next_message(self, max_bytes: int) -> Message | None:
        """Return the next message, or None if no message is ready.

        The initiator sends Layout first, then the frames, and finally Commit.
        """
        if self._layout is not None:
            message, self._layout = Message(layout=self._layout), None
            return message
        computed = self._computed
        frame = super().next_message(max_bytes)
        if frame is None and computed and self.phase is Phase.INITIATING:
            self._check_delta()
            self._advance(Event.COMMIT_SENT)
            return Message(commit=Commit(sample=self._own_sample))
        return frame

    @property
    def _has_tensor(self) -> bool:
        return bool(self._leg2.ready) or self._may_begin

    @property
    def _may_begin(self) -> bool:
        return self._begun < len(self._parts) and self._leg1.waiting_bytes < BACKLOG_BYTES

    def _compute_tensor(self, read: Read) -> int:
        # Leg 1 has priority because the responder has more work to do and cannot start until this leg arrives.
        if self._may_begin and self._leg2.ready_bytes <= BACKLOG_BYTES // 2:
            part = self._parts[self._begun]
            self._leg1.put(
                compression.encode_leg1(part, self._codec, partial(read, part.name), self._bases[self._begun])
            )
            self._begun += 1
        else:
            index, leg2 = self._leg2.next()
            part = self._parts[index]
            leg3, delta = compression.encode_leg3(part, self._codec, partial(read, part.name), leg2)
            self._leg3.put(leg3)
            self._store(index, delta)
        return part.rows * part.columns


class Responder(ExchangeProtocol):
    """The side that accepted the exchange.

    The responder sends leg 2. After sending the Done message, it adds the scaled delta to its weights.

    Args:
        parts_of: Function that maps the ranks in the Layout message to tensor slices. It must raise `ProtocolError` if
            the ranks violate the agreed terms.
    """

    _active = Phase.RESPONDING

    def __init__(
        self,
        codec: Codec,
        parts_of: Callable[[Sequence[int]], Sequence[TensorSlice]],
        check_norm: CheckNorm,
        sample: WeightSample,
    ) -> None:
        super().__init__(Phase.ACCEPTED, codec, (), check_norm, sample)
        self._parts_of = parts_of
        self._partial: dict[int, PartialDelta] = {}
        self._leg2 = FrameWriter()
        self._writers = {2: self._leg2}
        self._leg1, self._leg3 = FrameReader(()), FrameReader(())
        self._commit_received = False

    def next_message(self, max_bytes: int) -> Message | None:
        """Return the next message, or None if no message is ready.

        The responder sends its frames first. It sends Done once Commit has arrived and the delta is complete.
        """
        computed = self._computed
        frame = super().next_message(max_bytes)
        if frame is None and computed and self._commit_received and self.phase is Phase.RESPONDING:
            self._check_delta()
            self._advance(Event.COMMIT)
            return Message(done=Done(sample=self._own_sample))
        return frame

    @property
    def _has_tensor(self) -> bool:
        return bool(self._leg3.ready) or (bool(self._leg1.ready) and self._leg2.waiting_bytes < BACKLOG_BYTES)

    def _compute_tensor(self, read: Read) -> int:
        if self._leg3.ready:
            index, leg3 = self._leg3.next()
            if index not in self._partial:
                raise ProtocolError("malformed", "received leg 3 of a tensor before leg 2 was sent")
            part = self._parts[index]
            self._store(index, compression.reconstruct_delta(part, self._codec, self._partial.pop(index), leg3))
            return (part.rows + part.columns) * part.rank
        index, leg1 = self._leg1.next()
        part = self._parts[index]
        leg2, partial_delta = compression.encode_leg2(part, self._codec, partial(read, part.name), leg1)
        self._leg2.put(leg2)
        if part.leg_bytes[2]:
            self._partial[index] = partial_delta
        else:
            self._store(index, compression.reconstruct_delta(part, self._codec, partial_delta, b""))
        return part.rows * part.columns

    def _process_layout(self, layout: Layout) -> None:
        self._set_parts(self._parts_of(layout.ranks))
        self._leg1 = FrameReader([part.leg_bytes[0] for part in self._parts])
        self._leg3 = FrameReader([part.leg_bytes[2] for part in self._parts])
        self._readers = {1: self._leg1, 3: self._leg3}
        self._advance(Event.LAYOUT)

    def _process_commit(self, commit: Commit) -> None:
        if not (self._leg1.complete and self._leg3.complete):
            raise ProtocolError("truncated", "the initiator committed before all of its data was received")
        self._partner_sample = self._sample.checked(commit.sample)
        self._commit_received = True
