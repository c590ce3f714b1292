"""What the transfers of states and of files have in common: a checked request, and data that is sent in fragments."""

from collections.abc import Callable

from peer.errors import ProtocolError, Refusal, refusal_from_peer
from peer.net.base import Stream
from peer.net.version import check_protocol
from peer.net.wire.peer_pb2 import Message, ReportRequest, RunOffer, RunRequest, StateRequest

IDLE_TIMEOUT_S = 20.0
"""Timeout for sending or receiving a single message, in seconds."""

SLOW_TIMEOUT_S = 120.0
"""Timeout for a message that follows a long operation, such as taking a snapshot or receiving a block, in seconds."""


def check_request(request: StateRequest | RunRequest | RunOffer | ReportRequest, run_id: str) -> Refusal | None:
    """Return a refusal if the request specifies a different protocol version or a different run."""
    other_run = Refusal("run", f"this peer belongs to run {run_id}; try another peer")
    return check_protocol(request.protocol) or (other_run if request.run_id != run_id else None)


async def receive_fragments(
    stream: Stream, write: Callable[[bytes], object], max_bytes: int, min_fragment_bytes: int
) -> None:
    """Call `write` on each incoming fragment until the stream ends or `max_bytes` bytes have been received.

    Raises:
        ProtocolError: If the sender refuses the request, exceeds `max_bytes`, or sends a short fragment before the last
            fragment. Rejecting short fragments prevents a sender from prolonging the transfer indefinitely.
        Unreachable: If the connection is lost.
    """
    done_bytes = 0
    is_last = False
    while done_bytes < max_bytes and (message := await receive_answer(stream, IDLE_TIMEOUT_S)) is not None:
        if not (payload := message.fragment.payload) or is_last:
            raise ProtocolError("malformed", "received an incomplete fragment before the end of the transfer")
        is_last = len(payload) < min_fragment_bytes
        done_bytes += len(payload)
        if done_bytes > max_bytes:
            raise ProtocolError("oversized", f"the peer sent more than {max_bytes} bytes")
        write(payload)


async def receive_answer(stream: Stream, timeout_s: float) -> Message | None:
    """Return the next message, or None at the end of the stream.

    Raises:
        ProtocolError: If the message is a refusal.
        Unreachable: If the connection is lost.
    """
    message = await stream.receive(timeout_s)
    if message is not None and message.HasField("abort"):
        refusal = refusal_from_peer(message.abort.reason, message.abort.detail)
        raise ProtocolError(refusal.reason, refusal.detail)
    return message
