"""Mounted into the containers, where it makes each step of a daemon wait as if for a GPU.

The daemons train for as long as the tests wait for them, and would otherwise take all the CPU time.
"""

import sys
import time
from typing import Any

STEP_S = 0.5

if sys.orig_argv[2:3] == ["join"]:
    import torch

    backward = torch.autograd.backward

    def delayed(*args: Any, **options: Any) -> None:
        time.sleep(STEP_S)
        backward(*args, **options)

    torch.autograd.backward = delayed
