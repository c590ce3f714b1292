"""Divide a training state into blocks that are requested, encoded and stored independently.

The blocks depend only on the names and shapes of the tensors, so every donor can serve every block. A trained weight x
is sent together with its local update d = x − anchor, which determines the outer momentum. Both are quantized, and they
take less than two bytes together. All other tensors are sent as float32. The inner optimizer's state is never sent,
because it is rebuilt within a few steps (see also `peer.replica.second_moments`).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from math import prod
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from peer.replica.buffer_roles import is_statistic
from peer.replica.state import State, shapes_of
from peer.statesync.quantization import dequantize, quantize, quantized_bytes

BLOCK_ELEMENTS = 2**18
"""Maximum number of elements in a block. A donor holds the weights lock while it copies this many elements."""

WEIGHT_BITS = 11
UPDATE_BITS = 4

TRANSFER_BYTES = 128 << 20
"""CPU memory for the blocks in transit, including the buffers of all connections."""


class Segment(NamedTuple):
    """A range of the flattened elements of one tensor.

    Attributes:
        key: The tensor's key in `BlockLayout.shapes`.
        offsets: Position of the range in the decoded state. A quantized range has a second position for its anchor.
    """

    key: str
    start: int
    length: int
    offsets: tuple[int, ...]

    @property
    def is_quantized(self) -> bool:
        """Whether the range is sent with its local update and fewer bits, rather than as float32."""
        return len(self.offsets) == 2


Block = list[Segment]

BlockValues = list[list[Tensor]]
"""For each segment of a block, one flat float32 tensor per offset: the values, followed by their anchor."""


@dataclass(frozen=True)
class BlockLayout:
    """The tensors of a download, and their encoding.

    The *decoded state* is a flat float32 tensor. It holds the model's tensors, followed by the anchor.

    Attributes:
        shapes: Shape of each tensor, keyed by "weights/NAME", "fixed/NAME" or "buffers/NAME".
        is_exact: Whether all tensors are sent as float32, without the anchor.
        skips_frozen: Whether the frozen parameters are left out.
        unshared_signs: See `State`.
    """

    shapes: dict[str, tuple[int, ...]]
    is_exact: bool
    skips_frozen: bool
    block_elements: int
    weight_bits: int = WEIGHT_BITS
    update_bits: int = UPDATE_BITS
    unshared_signs: Mapping[str, int] = field(default_factory=dict, compare=False)

    @classmethod
    def of(cls, state: State, is_exact: bool = False, skips_frozen: bool = False) -> BlockLayout:
        """Return the layout of a state. The elements of its tensors are not read."""
        parts = {"weights": state.weights, "fixed": {} if skips_frozen else state.fixed, "buffers": state.buffers}
        shapes = {f"{part}/{name}": shape for part in parts for name, shape in shapes_of(parts[part]).items()}
        return cls(shapes, is_exact, skips_frozen, BLOCK_ELEMENTS, unshared_signs=state.unshared_signs)

    @cached_property
    def blocks(self) -> list[Block]:
        """The blocks, in the order of the tensors. All blocks but the last one are full."""
        blocks: list[Block] = []
        room = 0
        for key, shape in self.shapes.items():
            start = 0
            while start < prod(shape):
                if not room:
                    blocks.append([])
                    room = self.block_elements
                length = min(room, prod(shape) - start)
                blocks[-1].append(Segment(key, start, length, tuple(each + start for each in self._offsets[key])))
                start += length
                room -= length
        return blocks

    @cached_property
    def block_bytes(self) -> list[int]:
        """The size of each encoded block."""
        return [sum(size for segment in block for size in self._sizes(segment)) for block in self.blocks]

    @cached_property
    def size_bytes(self) -> int:
        """The size of all encoded blocks."""
        return sum(self.block_bytes)

    @cached_property
    def decoded_elements(self) -> int:
        """The length of the decoded state."""
        return sum(len(self._offsets[key]) * prod(shape) for key, shape in self.shapes.items())

    def has_buffers(self, index: int) -> bool:
        """Return whether a block contains a part of a buffer, averaged or not."""
        return any(each.key.startswith("buffers/") or is_statistic(each.key) for each in self.blocks[index])

    def read(self, state: State, index: int, non_blocking: bool = False) -> BlockValues:
        """Copy the values of a block to the CPU. Contiguous float32 tensors need no memory on their device.

        If `non_blocking` is True, the caller must synchronize with the current CUDA stream before using the result.
        """
        values = []
        for segment in self.blocks[index]:
            part, _, name = segment.key.partition("/")
            tensors = [getattr(state, part)[name], *([state.anchor[name]] if segment.is_quantized else [])]
            ranges = [each.detach().reshape(-1)[segment.start :][: segment.length] for each in tensors]
            values.append([each.to("cpu", torch.float32, non_blocking, copy=True) for each in ranges])
        return values

    def encode(self, values: BlockValues) -> bytes:
        """Encode the result of `read`."""
        parts = []
        for own, *anchor in values:
            if anchor:
                parts += [quantize(own, self.weight_bits), quantize(own - anchor[0], self.update_bits)]
            else:
                parts.append(own.numpy().tobytes())
        return b"".join(parts)

    def decode(self, index: int, payload: bytes) -> BlockValues:
        """Decode a block from `block_bytes[index]` bytes.

        The anchor is computed from the rounded weights and the local update. The rounding error of a weight thus
        cancels in their difference, and does not enter the outer momentum.
        """
        values = []
        end = 0
        for segment in self.blocks[index]:
            parts = []
            for size in self._sizes(segment):
                parts.append(payload[end : end + size])
                end += size
            if segment.is_quantized:
                weights = dequantize(parts[0], segment.length, self.weight_bits)
                values.append([weights, weights - dequantize(parts[1], segment.length, self.update_bits)])
            else:
                values.append([torch.from_numpy(np.frombuffer(parts[0], np.float32).copy())])
        return values

    def unpack(self, decoded: Tensor) -> State:
        """Return views of the decoded state. A weight that was sent without an anchor is its own anchor."""
        state = State({})
        for key, shape in self.shapes.items():
            part, _, name = key.partition("/")
            views = [decoded[offset : offset + prod(shape)].view(shape) for offset in self._offsets[key]]
            getattr(state, part)[name] = views[0]
            if part == "weights":
                state.anchor[name] = views[-1]
        return state

    @cached_property
    def _offsets(self) -> dict[str, list[int]]:
        quantized = [key for key in self.shapes if key.startswith("weights/") and not is_statistic(key)]
        offsets: dict[str, list[int]] = {key: [] for key in self.shapes}
        end = 0
        for key in (*self.shapes, *([] if self.is_exact else quantized)):
            offsets[key].append(end)
            end += prod(self.shapes[key])
        return offsets

    def _sizes(self, segment: Segment) -> list[int]:
        if segment.is_quantized:
            return [quantized_bytes(segment.length, bits) for bits in (self.weight_bits, self.update_bits)]
        return [4 * segment.length]
