"""Trains a small model with two processes over the real network stack, and compares its loss with that of CPUs."""

import logging
import time
from collections.abc import Sequence
from contextlib import closing
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import NamedTuple

import torch

from peer.lm.benchmark.results import CheckResult
from peer.lm.benchmark.training import TIMEOUT_S, build_trainer, demo_run, join
from peer.lm.daemon.local_swarm import heldout_tokens
from peer.lm.device import Backend
from peer.lm.training.evaluation import measure_losses
from peer.monitoring.status import read_status
from peer.net.addresses import LOOPBACK
from peer.system.home import Home
from peer.system.subprocesses import worker_pool

STEP_S = 0.3
"""Steps are padded to this duration, so that any device exchanges about as often per step as the CPUs did."""

LOSS_BAND = (1.70, 1.78)
"""The final validation loss in nats per byte, around that of `peer benchmark --device cpu`."""

POLL_S = 0.2


class _Ending(NamedTuple):
    loss: float
    is_one_model: bool
    exchanges: int
    device: str


class Lockstep:
    """Makes two processes take their steps together, until either of them closes its side.

    A slower peer would otherwise skip rounds, so that the loss would depend on the speeds of the devices.
    """

    def __init__(self, partner: Connection) -> None:
        self._partner = partner
        self._has_partner = True

    def wait(self) -> None:
        """Block until the partner is ready for its next step too."""
        if self._has_partner:
            self._partner.send_bytes(b"ready")
            self._has_partner = self._partner.recv_bytes() == b"ready"

    def close(self) -> None:
        """Let the partner continue alone."""
        self._partner.send_bytes(b"done")


def check_swarm(backends: Sequence[Backend], folder: Path) -> CheckResult:
    """Train with one peer on each of two backends. The second joins after one round, and downloads the state."""
    processes = len(backends)
    one, other = Pipe()
    with one, other, worker_pool(processes) as pool:
        homes = [folder / f"peer-{number}" for number in range(processes)]
        endings = list(pool.map(_train, backends, homes, [None, homes[0]], [Lockstep(one), Lockstep(other)]))
    low, high = LOSS_BAND
    problems = {
        "the loss is outside the band": not all(low <= each.loss <= high for each in endings),
        "the peers did not end on one model": not all(each.is_one_model and each.exchanges for each in endings),
        "a peer trained on another device": [each.device for each in endings] != [b.device.type for b in backends],
    }
    losses = " and ".join(f"{each.loss:.3f}" for each in endings)
    detail = f"validation loss {losses} (band {low} to {high}) after {endings[0].exchanges} exchanges"
    found = [problem for problem, is_present in problems.items() if is_present]
    return CheckResult("fail" if found else "pass", "; ".join([*found, detail]))


def _train(backend: Backend, folder: Path, first: Path | None, lockstep: Lockstep) -> _Ending:
    logging.getLogger("peer").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    run = demo_run()
    with closing(lockstep), closing(build_trainer(run, backend, folder)) as trainer:
        bootstrap = _wait_for_first_round(Home(first)) if first else ()
        with join(run, trainer, folder, bootstrap=bootstrap, listen=LOOPBACK, lan=False, port_mapping=False) as peer:
            while not peer.optimizer.finished:
                if peer.optimizer.progress.round:
                    lockstep.wait()
                due_s = time.monotonic() + STEP_S
                peer.step()
                time.sleep(max(0.0, due_s - time.monotonic()))
            lockstep.close()  # The final averaging waits for any steps that the partner has left.
            is_one_model = peer.optimizer.finish()
    weights = {name: each.detach().cpu() for name, each in peer.replica.state.weights.items()}
    loss = measure_losses(run, heldout_tokens(run), [weights]).peers[0]
    assert loss is not None
    return _Ending(loss, is_one_model, read_status(Home(folder)).exchanges, peer.replica.device.type)


def _wait_for_first_round(home: Home) -> tuple[str, ...]:
    """Return the address of the peer in `home` once it has completed a round.

    Raises:
        TimeoutError: If it does not.
    """
    end_s = time.monotonic() + TIMEOUT_S
    while not (home.events.exists() and (status := read_status(home)).round):
        if time.monotonic() > end_s:
            raise TimeoutError("the first peer did not complete a round")
        time.sleep(POLL_S)
    return tuple(status.bootstraps[:1])
