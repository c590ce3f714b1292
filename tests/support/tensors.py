"""Random tensors, and the three legs of an exchange for a single tensor."""

from __future__ import annotations

import torch
from torch import Tensor

from peer.core.compression import (
    Codec,
    ReadTensor,
    TensorDelta,
    TensorSlice,
    encode_leg1,
    encode_leg2,
    encode_leg3,
    reconstruct_delta,
)
from peer.core.warm_start import WarmStarts, initial_bases

COUNT = 200_000


def normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def reader(x: Tensor) -> ReadTensor:
    return lambda product: product(x)


def exchange(
    part: TensorSlice, codec: Codec, x_a: Tensor, x_b: Tensor, warm_starts: WarmStarts
) -> tuple[TensorDelta, TensorDelta]:
    """Pass a tensor through all three legs, and return the initiator's and the responder's delta."""
    (start,) = initial_bases([part], warm_starts, 0)
    leg1 = encode_leg1(part, codec, reader(x_a), start)
    leg2, partial = encode_leg2(part, codec, reader(x_b), bytearray(leg1))
    leg3, delta = encode_leg3(part, codec, reader(x_a), bytearray(leg2))
    assert (len(leg1), len(leg2), len(leg3)) == part.leg_bytes
    return delta, reconstruct_delta(part, codec, partial, bytearray(leg3))
