"""The exchange protocol without I/O: state table, broken streams, protocol violations, and delta equality."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from itertools import count

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.protocol import (
    BACKLOG_BYTES,
    BATCH,
    FINAL,
    TABLE,
    CheckNorm,
    Event,
    ExchangeProtocol,
    Initiator,
    Phase,
    Responder,
)
from peer.core.compression import ModelDelta, parse_codec, tensor_slices
from peer.core.divergence import Floats, WeightSample
from peer.core.framing import FRAME_BYTES
from peer.core.negotiation import check_norm
from peer.core.quantization import Format, encode, encoded_bytes
from peer.core.state import Tensors
from peer.core.warm_start import Allocation, initial_bases, initial_warm_starts
from peer.errors import ProtocolError, Refusal
from peer.wire.peer_pb2 import Abort, Ack, Commit, Done, Frame, Layout, Message, Offer

Shapes = dict[str, tuple[int, ...]]
Tamper = Callable[[Message], list[Message]]
"""Maps a sent message to the message that is delivered."""

SHAPES: Shapes = {"w": (96, 64), "bias": (40,), "v": (32, 96), "gain": (1,)}
SAMPLE = WeightSample(SHAPES, b"exchange id")
SPECS = ["none", "int4", "rank4", "rank4-int8", "rank4-int4"]


def accept(norm: float) -> None:
    """Accept deltas of any norm."""


def model(seed: int, shapes: Shapes = SHAPES) -> Tensors:
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}


def sampled(x: Tensors) -> Floats:
    return SAMPLE.read(lambda name, function: function(x[name]))


class Pair:
    """Both sides of an exchange, and the weights of their models."""

    def __init__(self, spec: str = "rank4-int8", shapes: Shapes = SHAPES, check_norm: CheckNorm = accept) -> None:
        codec, sample = parse_codec(spec), WeightSample(shapes, b"exchange id")
        parts = tensor_slices(shapes, codec)
        bases = initial_bases(parts, initial_warm_starts(shapes), 0)
        self.x_a, self.x_b = model(1, shapes), model(2, shapes)
        self.initiator = Initiator(codec, [1] * len(shapes), parts, bases, check_norm, sample)
        self.responder = Responder(codec, lambda ranks: parts, check_norm, sample)

    @property
    def phases(self) -> tuple[Phase, Phase]:
        return self.initiator.phase, self.responder.phase

    def compute(self, side: ExchangeProtocol) -> None:
        x = self.x_a if side is self.initiator else self.x_b
        side.compute(lambda name, product: product(x[name]))

    def run(self, tamper: Tamper = lambda message: [message], max_bytes: int = 3000) -> None:
        """Pass messages until there are none left."""
        moved = True
        while moved:
            moved = False
            for side, other in ((self.initiator, self.responder), (self.responder, self.initiator)):
                if side.has_work:
                    moved = True
                    self.compute(side)
                for message in (side.next_ack(), side.next_message(max_bytes)):
                    if message is not None:
                        moved = True
                        for arriving in tamper(message):
                            other.receive(arriving)

    def lose_connection(self) -> None:
        self.initiator.connection_lost("lost")
        self.responder.connection_lost("lost")

    def apply(self) -> None:
        self.initiator.delta.add_(-0.5, self.x_a)
        self.responder.delta.add_(+0.5, self.x_b)

    def squared_distance(self) -> float:
        return sum(float((self.x_a[name] - self.x_b[name]).square().sum()) for name in self.x_a)


def dense(delta: ModelDelta) -> Tensors:
    x = {name: torch.zeros(shape) for name, shape in SHAPES.items()}
    delta.add_(1.0, x)
    return x


def assert_equal_deltas(pair: Pair) -> None:
    ours, theirs = dense(pair.initiator.delta), dense(pair.responder.delta)
    for name in SHAPES:
        assert torch.equal(ours[name], theirs[name])


def replace_first_frame(leg: int, replacement: Callable[[Frame], list[Message]]) -> Tamper:
    replaced: list[Frame] = []

    def tamper(message: Message) -> list[Message]:
        if message.frame.leg != leg or replaced:
            return [message]
        replaced.append(message.frame)
        return replacement(message.frame)

    return tamper


# ---------------------------------------------------------------- an exchange without faults


@pytest.mark.parametrize("spec", ["none", "rank1-int4"])
def test_empty_tensor_is_skipped(spec: str) -> None:
    allocation = Allocation({"empty": (0, 4), "w": (8, 4)}, parse_codec(spec))
    ranks = allocation.ranks(initial_warm_starts(["empty", "w"]), {})
    assert [part.name for part in allocation.parts(ranks)] == ["w"]


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("max_bytes", [100, 3000, FRAME_BYTES])
@pytest.mark.parametrize("batch", [1, 5000, 2**21])
def test_both_sides_apply_the_same_delta_and_the_mean_does_not_change(
    spec: str, max_bytes: int, batch: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.averaging.protocol.BATCH", batch)
    monkeypatch.setattr("peer.core.compression.SLICE", batch)
    pair = Pair(spec)
    before = {name: (pair.x_a[name] + pair.x_b[name]).double() for name in SHAPES}
    distance = pair.squared_distance()
    pair.run(max_bytes=max_bytes)
    assert pair.phases == (Phase.APPLIED, Phase.APPLIED)
    assert_equal_deltas(pair)
    pair.apply()
    for name in SHAPES:
        assert torch.allclose((pair.x_a[name] + pair.x_b[name]).double(), before[name], atol=1e-6)
    assert pair.squared_distance() < distance


def test_both_sides_hold_the_same_delta_when_weights_change_during_the_exchange() -> None:
    pair = Pair()

    def train(message: Message) -> list[Message]:
        for x in (pair.x_a, pair.x_b):
            for tensor in x.values():
                tensor.mul_(0.97)
        return [message]

    pair.run(train)
    assert_equal_deltas(pair)


@pytest.mark.parametrize("spec", SPECS)
def test_the_legs_have_the_sizes_that_both_sides_expect(spec: str) -> None:
    pair, leg_bytes = Pair(spec), {1: 0, 2: 0, 3: 0}

    def add_up(message: Message) -> list[Message]:
        if message.HasField("frame"):
            leg_bytes[message.frame.leg] += len(message.frame.payload)
        return [message]

    pair.run(add_up)
    parts = tensor_slices(SHAPES, parse_codec(spec))
    assert leg_bytes == {leg: sum(part.leg_bytes[leg - 1] for part in parts) for leg in (1, 2, 3)}
    for side, other in ((pair.initiator, pair.responder), (pair.responder, pair.initiator)):
        assert side.acked_bytes == side.sent_bytes == other.received_bytes > 0


def test_both_sides_measure_the_same_divergence_of_the_models_before_the_exchange() -> None:
    pair = Pair()
    expected = SAMPLE.divergence(sampled(pair.x_a), sampled(pair.x_b))
    assert pair.initiator.divergence is None
    pair.run()
    pair.apply()
    assert pair.initiator.divergence == pair.responder.divergence == pytest.approx(expected)


def test_commit_is_not_sent_before_the_last_frame() -> None:
    """Another thread may ask for messages while `compute` stores its results."""
    pair = Pair(shapes={"w": SHAPES["w"]})
    put = pair.initiator._leg3.put

    def send_and_put(part: bytes) -> None:
        while (message := pair.initiator.next_message(3000)) is not None:
            pair.responder.receive(message)
        put(part)

    pair.initiator._leg3.put = send_and_put  # type: ignore[method-assign, assignment]
    pair.run()
    assert pair.phases == (Phase.APPLIED, Phase.APPLIED)


def test_backpressure_limits_computation_and_acknowledgements() -> None:
    pair = Pair("none", {f"w{number}": (512, 512) for number in range(32)})  # 32 MB
    initiator, responder = pair.initiator, pair.responder
    while initiator.has_work:
        pair.compute(initiator)
    assert BACKLOG_BYTES <= initiator._leg1.waiting_bytes < BACKLOG_BYTES + 4 * BATCH
    while (message := initiator.next_message(FRAME_BYTES)) is not None:
        responder.receive(message)
        responder.receive(Message(ack=Ack(received_bytes=0)))
        while initiator.has_work:
            pair.compute(initiator)
    ack = responder.next_ack()
    assert ack is not None
    assert ack.ack.received_bytes <= BACKLOG_BYTES + FRAME_BYTES < responder.received_bytes / 4
    while responder.has_work or responder.next_message(FRAME_BYTES):
        pair.compute(responder)
    ack = responder.next_ack()
    assert ack is not None
    assert ack.ack.received_bytes == responder.received_bytes


# ---------------------------------------------------------------- state table

MESSAGES: dict[Event, Message] = {
    Event.LAYOUT: Message(layout=Layout(ranks=[1])),
    Event.ACK: Message(ack=Ack(received_bytes=0)),
    Event.COMMIT: Message(commit=Commit()),
    Event.DONE: Message(done=Done(sample=sampled(model(1)))),
    Event.ABORT: Message(abort=Abort(reason="stopping")),
    Event.FRAME: Message(frame=Frame(leg=1, payload=b"x")),
}


def exchange_in(phase: Phase) -> ExchangeProtocol:
    pair = Pair("none")
    side = pair.responder if phase in (Phase.ACCEPTED, Phase.RESPONDING) else pair.initiator
    side.phase = phase
    return side


@pytest.mark.parametrize("event", list(MESSAGES))
@pytest.mark.parametrize("phase", list(Phase))
def test_a_message_that_the_table_does_not_allow_is_an_error_and_aborts_the_exchange(
    phase: Phase, event: Event
) -> None:
    exchange = exchange_in(phase)
    allowed = (phase, event) in TABLE
    if allowed and event in (Event.FRAME, Event.COMMIT):
        return  # their other conditions are tested below
    if allowed:
        exchange.receive(MESSAGES[event])
        assert exchange.phase is TABLE[phase, event]
        return
    with pytest.raises(ProtocolError, match="late" if phase in FINAL else "malformed"):
        exchange.receive(MESSAGES[event])
    if phase in FINAL:
        assert exchange.phase is phase
    else:
        assert exchange.phase is (Phase.IN_DOUBT if phase is Phase.COMMITTING else Phase.ABORTED)


@pytest.mark.parametrize("message", [Message(), Message(offer=Offer())], ids=["empty", "offer"])
def test_unrelated_message_type_is_refused(message: Message) -> None:
    with pytest.raises(ProtocolError, match="malformed"):
        exchange_in(Phase.RESPONDING).receive(message)


def test_delta_is_unavailable_before_completion() -> None:
    for phase in Phase:
        if phase is not Phase.APPLIED:
            with pytest.raises(RuntimeError, match="no delta"):
                _ = exchange_in(phase).delta


def test_abort_is_in_doubt_only_after_commit() -> None:
    exchange = exchange_in(Phase.INITIATING)
    assert exchange.abort("stopping").abort.reason == "stopping"
    assert exchange.phase is Phase.ABORTED
    exchange = exchange_in(Phase.COMMITTING)
    exchange.abort("stopping")
    assert exchange.phase is Phase.IN_DOUBT


# ---------------------------------------------------------------- protocol violations


@pytest.mark.parametrize("sample", [[], [math.nan] * len(sampled(model(1)))], ids=["empty", "nan"])
@pytest.mark.parametrize(
    ("body", "phases"), [("commit", (Phase.COMMITTING, Phase.ABORTED)), ("done", (Phase.IN_DOUBT, Phase.APPLIED))]
)
def test_an_invalid_sample_aborts_the_exchange(sample: list[float], body: str, phases: tuple[Phase, Phase]) -> None:
    pair = Pair()
    invalid = {"commit": Message(commit=Commit(sample=sample)), "done": Message(done=Done(sample=sample))}
    with pytest.raises(ProtocolError, match="sample"):
        pair.run(lambda message: [invalid[body] if message.WhichOneof("body") == body else message])
    assert pair.phases == phases


@pytest.mark.parametrize("leg", [1, 2, 3])
@pytest.mark.parametrize(
    ("wrong_leg", "payload", "reason"),
    [(None, bytes(10**6), "oversized"), (None, b"", "oversized"), (7, b"x", "malformed")],
)
def test_an_invalid_frame_aborts_the_exchange_with_the_reason(
    leg: int, wrong_leg: int | None, payload: bytes, reason: str
) -> None:
    pair, invalid = Pair(), Message(frame=Frame(leg=wrong_leg or leg, payload=payload))
    with pytest.raises(ProtocolError) as raised:
        pair.run(replace_first_frame(leg, lambda frame: [invalid]))
    assert raised.value.reason == reason
    assert Phase.APPLIED not in pair.phases


@pytest.mark.parametrize("leg", [1, 2, 3])
def test_leg_with_a_missing_frame_is_incomplete(leg: int) -> None:
    pair = Pair()
    with contextlib.suppress(ProtocolError):  # both sides may also wait for more
        pair.run(replace_first_frame(leg, lambda frame: []), max_bytes=100)
    assert Phase.APPLIED not in pair.phases


def test_a_commit_before_all_frames_is_refused() -> None:
    responder = Pair().responder
    responder.receive(MESSAGES[Event.LAYOUT])
    with pytest.raises(ProtocolError, match="truncated"):
        responder.receive(Message(commit=Commit()))
    assert responder.phase is Phase.ABORTED


def test_a_frame_after_the_end_is_refused_and_changes_nothing() -> None:
    pair = Pair()
    frames: list[Message] = []

    def keep(message: Message) -> list[Message]:
        if message.HasField("frame"):
            frames.append(message)
        return [message]

    pair.run(keep)
    before = dense(pair.responder.delta)
    assert {message.frame.leg for message in frames} == {1, 2, 3}
    for message in frames:
        with pytest.raises(ProtocolError, match="late"):
            (pair.initiator if message.frame.leg == 2 else pair.responder).receive(message)
    after = dense(pair.responder.delta)
    assert all(torch.equal(before[name], after[name]) for name in SHAPES)


@pytest.mark.parametrize("received_bytes", [99, 101])
def test_out_of_range_acknowledgement_is_refused(received_bytes: int) -> None:
    exchange = exchange_in(Phase.RESPONDING)
    exchange.sent_bytes = exchange.acked_bytes = 100
    exchange.receive(Message(ack=Ack(received_bytes=100)))
    with pytest.raises(ProtocolError, match="invalid ack"):
        exchange.receive(Message(ack=Ack(received_bytes=received_bytes)))


@pytest.mark.parametrize("role", ["initiator", "responder"])
def test_a_delta_that_one_side_refuses_is_applied_by_neither(role: str) -> None:
    pair = Pair()
    getattr(pair, role)._check_norm = lambda norm: Refusal("disproportionate", f"{norm:.0f}")
    with pytest.raises(ProtocolError, match="disproportionate"):
        pair.run()
    assert Phase.APPLIED not in pair.phases


def test_a_peer_whose_own_weights_are_not_finite_aborts_with_that_reason() -> None:
    pair = Pair()
    pair.x_a["w"][0, 0] = float("nan")
    with pytest.raises(ProtocolError, match="computed by this peer"):
        pair.run()


@pytest.mark.parametrize("spec", ["rank2", "rank2-int8", "rank2-int4"])
@pytest.mark.parametrize("std", [1e4, 3e38])
def test_impossibly_large_reported_difference_is_refused(spec: str, std: float) -> None:
    """Otherwise the initiator would expect a difference of that scale in later exchanges, and detect none."""
    pair, codec = Pair(spec, check_norm=lambda norm: check_norm(norm, model_norm=100.0)), parse_codec(spec)
    part = tensor_slices(SHAPES, codec)[0]
    first = encoded_bytes(codec.format, part.rows * part.rank)

    def overstate(frame: Frame) -> list[Message]:
        payload = bytearray(frame.payload)
        payload[first : first + 2 * part.rank] = encode(torch.full((part.rank,), std), Format.BF16)
        return [Message(frame=Frame(leg=2, payload=bytes(payload)))]

    with pytest.raises(ProtocolError, match="proportion: the partner reported"):
        pair.run(replace_first_frame(2, overstate), FRAME_BYTES)


# ---------------------------------------------------------------- a broken stream


@given(spec=st.sampled_from(SPECS), max_bytes=st.sampled_from([100, 2000, FRAME_BYTES]), last=st.integers(0, 40))
def test_exchange_is_atomic_whenever_the_stream_breaks(spec: str, max_bytes: int, last: int) -> None:
    """The one exception is a lost Done, after which the initiator is in doubt."""
    pair, numbers = Pair(spec), count()
    pair.run(lambda message: [message] if next(numbers) < last else [], max_bytes)
    pair.lose_connection()
    if pair.initiator.phase is Phase.APPLIED:
        assert_equal_deltas(pair)
    else:
        assert pair.responder.phase is not Phase.APPLIED or pair.initiator.phase is Phase.IN_DOUBT


@pytest.mark.parametrize(("lost", "end"), [("commit", Phase.ABORTED), ("done", Phase.APPLIED)])
def test_responder_resolves_the_doubt_after_a_lost_final_message(lost: str, end: Phase) -> None:
    pair = Pair()
    pair.run(lambda message: [] if message.HasField(lost) else [message])
    pair.lose_connection()
    assert pair.phases == (Phase.IN_DOUBT, end)
    pair.initiator.resolve(applied=end is Phase.APPLIED)
    assert pair.initiator.phase is end
    if end is Phase.APPLIED:
        assert_equal_deltas(pair)
