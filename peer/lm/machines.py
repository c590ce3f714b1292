"""Descriptions of the machines of a planned run, such as "4xrtx3090@20Mbit" or "2xrtx5070@10Mbit:8h"."""

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

from peer.errors import ConfigError
from peer.system.units import parse_count, parse_rate


class Gpu(NamedTuple):
    """The assumed TFLOP/s of a device in training, and the memory of its smallest common variant (0 for a CPU)."""

    tflops: float
    memory_gib: int


GPUS = {
    "cpu": Gpu(0.2, 0),
    "gtx1080": Gpu(4, 8),
    "t4": Gpu(13, 15),
    "rtx3060": Gpu(17, 12),
    "rtx3070": Gpu(27, 8),
    "rtx3080": Gpu(40, 10),
    "rtx3090": Gpu(47, 24),
    "rtx4060": Gpu(20, 8),
    "rtx4070": Gpu(38, 12),
    "rtx4080": Gpu(64, 16),
    "rtx4090": Gpu(104, 24),
    "rtx5050": Gpu(17, 8),
    "rtx5060": Gpu(25, 8),
    "rtx5060ti": Gpu(31, 8),
    "rtx5070": Gpu(40, 12),
    "rtx5070ti": Gpu(57, 16),
    "rtx5080": Gpu(73, 16),
    "rtx5090": Gpu(135, 32),
    "a100": Gpu(140, 40),
    "h100": Gpu(350, 80),
}
"""The speeds are fractions of the data sheets' peak rates, and have not been measured."""

DAY_S = 86_400.0

FLOPS_PER_PARAMETER = 7
"""Operations per parameter and token: six in the matrix products, and about one in the attention."""

MIN_STEP_S = 0.02
"""Assumed duration of a step of a model so small that launching its kernels takes longer than running them."""

MAX_NODE_TFLOPS = 8 * 2500
"""The peak rate of eight B200 GPUs in bfloat16. Training reaches about half of it at best."""

MIN_FLOPS_PER_PARAMETER = 4
"""Operations per parameter and token if the weights are frozen, as with LoRA."""

_GROUP = re.compile(r"(?:([1-9]\d{0,5})x)?([a-z][^@]*|[\d.]+[km]?)@([^:]+)(?::(\d+(?:\.\d+)?)h)?", re.IGNORECASE)


@dataclass(frozen=True)
class MachineGroup:
    """Machines of one kind, with either the TFLOP/s of a known device or a measured number of tokens per second.

    Attributes:
        memory_bytes: The memory of each GPU, or 0 if it is unknown.
        online: The fraction of each day during which the machines train.
    """

    count: int
    up_bits_per_s: float
    tflops: float = 0.0
    tokens_per_s: float = 0.0
    memory_bytes: int = 0
    online: float = 1.0

    @property
    def one(self) -> MachineGroup:
        """A single one of these machines."""
        return replace(self, count=1)

    def speed(self, parameters: float, tokens_per_step: int) -> float:
        """Return the tokens per second of each machine for a model."""
        guess = min(1e12 * self.tflops / (FLOPS_PER_PARAMETER * parameters), tokens_per_step / MIN_STEP_S)
        return self.tokens_per_s or guess

    def within(self, seconds: float) -> MachineGroup:
        """Return the group as it trains in a run of this calendar time. A run of less than a day gets a day's hours."""
        return replace(self, online=min(1.0, self.online * max(1.0, DAY_S / seconds)))

    def measured_with(self, parameters: float) -> MachineGroup:
        """Return a group whose speed follows the model's size, given the size with which it has been measured."""
        tflops = self.tflops or self.tokens_per_s * FLOPS_PER_PARAMETER * parameters / 1e12
        return replace(self, tflops=tflops, tokens_per_s=0.0)


def max_node_speed(parameters: float) -> float:
    """Return a number of tokens per second that no node reaches with a model of this size, to two digits."""
    return float(f"{1e12 * MAX_NODE_TFLOPS / (MIN_FLOPS_PER_PARAMETER * parameters):.2g}")


def online_share(groups: Sequence[MachineGroup], in_shifts: bool) -> float:
    """Return the fraction of each day during which any machine trains, if they train in shifts or at the same time."""
    return (
        min(1.0, sum(each.count * each.online for each in groups)) if in_shifts else max(each.online for each in groups)
    )


def parse_group(text: str) -> MachineGroup:
    """Parse "[COUNTx]GPU@UPLOAD[:HOURSh]". GPU is a key of `GPUS`, or tokens per second with a suffix such as "45k".

    Raises:
        ConfigError: If the description is invalid.
    """
    match = _GROUP.fullmatch(text)
    if match is None or not 0 < (hours := float(match[4] or 24)) <= 24:
        raise ConfigError(
            f"'{text}' does not describe machines; write [COUNTx]GPU@UPLOAD with a COUNT from 1 to 999999, "
            "such as 4xrtx3090@20Mbit, and optionally up to 24 hours per day, such as 4xrtx3090@20Mbit:8h"
        )
    group = MachineGroup(int(match[1] or 1), parse_rate(match[3]), online=hours / 24)
    name = match[2]
    if gpu := GPUS.get(name.lower()):
        return replace(group, tflops=gpu.tflops, memory_bytes=gpu.memory_gib << 30)
    if name[-1].isalpha():  # Without a suffix, a number such as 4090 more likely names a GPU than a speed.
        with suppress(ConfigError):
            if speed := parse_count(name):
                return replace(group, tokens_per_s=speed)
    raise ConfigError(
        f"unknown GPU '{name}'; choose from {', '.join(GPUS)}, or give the tokens per second that "
        "peer benchmark reports, in thousands, such as 45k or 0.8k"
    )
