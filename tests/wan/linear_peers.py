"""Run library peers with a linear model, one per thread: `linear_peers.py FOLDER NAME...`.

The peer "ann" creates the run and writes FOLDER/link. The others join once FOLDER/NAME.go exists. After each step, a
peer writes the number of its live partners to FOLDER/NAME.live.

If FOLDER/suspends exists, SIGSTOP acts like a suspend: the monotonic clock omits long stops, and the other clocks are
a night ahead once FOLDER/morning exists.
"""

import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import torch

import peer

RUN = peer.Run("linear", rounds=100_000, round_seconds=10, exchange=peer.ExchangeConfig(per_round=1))
MIN_SUSPEND_S = 30.0
NIGHT_S = 8 * 3600.0
STEP_S = 0.5


def emulate_suspends(folder: Path) -> None:
    """Replace the clocks of the `time` module."""
    real = time.monotonic
    lock = threading.RLock()
    last_s = real()
    suspended_s = 0.0

    def monotonic() -> float:
        nonlocal last_s, suspended_s
        with lock:
            now_s = real()
            suspended_s += now_s - last_s if now_s - last_s > MIN_SUSPEND_S else 0.0
            last_s = now_s
            return now_s - suspended_s

    def with_night(clock: Callable[..., float]) -> Callable[..., float]:
        return lambda *args: clock(*args) + NIGHT_S * (folder / "morning").exists()

    vars(time).update(monotonic=monotonic, time=with_night(time.time), clock_gettime=with_night(time.clock_gettime))


def train(folder: Path, name: str, model: torch.nn.Module, inner: torch.optim.Optimizer) -> None:
    """Take part in the run until the process is killed."""
    (folder / f"{name}.ready").touch()
    while name != "ann" and not (folder / f"{name}.go").exists():
        time.sleep(0.1)
    with peer.Swarm(RUN if name == "ann" else (folder / "link").read_text(), home=folder / name, lan=False) as swarm:
        opt = peer.Optimizer(swarm, model, inner)
        if name == "ann":
            (folder / "link").write_text(swarm.link)
        while not opt.finished:
            x = torch.randn(32, 16)
            (model(x) - x.mean(1, keepdim=True)).square().mean().backward()
            opt.step()
            opt.zero_grad()
            (folder / f"{name}.live").write_text(str(len(swarm.node.members.live)))
            time.sleep(STEP_S)


def main(folder: Path, names: list[str]) -> None:
    """Start the peers."""
    if (folder / "suspends").exists():
        emulate_suspends(folder)
    threads = []
    for name in names:
        torch.manual_seed(0)
        model = torch.nn.Linear(16, 1)
        inner = torch.optim.SGD(model.parameters(), lr=1e-3)
        threads.append(threading.Thread(target=train, args=(folder, name, model, inner)))
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
