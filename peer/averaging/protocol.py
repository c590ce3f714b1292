"""The exchange protocol, implemented as a state machine that performs no I/O.

Two peers compute the difference between their weights on some slices (`peer.averaging.codec`). Either both peers apply
the resulting delta, with opposite signs, or neither peer applies it. After the responder has accepted the initiator's
offer, the peers take turns:

    initiator                   responder
                    ◄────────   leg 1
    leg 2           ────────►
                    ◄────────   leg 3
    Commit          ────────►               the initiator has checked the delta
                    ◄────────   Done        the responder applies the delta; the initiator does so on Done

Leg 2 is the largest. If the initiator has less upload bandwidth, the peers *swap* the directions of all three legs, and
the initiator sends Commit right after leg 3.

Each leg is sent as a sequence of Frame messages, which the receiver acknowledges. `TABLE` lists the events that are
allowed in each state. Any other event raises `ProtocolError`, in which case the delta is not applied.

The caller performs all I/O: it passes each received message to `receive`, calls `compute` while `has_work` is true, and
sends the messages returned by `next_message`.
"""

from collections.abc import Callable
from enum import Enum
from typing import Any

from peer.averaging.delta import Delta, ExchangeLayout, Read
from peer.averaging.pacing import ArrivalTimer
from peer.errors import ProtocolError, Refusal, refusal_from_peer
from peer.membership.work_counter import WorkCounter
from peer.net.ledbat import MAX_FRAME_BYTES
from peer.net.wire.peer_pb2 import Abort, Ack, Commit, Done, Frame, Message


class ExchangeState(Enum):
    """State of an exchange.

    `APPLIED`, `ABORTED` and `IN_DOUBT` are final states, although `IN_DOUBT` can still be resolved later.
    """

    INITIATING = "initiating"  # The initiator sends and receives the legs.
    COMMITTING = "committing"  # The initiator has sent Commit and is waiting for Done.
    RESPONDING = "responding"  # The responder sends and receives the legs, and waits for Commit.
    APPLIED = "applied"
    ABORTED = "aborted"
    # The initiator did not receive Done, so the responder may or may not have applied the delta.
    IN_DOUBT = "in-doubt"


class ExchangeEvent(Enum):
    """An input to the exchange state machine."""

    FRAME = "frame"
    ACK = "ack"
    COMMIT_SENT = "commit-sent"
    COMMIT = "commit"
    DONE = "done"
    ABORT = "abort"  # Either side aborted because of a protocol violation, a refused delta or a shutdown.
    LOST = "lost"  # The stream has ended or timed out.


TABLE: dict[tuple[ExchangeState, ExchangeEvent], ExchangeState] = {
    (ExchangeState.INITIATING, ExchangeEvent.FRAME): ExchangeState.INITIATING,
    (ExchangeState.INITIATING, ExchangeEvent.ACK): ExchangeState.INITIATING,
    (ExchangeState.INITIATING, ExchangeEvent.COMMIT_SENT): ExchangeState.COMMITTING,
    (ExchangeState.INITIATING, ExchangeEvent.ABORT): ExchangeState.ABORTED,
    (ExchangeState.INITIATING, ExchangeEvent.LOST): ExchangeState.ABORTED,
    (ExchangeState.COMMITTING, ExchangeEvent.ACK): ExchangeState.COMMITTING,
    (ExchangeState.COMMITTING, ExchangeEvent.DONE): ExchangeState.APPLIED,
    (ExchangeState.COMMITTING, ExchangeEvent.ABORT): ExchangeState.ABORTED,
    (ExchangeState.COMMITTING, ExchangeEvent.LOST): ExchangeState.IN_DOUBT,
    (ExchangeState.IN_DOUBT, ExchangeEvent.DONE): ExchangeState.APPLIED,
    (ExchangeState.IN_DOUBT, ExchangeEvent.ABORT): ExchangeState.ABORTED,
    (ExchangeState.RESPONDING, ExchangeEvent.FRAME): ExchangeState.RESPONDING,
    (ExchangeState.RESPONDING, ExchangeEvent.ACK): ExchangeState.RESPONDING,
    (ExchangeState.RESPONDING, ExchangeEvent.COMMIT): ExchangeState.APPLIED,
    (ExchangeState.RESPONDING, ExchangeEvent.ABORT): ExchangeState.ABORTED,
    (ExchangeState.RESPONDING, ExchangeEvent.LOST): ExchangeState.ABORTED,
}
FINAL = frozenset({ExchangeState.APPLIED, ExchangeState.ABORTED, ExchangeState.IN_DOUBT})

MESSAGE_EVENTS = {
    event.value: event for event in ExchangeEvent if event not in (ExchangeEvent.COMMIT_SENT, ExchangeEvent.LOST)
}
"""Mapping from the name of a message body to the event that it triggers."""

ACK_S = 0.5
"""Interval between acknowledgments while a leg is arriving. They distinguish a slow transfer from a lost connection."""


class ExchangeProtocol:
    """One side of an exchange.

    Args:
        is_initiator: Whether this peer offered the exchange.
        layout: The layout of the agreed slices.
        seed: The exchange id.
        check_delta: Function that returns a refusal if the delta is unacceptable. It is called before the commit.
        is_swapped: Whether the responder sends leg 2, and the initiator sends legs 1 and 3.

    Attributes:
        is_encoder: Whether this peer sends leg 2. The delta is the encoder's weights minus those of its partner.
        refusal: Why the exchange was aborted or lost, or None if it was not.
        is_aborted_by_partner: Whether `refusal` was sent by the partner, in which case its reason may be untrue.
        delta: The delta, or None until leg 3 is known. It may be applied only in the `APPLIED` state.
        sent_bytes: Payload bytes sent so far.
        received_bytes: Payload bytes received so far.
        acked_bytes: Payload bytes that the partner has acknowledged so far.
        download: The longest part of an incoming leg whose arrival has been timed, as (bytes, seconds).
        own_work: This peer's work counter for the exchanged slices. The initiator sends it with Commit.
        partner_work: The partner's work counter for these slices. The initiator takes it from the answer to its offer,
            and the responder from Commit.
        parse_work: Function that validates the partner's counter. It raises `ProtocolError` to refuse the exchange.
    """

    def __init__(
        self,
        is_initiator: bool,
        layout: ExchangeLayout,
        seed: bytes,
        check_delta: Callable[[Delta], Refusal | None],
        is_swapped: bool = False,
    ) -> None:
        self.is_encoder = is_initiator != is_swapped
        self.state = ExchangeState.INITIATING if is_initiator else ExchangeState.RESPONDING
        self.layout = layout
        self.refusal: Refusal | None = None
        self.is_aborted_by_partner = False
        self.delta: Delta | None = None
        self.sent_bytes = 0
        self.received_bytes = 0
        self.acked_bytes = 0
        self.download = (0, 0.0)
        self.own_work = self.partner_work = WorkCounter()
        self.parse_work: Callable[[Any], WorkCounter] = WorkCounter.from_wire
        self._own_legs = (2,) if self.is_encoder else (1, 3)
        self._seed = seed
        self._check_delta = check_delta
        # The legs that have been computed or fully received. A codec without a sketch starts with leg 2.
        self._legs: list[bytes | bytearray] = [] if layout.leg_bytes[0] else [b""]
        self._incoming = bytearray()
        self._outgoing = memoryview(b"")
        self._control: list[Message] = []  # Ack or Done messages that are due
        self._timer = ArrivalTimer(0.0)  # of the incoming leg
        self._acked_s = 0.0

    @property
    def ended(self) -> bool:
        """Whether the exchange has reached a final state."""
        return self.state in FINAL

    @property
    def legs(self) -> int:
        """Number of legs that have been computed or fully received."""
        return len(self._legs)

    @property
    def _is_delta_shared(self) -> bool:
        """Whether this peer has the delta, and has sent everything that its partner needs to have it too."""
        own_bytes = sum(self.layout.leg_bytes[leg - 1] for leg in self._own_legs)
        return self.delta is not None and self.sent_bytes == own_bytes

    # ------------------------------------------------------------------ computation (worker thread)

    @property
    def has_work(self) -> bool:
        """Whether it is this peer's turn to compute a leg."""
        return not self.ended and self.legs + 1 in self._own_legs and not self._outgoing

    def compute(self, read: Read) -> None:
        """Compute this peer's next leg. If another thread ends the exchange, the remaining batches are skipped.

        Raises:
            ProtocolError: If the partner sent invalid data, if the weights are not finite, or if the delta is refused.
        """
        leg = self.legs + 1
        parts = []
        for batch, previous in self.layout.split(max(1, leg - 1), self._legs[-1] if self._legs else b""):
            if self.ended:
                return
            parts.append(batch.compute_leg(leg, read, previous, self._seed))
        payload = b"".join(parts)
        self._add_leg(payload)
        self._outgoing = memoryview(payload)

    def _add_leg(self, payload: bytes | bytearray) -> None:
        if self.legs == 2:
            delta = Delta(self.layout, payload, self._seed, None if self.is_encoder else self._legs[1])
            if (refusal := self._check_delta(delta)) is not None:
                raise ProtocolError(refusal.reason, refusal.detail)
            self.delta = delta
        self._legs.append(payload)

    # ------------------------------------------------------------------ sending

    def next_message(self, max_bytes: int = MAX_FRAME_BYTES) -> Message | None:
        """Return the next message, or None if no message is due. Frame payloads are limited to `max_bytes`."""
        if self._control:
            return self._control.pop(0)
        if self.ended:
            return None
        if self._outgoing:
            payload = bytes(self._outgoing[:max_bytes])
            self._outgoing = self._outgoing[max_bytes:]
            self.sent_bytes += len(payload)
            return Message(frame=Frame(payload=payload))
        if self.state is ExchangeState.INITIATING and self._is_delta_shared:
            self._advance(ExchangeEvent.COMMIT_SENT)
            return Message(commit=Commit(counter=self.own_work.to_wire()))
        return None

    # ------------------------------------------------------------------ receiving

    def receive(self, message: Message, now_s: float = 0.0) -> None:
        """Process a message from the partner that arrived at the monotonic time `now_s`.

        Raises:
            ProtocolError: If the message is invalid. The caller must then call `abort`.
        """
        body = message.WhichOneof("body") or ""
        event = MESSAGE_EVENTS.get(body)
        if event is None:
            raise ProtocolError("malformed", f"unexpected message '{body}' in an exchange")
        self._check(event)
        if event is ExchangeEvent.FRAME:
            self._receive_frame(message.frame.payload, now_s)
        elif event is ExchangeEvent.ACK:
            self._receive_ack(message.ack)
        elif event is ExchangeEvent.COMMIT:
            if not self._is_delta_shared:
                raise ProtocolError("truncated", "the initiator committed before the last leg")
            self.partner_work = self.parse_work(message.commit.counter)
            self._control.append(Message(done=Done()))
        elif event is ExchangeEvent.ABORT:
            self.refusal = refusal_from_peer(message.abort.reason, message.abort.detail)
            self.is_aborted_by_partner = True
            self._control.clear()
        self._advance(event)

    def _receive_frame(self, payload: bytes, now_s: float) -> None:
        leg = self.legs + 1
        if leg > 3 or leg in self._own_legs or self._outgoing:
            raise ProtocolError("malformed", "received a frame while it was not the partner's turn")
        missing_bytes = self.layout.leg_bytes[leg - 1] - len(self._incoming)
        if not 0 < len(payload) <= min(MAX_FRAME_BYTES, missing_bytes):
            raise ProtocolError("oversized", f"invalid frame size {len(payload)} ({missing_bytes} bytes left)")
        if self._incoming:
            self._timer.add(len(payload), now_s)
        else:
            self._timer = ArrivalTimer(now_s)
            self._acked_s = now_s
        self._incoming += payload
        self.received_bytes += len(payload)
        is_complete = len(payload) == missing_bytes
        if self._timer.size_bytes and (is_complete or now_s >= self._acked_s + ACK_S):
            self._acked_s = now_s
            self._control = [Message(ack=Ack(received_bytes=self.received_bytes))]
        if is_complete:
            self.download = max(self.download, (self._timer.size_bytes, self._timer.seconds))
            self._add_leg(self._incoming)
            self._incoming = bytearray()

    def _receive_ack(self, ack: Ack) -> None:
        if not self.acked_bytes <= ack.received_bytes <= self.sent_bytes:
            detail = f"received an invalid ack for {ack.received_bytes} of {self.sent_bytes} bytes"
            raise ProtocolError("malformed", detail)
        self.acked_bytes = ack.received_bytes

    # ------------------------------------------------------------------ endings

    def connection_lost(self, refusal: Refusal) -> None:
        """End the exchange because its stream has closed or timed out, unless the exchange has already ended."""
        if not self.ended:
            self._advance(ExchangeEvent.LOST)
            self.refusal = refusal
            self._control.clear()

    def abort(self, refusal: Refusal) -> None:
        """End the exchange and queue an Abort message for the partner, unless the exchange has already ended."""
        if not self.ended:
            # After Commit, the responder may have applied the delta even if its messages are invalid.
            self._advance(ExchangeEvent.LOST if self.state is ExchangeState.COMMITTING else ExchangeEvent.ABORT)
            self.refusal = refusal
            self._control = [Message(abort=Abort(reason=refusal.reason, detail=refusal.detail))]

    def resolve(self, applied: bool) -> None:
        """Resolve the `IN_DOUBT` state according to whether the responder has applied the delta."""
        self._advance(ExchangeEvent.DONE if applied else ExchangeEvent.ABORT)

    def _advance(self, event: ExchangeEvent) -> None:
        self._check(event)
        self.state = TABLE[self.state, event]

    def _check(self, event: ExchangeEvent) -> None:
        if (self.state, event) not in TABLE:
            raise ProtocolError("late" if self.ended else "malformed", f"{event.value} in state {self.state.value}")
