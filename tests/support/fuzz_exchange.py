"""Fuzz target: an exchange with one corrupted message, followed by an exchange that starts from its result."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count

import torch

from peer.averaging.protocol import Initiator, Phase, Responder
from peer.core.compression import parse_codec, tensor_slices
from peer.core.divergence import WeightSample
from peer.core.framing import FRAME_BYTES
from peer.core.negotiation import check_norm
from peer.core.state import Tensors
from peer.core.warm_start import WarmStarts, initial_bases, initial_warm_starts, updated_warm_starts
from peer.errors import ProtocolError, Refusal
from peer.wire.peer_pb2 import Frame, Message
from tests.support.fuzz_input import damage

SHAPES: dict[str, tuple[int, ...]] = {"w": (24, 16), "bias": (10,), "gain": (1,)}
SPECS = ("none", "int8", "int4", "rank2", "rank2-int8", "rank2-int4")


def model(seed: int) -> Tensors:
    """Return a small model; any two differ by 10 %."""
    common, own = (torch.Generator().manual_seed(each) for each in (0, seed))
    return {n: torch.randn(s, generator=common) + 0.1 * torch.randn(s, generator=own) for n, s in SHAPES.items()}


def hold(
    spec: str, warm_starts: WarmStarts, tamper: Callable[[Message], Message] = lambda message: message
) -> tuple[Initiator, Responder]:
    """Run an exchange to completion and raise either side's errors. `tamper` replaces each message in transit."""
    models, codec, sample = (model(1), model(2)), parse_codec(spec), WeightSample(SHAPES, b"")
    slices = tensor_slices(SHAPES, codec)

    def check(norm: float) -> Refusal | None:
        return check_norm(norm, sum(float(x.square().sum()) for x in models[0].values()) ** 0.5)

    ranks = [1] * len(SHAPES) if codec.low_rank else []
    initiator = Initiator(codec, ranks, slices, initial_bases(slices, warm_starts, 0), check, sample)
    responder = Responder(codec, lambda ranks: slices, check, sample)
    moved = True
    while moved:
        moved = False
        for side, partner, x in ((initiator, responder, models[0]), (responder, initiator, models[1])):
            if side.has_work:
                moved = True
                side.compute(lambda name, product, x=x: product(x[name]))  # type: ignore[misc]
            for message in (side.next_ack(), side.next_message(FRAME_BYTES)):
                if message is not None:
                    moved = True
                    partner.receive(tamper(message))
    return initiator, responder


def exchange_twice(spec: str, number: int, seed: int) -> None:
    """Run an exchange with the n-th message corrupted; a side that applied the delta must still be able to exchange."""
    numbers = count()

    def tamper(message: Message) -> Message:
        if next(numbers) != number:
            return message
        if not message.HasField("frame"):
            return Message.FromString(damage(message.SerializeToString(), seed))
        payload = message.frame.payload  # keep the length, or it would be refused immediately
        damaged = damage(payload, seed)[: len(payload)].ljust(len(payload), b"\x7f")
        return Message(frame=Frame(leg=message.frame.leg, payload=damaged))

    applied = [side for side in hold(spec, initial_warm_starts(SHAPES), tamper) if side.phase is Phase.APPLIED]
    if not applied:
        raise ProtocolError("truncated", "no side has a delta")
    for side in applied:
        warm_starts = updated_warm_starts(side.delta, initial_warm_starts(SHAPES))
        try:
            sides = hold(spec, warm_starts)
        except ProtocolError as error:
            raise AssertionError(f"the next exchange fails: {error}") from error
        assert {each.phase for each in sides} == {Phase.APPLIED}
        assert all(each.energy is None or bool(torch.isfinite(each.energy).all()) for each in warm_starts.values())
