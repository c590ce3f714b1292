"""Descriptions of the machines of a planned run, such as "4xrtx3090@20Mbit"."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass

from peer.errors import ConfigError
from peer.system.units import parse_count, parse_rate

GPU_TFLOPS = {
    "cpu": 0.2,
    "gtx1080": 4,
    "t4": 13,
    "rtx3060": 17,
    "rtx3070": 27,
    "rtx3080": 40,
    "rtx3090": 47,
    "rtx4060": 20,
    "rtx4070": 38,
    "rtx4080": 64,
    "rtx4090": 104,
    "rtx5090": 135,
    "a100": 140,
    "h100": 350,
}
"""Assumed TFLOP/s in training. These are fractions of the data sheets' peak rates, and have not been measured."""

FLOPS_PER_PARAMETER = 7
"""Operations per parameter and token: six in the matrix products, and about one in the attention."""

MIN_STEP_S = 0.02
"""Assumed duration of a step of a model so small that launching its kernels takes longer than running them."""

_GROUP = re.compile(r"(?:([1-9]\d{0,5})x)?([a-z][^@]*|[\d.]+[km]?)@(.+)", re.IGNORECASE)


@dataclass(frozen=True)
class MachineGroup:
    """Machines of one kind, with either the TFLOP/s of a known device or a measured number of tokens per second."""

    count: int
    up_bits_per_s: float
    tflops: float = 0.0
    tokens_per_s: float = 0.0

    def speed(self, parameters: int, tokens_per_step: int) -> float:
        """Return the tokens per second of each machine for a model."""
        guess = min(1e12 * self.tflops / (FLOPS_PER_PARAMETER * parameters), tokens_per_step / MIN_STEP_S)
        return self.tokens_per_s or guess


def parse_group(text: str) -> MachineGroup:
    """Parse "[COUNTx]GPU@UPLOAD", where GPU is a key of `GPU_TFLOPS`, or tokens per second with a suffix such as "45k".

    Raises:
        ConfigError: If the description is invalid.
    """
    if (match := _GROUP.fullmatch(text)) is None:
        raise ConfigError(
            f"'{text}' does not describe machines; write [COUNTx]GPU@UPLOAD with a COUNT from 1 to 999999, "
            "such as 4xrtx3090@20Mbit"
        )
    count = int(match[1] or 1)
    gpu = match[2]
    upload = parse_rate(match[3])
    if tflops := GPU_TFLOPS.get(gpu.lower()):
        return MachineGroup(count, upload, tflops)
    if gpu[-1].isalpha():  # Without a suffix, a number such as 4090 more likely names a GPU than a speed.
        with suppress(ConfigError):
            if speed := parse_count(gpu):
                return MachineGroup(count, upload, tokens_per_s=speed)
    raise ConfigError(
        f"unknown GPU '{gpu}'; choose from {', '.join(GPU_TFLOPS)}, or give the tokens per second that "
        "peer benchmark reports, in thousands, such as 45k or 0.8k"
    )
