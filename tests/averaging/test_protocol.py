"""The exchange protocol without I/O: state table, broken streams, protocol violations, and delta equality."""

import contextlib
import math
from collections.abc import Callable
from itertools import count

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from peer.averaging.codec import CODECS
from peer.averaging.delta import Batch
from peer.averaging.protocol import FINAL, TABLE, ExchangeEvent, ExchangeProtocol, ExchangeState
from peer.errors import ProtocolError, Refusal
from peer.net.ledbat import MAX_FRAME_BYTES
from peer.net.wire.peer_pb2 import Abort, Ack, Commit, Done, Frame, Message, Offer
from peer.replica.state import Tensors
from tests.support.tensors import Pair, Tamper, dense, normal, squared_distance

SHAPES: dict[str, tuple[int, ...]] = {"w": (96, 64), "bias": (40,), "v": (32, 96), "gain": (1,), "empty": (0, 4)}
LOST = Refusal("lost", "the stream broke")


def model(seed: int) -> Tensors:
    return {name: normal(*shape, seed=seed) for name, shape in SHAPES.items()}


def make_pair(codec: str = "modulo") -> Pair:
    return Pair(model(1), model(2), codec)


def assert_equal_deltas(pair: Pair) -> None:
    ours, theirs = (dense(delta, pair.a) for delta in pair.deltas)
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


def replace_first_frame(pair: Pair, leg: int, replacement: Callable[[Message], list[Message]]) -> Tamper:
    receiver = pair.responder if leg == 2 else pair.initiator
    replaced: list[Message] = []

    def tamper(message: Message) -> list[Message]:
        if not message.HasField("frame") or receiver.legs + 1 != leg or replaced:
            return [message]
        replaced.append(message)
        return replacement(message)

    return tamper


# ---------------------------------------------------------------- an exchange without faults


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("max_bytes", [100, MAX_FRAME_BYTES])
@pytest.mark.parametrize("batch", [3072, 2**21])
def test_both_sides_apply_the_same_delta(
    codec: str, max_bytes: int, batch: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.averaging.delta.MAX_BATCH", batch)
    pair = make_pair(codec)
    before = squared_distance(pair.a, pair.b)
    pair.run(max_bytes=max_bytes).apply()
    assert_equal_deltas(pair)
    assert squared_distance(pair.a, pair.b) < 0.5 * before
    legs = pair.layout.leg_bytes
    assert pair.initiator.sent_bytes == pair.responder.received_bytes == legs[1]
    assert pair.responder.sent_bytes == pair.initiator.received_bytes == legs[0] + legs[2]


@pytest.mark.parametrize("codec", CODECS)
def test_swapped_legs_give_the_exchange_that_the_responder_would_have_initiated(codec: str) -> None:
    swapped = Pair(model(1), model(2), codec, is_swapped=True).run(max_bytes=100)
    mirrored = Pair(model(2), model(1), codec).run(max_bytes=100)
    swapped.apply()
    mirrored.apply()
    assert squared_distance(swapped.a, mirrored.b) == squared_distance(swapped.b, mirrored.a) == 0
    assert swapped.initiator.sent_bytes == mirrored.responder.sent_bytes


def test_both_sides_hold_the_same_delta_when_weights_change_during_the_exchange() -> None:
    pair = make_pair()
    while pair.take_turns():
        for tensor in (*pair.a.values(), *pair.b.values()):
            tensor.mul_(0.97)
    assert pair.deltas[0].norm > 0
    assert_equal_deltas(pair)


def test_computation_stops_when_the_exchange_is_aborted() -> None:
    pair = make_pair()
    reads: list[Batch] = []

    def read(batch: Batch) -> Tensor:
        reads.append(batch)
        pair.responder.abort(LOST)
        return batch.gather(pair.b)

    pair.responder.compute(read)
    assert len(reads) == 1 < len(pair.layout.batches)
    assert pair.responder.next_message() == Message(abort=Abort(reason=LOST.reason, detail=LOST.detail))
    assert pair.responder.next_message() is None


# ---------------------------------------------------------------- state table

MESSAGES: dict[ExchangeEvent, Message] = {
    ExchangeEvent.ACK: Message(ack=Ack(received_bytes=0)),
    ExchangeEvent.COMMIT: Message(commit=Commit()),
    ExchangeEvent.DONE: Message(done=Done()),
    ExchangeEvent.ABORT: Message(abort=Abort(reason="stopping")),
    ExchangeEvent.FRAME: Message(frame=Frame(payload=b"x")),
}


def exchange_in(phase: ExchangeState) -> ExchangeProtocol:
    pair = make_pair()
    side = pair.responder if phase is ExchangeState.RESPONDING else pair.initiator
    side.state = phase
    return side


@pytest.mark.parametrize("event", list(MESSAGES))
@pytest.mark.parametrize("phase", list(ExchangeState))
def test_a_message_that_the_table_does_not_allow_is_an_error(phase: ExchangeState, event: ExchangeEvent) -> None:
    exchange = exchange_in(phase)
    if (phase, event) not in TABLE:
        with pytest.raises(ProtocolError, match="late" if phase in FINAL else "malformed"):
            exchange.receive(MESSAGES[event])
        assert exchange.state is phase
    elif event not in (ExchangeEvent.FRAME, ExchangeEvent.COMMIT):  # their other conditions are tested below
        exchange.receive(MESSAGES[event])
        assert exchange.state is TABLE[phase, event]


@pytest.mark.parametrize("message", [Message(), Message(offer=Offer())], ids=["empty", "offer"])
def test_unrelated_message_type_is_refused(message: Message) -> None:
    with pytest.raises(ProtocolError, match="malformed"):
        exchange_in(ExchangeState.RESPONDING).receive(message)


@pytest.mark.parametrize(
    ("phase", "end"),
    [
        (ExchangeState.INITIATING, ExchangeState.ABORTED),
        (ExchangeState.COMMITTING, ExchangeState.IN_DOUBT),
        (ExchangeState.APPLIED, ExchangeState.APPLIED),
    ],
)
def test_abort_is_in_doubt_only_after_commit(phase: ExchangeState, end: ExchangeState) -> None:
    exchange = exchange_in(phase)
    exchange.abort(LOST)
    assert exchange.state is end


# ---------------------------------------------------------------- protocol violations


@pytest.mark.parametrize("leg", [1, 2, 3])
@pytest.mark.parametrize("size_bytes", [0, 10_000, 10**6])
def test_a_frame_of_the_wrong_size_is_refused(leg: int, size_bytes: int) -> None:
    pair = make_pair()
    with pytest.raises(ProtocolError, match="oversized"):
        pair.run(replace_first_frame(pair, leg, lambda _: [Message(frame=Frame(payload=bytes(size_bytes)))]))
    assert ExchangeState.APPLIED not in pair.phases


@pytest.mark.parametrize("leg", [1, 2, 3])
def test_a_frame_out_of_turn_is_refused(leg: int) -> None:
    pair = make_pair()
    with pytest.raises(ProtocolError, match="turn"):
        pair.run(replace_first_frame(pair, leg, lambda whole_leg: [whole_leg, whole_leg]))


@pytest.mark.parametrize("leg", [1, 2, 3])
def test_leg_with_a_missing_frame_is_incomplete(leg: int) -> None:
    pair = make_pair()
    with contextlib.suppress(ProtocolError):  # both sides may also wait for more
        pair.run(replace_first_frame(pair, leg, lambda _: []), max_bytes=100)
    assert ExchangeState.APPLIED not in pair.phases


def test_a_commit_before_the_last_leg_is_refused() -> None:
    with pytest.raises(ProtocolError, match="truncated"):
        make_pair().responder.receive(Message(commit=Commit()))


@pytest.mark.parametrize("ack", [Ack(received_bytes=99), Ack(received_bytes=101)])
def test_an_impossible_acknowledgment_is_refused(ack: Ack) -> None:
    exchange = exchange_in(ExchangeState.RESPONDING)
    exchange.sent_bytes = 100
    exchange.receive(Message(ack=Ack(received_bytes=100)))
    with pytest.raises(ProtocolError, match="invalid ack"):
        exchange.receive(Message(ack=ack))


@pytest.mark.parametrize("verdicts", [[Refusal("proportion", "")], [None, Refusal("proportion", "")]])
@pytest.mark.parametrize("is_swapped", [False, True])
def test_a_delta_that_one_side_refuses_is_applied_by_neither(verdicts: list[Refusal | None], is_swapped: bool) -> None:
    remaining = iter(verdicts)
    pair = Pair(model(1), model(2), check_delta=lambda delta: next(remaining), is_swapped=is_swapped)
    with pytest.raises(ProtocolError, match="proportion"):
        pair.run()
    assert ExchangeState.APPLIED not in pair.phases


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("side", ["a", "b"])
@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_weights_that_are_not_finite_abort_the_exchange(codec: str, side: str, value: float) -> None:
    pair = make_pair(codec)
    getattr(pair, side)["w"][0, 0] = value
    with pytest.raises(ProtocolError, match="non-finite"):
        pair.run()


# ---------------------------------------------------------------- a broken stream


@given(st.sampled_from(list(CODECS)), st.sampled_from([2000, MAX_FRAME_BYTES]), st.integers(0, 45), st.booleans())
def test_exchange_is_atomic_whenever_the_stream_breaks(codec: str, max_bytes: int, last: int, is_swapped: bool) -> None:
    """If Commit or Done is lost, the initiator is in doubt until the responder states the outcome."""
    pair = Pair(model(1), model(2), codec, is_swapped=is_swapped)
    numbers = count()
    pair.run(lambda message: [message] if next(numbers) < last else [], max_bytes)
    pair.initiator.connection_lost(LOST)
    pair.responder.connection_lost(LOST)
    if pair.initiator.state is ExchangeState.IN_DOUBT:
        pair.initiator.resolve(pair.responder.state is ExchangeState.APPLIED)
    assert pair.initiator.state is pair.responder.state
    if ExchangeState.APPLIED in pair.phases:
        assert_equal_deltas(pair)


@pytest.mark.parametrize(("lost", "end"), [("commit", ExchangeState.ABORTED), ("done", ExchangeState.APPLIED)])
def test_a_lost_final_message_leaves_the_initiator_in_doubt(lost: str, end: ExchangeState) -> None:
    pair = make_pair().run(lambda message: [] if message.WhichOneof("body") == lost else [message])
    pair.initiator.connection_lost(LOST)
    pair.responder.connection_lost(LOST)
    assert pair.phases == (ExchangeState.IN_DOUBT, end)
