"""A library peer for `benchmarks/network_cost.py`: `metered_peer.py HOME LAYERS SECONDS [LINK]`.

Without a link, it creates the run, prints the link and trains until it is killed. With one, it prints a line after
each phase, and begins the next one when it reads a line. The last line has its measurements as JSON.

It has to work with earlier versions of peerloom too.
"""

import json
import math
import multiprocessing
import select
import sys
import time
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import torch

import peer

STEP_S, WARM_UP_S = 0.3, 15.0
OPERATIONS = 25_000

EXCHANGE = peer.ExchangeConfig(codec="none", non_iid=True, max_lag=50)  # non_iid lifts the ceiling on useful traffic
RUN = peer.Run("fast", rounds=1000, round_seconds=15, exchange=EXCHANGE, outer=peer.OuterConfig(gain=1))


def time_operations() -> float:
    """Return the duration of many tiny operations, which is how an eager model keeps a GPU busy."""
    began_s = time.monotonic()
    x = torch.ones(4)
    for _ in range(OPERATIONS):
        x = x + 1
    return time.monotonic() - began_s


def background_cpu_s() -> float:
    """Return the CPU time of all threads but the calling one."""
    return time.process_time() - time.thread_time()


def main(home: str, layers: int, seconds: float, link: str = "") -> None:
    """Train with steps that sleep, and then with steps of tiny operations, for `seconds` each."""
    torch.set_num_threads(1)
    control = multiprocessing.get_context("fork").Pool(1)
    model = torch.nn.ParameterList([torch.randn(256), *(0.02 * torch.randn(1024, 1024) for _ in range(layers))])
    events: list[Any] = []
    swarm = peer.Swarm(link or RUN, home=home, lan=False, port_mapping=False, on_event=events.append)
    optimizer = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters(), lr=1e-3))

    def train(duration_s: float, step: Callable[[], None] = lambda: time.sleep(STEP_S)) -> None:
        end_s = time.monotonic() + duration_s
        while time.monotonic() < end_s:
            step()
            model[0].grad = torch.randn(256)
            optimizer.step()

    def end_phase(line: str) -> None:
        print(line, flush=True)
        while not select.select([sys.stdin], [], [], 0)[0]:
            train(STEP_S)
        sys.stdin.readline()

    if not link:
        end_phase(swarm.link)
        return
    train(WARM_UP_S)
    end_phase("warm")
    result: dict[str, Any] = {"begin_s": time.time()}
    before_s = background_cpu_s()
    train(seconds)
    result |= {"end_s": time.time(), "cpu_s": background_cpu_s() - before_s}
    end_phase("measured")
    pairs: list[tuple[float, float]] = []
    train(seconds, lambda: pairs.append((control.apply(time_operations), time_operations())))
    end_phase(json.dumps(result | {"pairs_s": pairs, "events": events}))


if __name__ == "__main__":
    with (
        patch("peer.averaging.bandwidth_account.CPU_SHARE", math.inf),  # as on a GPU
        patch("peer.replica.checkpoints.checkpointer.Checkpointer.is_due", False),
    ):
        main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), *sys.argv[4:])
