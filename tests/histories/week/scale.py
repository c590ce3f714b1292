"""How a week with gpt-720m is made cheap to simulate. Every setting and timeout that is not named here is the real one.

Measured in rounds, a download, a sweep, `max_lag` and the interval between checkpoints are those of the preset. An hour
has a third of its rounds by default, so downloads take three times their real share of a session. With a longer
`real_round_s`, they take fewer rounds, as in a run that has set its `round_seconds` to that value.
"""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from peer.replica.checkpoints.save_schedule import WriteBudget
from peer.statesync import fetcher
from peer.statesync.blocks import BLOCK_ELEMENTS, BlockLayout

PRESET_PARAMETERS = 718_000_000
PRESET_ROUND_S = 120.0
PRESET_CHECKPOINT_BYTES = 3 * 4 * PRESET_PARAMETERS  # the weights, the anchor and Muon's momentum

HOME_UP_BITS_PER_S = 10e6
HOME_DOWN_BITS_PER_S = 50e6
SERVER_BITS_PER_S = 1e9

SWEEP_ROUNDS = 2.5 * PRESET_PARAMETERS / (HOME_UP_BITS_PER_S / 2) / PRESET_ROUND_S
"""The modulo codec uploads 2.5 bits per weight, and the household leaves exchanges half of the uplink."""

ROUND_S = 60.0
ROUNDS_PER_HOUR = 10
BLOCKS = 32
SLICES = 4

POLLING_S = {
    "TICK_S": 20.0,
    "SHORTEST_INTERVAL_S": 20.0,
    "MAX_INTERVAL_S": 20.0,
    "OBSERVE_S": 30.0,
    "CHECK_S": 30.0,
    "RETRY_S": 5.0,
    "POLL_S": 5.0,
    "FINAL_EXCHANGE_S": 10.0,
    "FILE_POLL_S": 120.0,
    "CLEANUP_INTERVAL_S": 120.0,
    "SAVE_S": 3600.0,
}
"""The library's polling intervals of these names, which are 0.1 to 10 s, are raised to these values."""


def _download_bits(parameters: int) -> int:
    return 8 * BlockLayout({"weights/all": (parameters,)}, False, False, BLOCK_ELEMENTS).size_bytes


DOWNLOAD_ROUNDS = _download_bits(PRESET_PARAMETERS) / HOME_UP_BITS_PER_S / PRESET_ROUND_S
"""Duration of a download from one volunteer who serves nobody else."""


def scale_rate(bits_per_s: float, parameters: int, real_round_s: float) -> float:
    """Return the rate at which a model is downloaded in as many rounds as gpt-720m is at `bits_per_s`."""
    return bits_per_s * parameters / PRESET_PARAMETERS * real_round_s / ROUND_S


def exchange_allowance(parameters: int, real_round_s: float) -> float:
    """Return the upload in bit/s at which an uncompressed sweep takes as many rounds as one of gpt-720m."""
    return 32 * parameters / (SWEEP_ROUNDS * PRESET_ROUND_S / real_round_s * ROUND_S)


@contextmanager
def scaled_library(parameters: int, real_round_s: float) -> Iterator[None]:
    """Scale the library's sizes down to a model of this many parameters, and let it poll less often."""
    charge = WriteBudget.charge
    checkpoint_bytes = int(PRESET_CHECKPOINT_BYTES * ROUND_S / real_round_s)
    values: dict[str, object] = {
        "peer.statesync.blocks.BLOCK_ELEMENTS": parameters // BLOCKS,
        "peer.statesync.fetcher.MIN_BITS_PER_S": scale_rate(fetcher.MIN_BITS_PER_S, parameters, real_round_s),
        "peer.averaging.slices.MAX_SLICES": SLICES,
        "peer.averaging.exchange_driver.MIN_FRAME_BYTES": 4 * parameters // SLICES,
        "peer.membership.member_list.MemberList._write_file": lambda _: asyncio.sleep(0),  # for `peer top`
    }
    for name, module in list(sys.modules.items()):
        if name.startswith("peer."):
            found = vars(module)
            values |= {f"{name}.{key}": max(found[key], each) for key, each in POLLING_S.items() if key in found}
    with ExitStack() as patches:
        patches.enter_context(patch.object(WriteBudget, "charge", lambda budget, _: charge(budget, checkpoint_bytes)))
        for name, value in values.items():
            patches.enter_context(patch(name, value))
        yield
