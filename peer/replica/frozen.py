"""Samples of frozen parameters, used to identify a parameter that differs between peers or changes during training.

A sample costs almost nothing, even for a base model of many gigabytes. It recognizes a tensor that was drawn at random
or that is updated as a whole. Smaller differences are found by the fingerprint at the end of the run.
"""

from collections.abc import Mapping
from itertools import islice

import torch
from torch import Tensor

from peer.replica.state import Tensors

SAMPLE_SIZE = 64

MAX_TENSORS = 4096
"""Number of tensors whose signs are compared, chosen so that they fit in one message."""


def sample_values(tensors: Mapping[str, Tensor]) -> Tensors:
    """Return up to `SAMPLE_SIZE` evenly spaced elements of each dense floating-point tensor, as float32 on the CPU."""
    return {
        name: sample_tensor(tensor, SAMPLE_SIZE)[:SAMPLE_SIZE]
        for name, tensor in tensors.items()
        if is_dense(tensor) and tensor.is_floating_point()
    }


def is_dense(tensor: Tensor) -> bool:
    """Return whether a tensor is an ordinary one with storage, as `sample_tensor` requires."""
    is_plain = type(tensor.detach()) is type(torch.empty(0, device=tensor.device))
    return is_plain and tensor.layout == torch.strided and not tensor.is_meta


def sample_tensor(tensor: Tensor, size: int) -> Tensor:
    """Return a copy of `spaced_elements` as float32 on the CPU."""
    return spaced_elements(tensor.detach(), size).to("cpu", torch.float32, copy=True)


def spaced_elements(tensor: Tensor, size: int) -> Tensor:
    """Return about `size` evenly spaced elements, and at most twice as many. The result may be a view."""
    # Row lengths are usually even, so an odd step avoids taking every sample from the same column.
    return tensor.reshape(-1)[:: tensor.numel() // size | 1]


def sample_signs(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the signs of `sample_values` as 64-bit integers. Unlike the values, they do not depend on the dtype."""
    return {
        name: sum(is_negative << index for index, is_negative in enumerate(sample.signbit().tolist()))
        for name, sample in islice(sample_values(tensors).items(), MAX_TENSORS)
    }


def find_changed(before: Tensors, after: Tensors) -> list[str]:
    """Return the sorted names of the tensors whose two samples differ."""
    names = sorted(before.keys() & after.keys())
    return [name for name in names if not torch.equal(before[name].nan_to_num(), after[name].nan_to_num())]
