"""Quantize a flat float32 tensor to a few bits per element, with one scale for each small group of elements.

    scale = max |x| / (2^(bits − 1) − 1)        code = round(x / scale)

The error of an element is at most half of its group's scale, and zero stays zero. The encoding consists of the float32
scales, followed by one bit plane per bit of the codes, starting with the least significant bit.
"""

import numpy as np
import torch
from torch import Tensor

GROUP_ELEMENTS = 128


def quantized_bytes(count: int, bits: int) -> int:
    """Return the size of the encoding of `count` elements."""
    return 4 * _groups(count) + bits * -(-count // 8)


def quantize(values: Tensor, bits: int) -> bytes:
    """Encode a flat CPU tensor with 2 to 15 bits per element. A non-finite element makes its group non-finite."""
    limit = 2 ** (bits - 1) - 1
    groups = torch.nn.functional.pad(values, (0, -len(values) % GROUP_ELEMENTS)).view(-1, GROUP_ELEMENTS)
    scales = groups.abs().amax(dim=1, keepdim=True) / limit
    levels = (groups / scales.clamp(min=torch.finfo(torch.float32).tiny)).round_().add_(limit)
    codes = levels.to(torch.int16).view(-1)[: len(values)].numpy()
    planes = [np.packbits((codes & (1 << bit)) != 0) for bit in range(bits)]
    return b"".join(part.tobytes() for part in (scales.numpy(), *planes))


def dequantize(data: bytes, count: int, bits: int) -> Tensor:
    """Decode the result of `quantize`. Any `quantized_bytes(count, bits)` bytes are a valid encoding."""
    groups = _groups(count)
    scales = torch.from_numpy(np.frombuffer(data, np.float32, groups).copy())
    planes = np.frombuffer(data, np.uint8, offset=4 * groups).reshape(bits, -1)
    codes = np.zeros(groups * GROUP_ELEMENTS, np.int16)
    for plane in planes[::-1]:
        codes += codes
        codes += np.unpackbits(plane, count=len(codes))
    levels = torch.from_numpy(codes).float().sub_(2 ** (bits - 1) - 1)
    return levels.view(groups, GROUP_ELEMENTS).mul_(scales[:, None]).view(-1)[:count]


def _groups(count: int) -> int:
    return -(-count // GROUP_ELEMENTS)
