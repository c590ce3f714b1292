"""Fuzz target: an exchange with one corrupted message."""

from itertools import count

import pytest
import torch

from peer.averaging.negotiation import check_norm
from peer.averaging.protocol import ExchangeState
from peer.errors import ProtocolError
from peer.net.wire.peer_pb2 import Frame, Message
from peer.replica.state import Tensors
from tests.fuzz.input import damage
from tests.support.tensors import Pair, dense, normal

SHAPES: dict[str, tuple[int, ...]] = {"w": (24, 16), "bias": (10,), "gain": (1,), "running_var": (4,)}
MODEL_NORM = 20.0
FRAME_BYTES = 100


def model(seed: int) -> Tensors:
    """Return a small model; any two differ by 10 %."""
    return {name: normal(*shape) + 0.1 * normal(*shape, seed=seed) for name, shape in SHAPES.items()}


def corrupt_exchange(codec: str, number: int, seed: int) -> None:
    """Run an exchange with the n-th message corrupted. An applied delta must have the norm that was checked."""
    numbers = count()

    def tamper(message: Message) -> list[Message]:
        if next(numbers) != number:
            return [message]
        if not message.HasField("frame"):
            return [Message.FromString(damage(message.SerializeToString(), seed))]
        payload = message.frame.payload  # keep the length, or it would be refused immediately
        return [Message(frame=Frame(payload=damage(payload, seed)[: len(payload)].ljust(len(payload), b"\x7f")))]

    pair = Pair(model(1), model(2), codec, check_delta=lambda delta: check_norm(delta.norm, MODEL_NORM))
    pair.run(tamper, FRAME_BYTES)
    deltas = [
        side.delta for side in (pair.initiator, pair.responder) if side.state is ExchangeState.APPLIED and side.delta
    ]
    if not deltas:
        raise ProtocolError("truncated", "no side has a delta")
    for delta in deltas:
        tensors = dense(delta, pair.a)
        assert tensors.pop("running_var").isfinite().all()  # Statistics have any scale, and are not part of the norm.
        norm = float(torch.cat([each.flatten() for each in tensors.values()]).norm())
        assert norm == pytest.approx(delta.norm, rel=1e-3)
        assert delta.norm <= 2 * MODEL_NORM
