"""Random tensors, and exchanges between two dictionaries of tensors without a network."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from peer.averaging.delta import Delta, SlicedModel
from peer.averaging.protocol import ExchangeProtocol, ExchangeState
from peer.errors import Refusal
from peer.net.ledbat import MAX_FRAME_BYTES
from peer.net.wire.peer_pb2 import Message
from peer.replica.state import Tensors, shapes_of

Tamper = Callable[[Message], list[Message]]
"""Maps a sent message to the messages that are delivered."""


def normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def squared_distance(one: Tensors, other: Tensors) -> float:
    return sum(float((one[name].double() - other[name]).square().sum()) for name in one)


def dense(delta: Delta, like: Tensors) -> Tensors:
    """Return a delta as tensors of the model's shapes."""
    tensors = {name: torch.zeros_like(tensor) for name, tensor in like.items()}
    delta.add_(1.0, tensors)
    return tensors


class Pair:
    """Both sides of an exchange between the initiator's weights `a` and the responder's weights `b`.

    By default, the exchange covers all slices.
    """

    def __init__(
        self,
        a: Tensors,
        b: Tensors,
        codec: str = "modulo",
        slices: Sequence[int] | None = None,
        seed: int = 0,
        check_delta: Callable[[Delta], Refusal | None] = lambda delta: None,
        is_swapped: bool = False,
        one_bit: bool = False,
        encoder_pull: float = 1.0,
    ) -> None:
        self.a = a
        self.b = b
        model = SlicedModel(shapes_of(a), codec)
        self.layout = model.layout(range(model.count) if slices is None else slices, one_bit, encoder_pull)
        self.initiator = ExchangeProtocol(True, self.layout, seed.to_bytes(16), check_delta, is_swapped)
        self.responder = ExchangeProtocol(False, self.layout, seed.to_bytes(16), check_delta, is_swapped)

    @property
    def phases(self) -> tuple[ExchangeState, ExchangeState]:
        return self.initiator.state, self.responder.state

    @property
    def deltas(self) -> tuple[Delta, Delta]:
        """The initiator's and the responder's delta."""
        assert self.initiator.delta is not None and self.responder.delta is not None
        return self.initiator.delta, self.responder.delta

    def take_turns(self, tamper: Tamper = lambda message: [message], max_bytes: int = MAX_FRAME_BYTES) -> bool:
        """Let each side compute and send whatever is due, and return whether any message was sent."""
        has_sent = False
        for side, other in ((self.responder, self.initiator), (self.initiator, self.responder)):
            if side.has_work:
                side.compute(lambda batch, side=side: batch.gather(self.a if side is self.initiator else self.b))  # type: ignore[misc]
            while (message := side.next_message(max_bytes)) is not None:
                has_sent = True
                for arriving in tamper(message):
                    other.receive(arriving)
        return has_sent

    def run(self, tamper: Tamper = lambda message: [message], max_bytes: int = MAX_FRAME_BYTES) -> Pair:
        """Pass messages until there are none left. Errors of either side are raised."""
        while self.take_turns(tamper, max_bytes):
            pass
        return self

    def apply(self) -> None:
        """Move both sides by half of the delta."""
        assert self.phases == (ExchangeState.APPLIED, ExchangeState.APPLIED)
        half = -0.5 if self.initiator.is_encoder else 0.5
        self.deltas[0].add_(half, self.a)
        self.deltas[1].add_(-half, self.b)
