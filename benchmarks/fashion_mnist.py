#!/usr/bin/env python3
"""Test accuracy of ten library peers on Fashion-MNIST, compared with FedAvg and with Flower's published results.

The model, the optimizer and the splits are those of Flower's baseline `niid_bench`, but the run is much shorter. The
peers run on the virtual clock. To install the data, run: apt-get install dataset-fashion-mnist
"""

from __future__ import annotations

import gzip
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils import vector_to_parameters

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import peer
from benchmarks.harness import BenchmarkError, Report, log, run_benchmark
from peer.averaging.slices import MAX_SLICES
from peer.net.memory_network import Connection, MemoryNetwork
from peer.simulation.virtual_runtime import run_virtual
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script, flatten, take_step

DATA = Path("/usr/share/datasets/fashion-mnist")
PEERS = 10
CLASSES = 10
BATCH = 64
ROUNDS = 50
SPLIT_SEED = 42
SPLITS = {"iid": "IID", "two-labels": "2 labels each"}

PUBLISHED_EPOCHS = 500
PUBLISHED = {"iid": 89.23, "two-labels": 78.10}
"""FedAvg's accuracy in its best round, from baselines/niid_bench/README.md in github.com/adap/flower at afef4e5."""

STEP_S = 0.2
LATENCY_S = 0.02
PROGRESS_ROUNDS = 5
PROGRESS_IMAGES = 2000
"""The accuracy during a run is measured on this many test images, every `PROGRESS_ROUNDS` rounds."""


# ------------------------------------------------------------------ data and model


@dataclass(frozen=True)
class Images:
    """Images as bytes of shape (n, 1, 28, 28), and their labels."""

    pixels: Tensor
    labels: Tensor

    @classmethod
    def load(cls, folder: Path, part: str) -> Images:
        """Read the IDX files of the part "train" or "t10k"."""

        def read(name: str, header_bytes: int) -> Tensor:
            path = folder / f"{part}-{name}-ubyte.gz"
            if not path.exists():
                raise BenchmarkError(f"'{path}' is missing; run `apt-get install dataset-fashion-mnist` or pass --data")
            return torch.frombuffer(bytearray(gzip.decompress(path.read_bytes())), dtype=torch.uint8)[header_bytes:]

        return cls(read("images-idx3", 16).view(-1, 1, 28, 28), read("labels-idx1", 8).long())

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, rows: Tensor | slice) -> Images:
        return Images(self.pixels[rows], self.labels[rows])

    def batches(self, seed: int) -> Iterator[Images]:
        """Yield full batches without end, in a new order in each epoch."""
        generator = torch.Generator().manual_seed(seed)
        while True:
            for rows in torch.randperm(len(self), generator=generator).unfold(0, BATCH, BATCH):
                yield self[rows]

    def loss(self, model: nn.Module) -> Tensor:
        """Return the mean cross-entropy of a model."""
        return nn.functional.cross_entropy(model(self.pixels / 255), self.labels)

    @torch.no_grad()
    def accuracy(self, model: nn.Module) -> float:
        """Return the percentage of images that a model classifies correctly."""
        predicted = torch.cat([model(each / 255).argmax(1) for each in torch.split(self.pixels, BATCH)])
        return 100 * int((predicted == self.labels).sum()) / len(self)


def split_rows(labels: Tensor, split: str) -> list[Tensor]:
    """Return the rows of each peer.

    With two labels, peer i has label i and a random other one. The peers that have a label share its rows equally.
    """
    random = np.random.default_rng(SPLIT_SEED)
    if split == "iid":
        return list(torch.from_numpy(random.permutation(len(labels))).tensor_split(PEERS))
    owned = [{number} for number in range(PEERS)]
    for each in owned:
        while len(each) < 2:
            each.add(int(random.integers(CLASSES)))
    parts: list[list[Tensor]] = [[] for _ in owned]
    for label in range(CLASSES):
        owners = [number for number, each in enumerate(owned) if label in each]
        rows = torch.from_numpy(random.permutation(np.flatnonzero(labels.numpy() == label)))
        for owner, part in zip(owners, rows.tensor_split(len(owners)), strict=True):
            parts[owner].append(part)
    return [torch.cat(each) for each in parts]


def create_lenet() -> nn.Module:
    """Return Flower's model. Pooling before the ReLU gives the same function with less computation."""
    return nn.Sequential(
        *(nn.Conv2d(1, 6, 5), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Conv2d(6, 16, 5), nn.MaxPool2d(2), nn.ReLU(), nn.Flatten()),
        *(nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, CLASSES)),
    )


def create_sgd(model: nn.Module) -> torch.optim.Optimizer:
    """Return Flower's optimizer."""
    return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, weight_decay=1e-5, fused=True)


@dataclass(frozen=True)
class Task:
    """What both methods are given: the initial model, each peer's images, the test set and the length of the run."""

    initial: nn.Module
    shares: Sequence[Images]
    test: Images
    epochs: float
    seed: int

    @property
    def size(self) -> int:
        """Number of training images of all peers."""
        return sum(map(len, self.shares))

    @property
    def fedavg_bytes(self) -> int:
        """What one client of FedAvg uploads: the float32 model in every round."""
        return ROUNDS * flatten(self.initial).nbytes

    def round_steps(self, images: float) -> int:
        """Return the steps per round of a peer that has this many images."""
        return max(1, round(self.epochs * images / BATCH / ROUNDS))

    def batches(self, number: int) -> Iterator[Images]:
        """Return the batches of one peer."""
        return self.shares[number].batches(PEERS * self.seed + number)

    def model_of(self, weights: Tensor) -> nn.Module:
        """Return a model that has a copy of the given weights."""
        model = deepcopy(self.initial)
        vector_to_parameters(weights.clone(), model.parameters())
        return model

    def measure_progress(self, round: int, weights: Tensor, **details: float | None) -> dict[str, Any]:
        """Log and return one point of the learning curve."""
        point = {"round": round, "accuracy": self.test[:PROGRESS_IMAGES].accuracy(self.model_of(weights)), **details}
        log(", ".join(f"{key} {value:.3g}" for key, value in point.items() if value is not None))
        return point


# ------------------------------------------------------------------ methods


def train_fedavg(task: Task, keeps_momentum: bool = False) -> dict[str, Any]:
    """Run FedAvg, in which a client's steps and weight are proportional to its data.

    Flower resets the momentum in each round. That is negligible in its long rounds, but slows down short ones.
    """
    models = [deepcopy(task.initial) for _ in range(PEERS)]
    optimizers = [create_sgd(model) for model in models]
    batches = [task.batches(number) for number in range(PEERS)]
    steps = [task.round_steps(len(share)) for share in task.shares]
    weights = flatten(task.initial)
    curve = []
    for round in range(1, ROUNDS + 1):
        mean = torch.zeros_like(weights)
        for number, model in enumerate(models):
            vector_to_parameters(weights.clone(), model.parameters())
            sgd = optimizers[number] if keeps_momentum else create_sgd(model)
            for batch in islice(batches[number], steps[number]):
                take_step(model, sgd, batch.loss(model))
            mean += len(task.shares[number]) / task.size * flatten(model)
        weights = mean
        if round % PROGRESS_ROUNDS == 0:
            curve.append(task.measure_progress(round, weights))
    return {
        "epochs": ROUNDS * sum(steps) * BATCH / task.size,
        "sent_mb": task.fedavg_bytes / 1e6,
        "accuracy": task.test.accuracy(task.model_of(weights)),
        "curve": curve,
    }


class LeNetScript(Script):
    """The training script of one peer."""

    def __init__(self, swarm: MemorySwarm, task: Task, number: int, connection: Connection) -> None:
        name = f"peer-{number}"
        super().__init__(swarm, name, network=MemoryNetwork(swarm.hub, name, connection))
        self.model = deepcopy(task.initial)
        self._batches = task.batches(number)

    def main(self) -> bool:
        opt = peer.Optimizer(self.swarm, self.model, create_sgd(self.model))
        while not opt.finished:
            runtime.sleep(STEP_S)
            take_step(self.model, opt, next(self._batches).loss(self.model))
            self.steps += 1
        return opt.finish()


async def train_swarm(task: Task, run: peer.Run, folder: Path) -> dict[str, Any]:
    """Run the swarm on uplinks that could just carry FedAvg's upload in the time in which the peers train."""
    training_s = ROUNDS * task.round_steps(task.size / PEERS) * STEP_S
    connection = Connection(8 * task.fedavg_bytes / training_s, latency_s=LATENCY_S)
    swarm = MemorySwarm(folder, run)
    scripts = [LeNetScript(swarm, task, number, connection) for number in range(PEERS)]
    first = scripts[0]
    curve = []
    for round in range(PROGRESS_ROUNDS, ROUNDS + 1, PROGRESS_ROUNDS):
        await first.reach(round)
        weights = torch.stack([each.weights for each in scripts])
        mean = weights.mean(0)
        status = {key: first.events("round")[-1][key] for key in ("gain", "lr_scale", "sweep_s")}
        divergence = float((weights - mean).norm() / mean.norm()) / PEERS**0.5
        curve.append(task.measure_progress(round, mean, divergence=divergence, **status))
    verdicts = await swarm.end()
    return {
        "epochs": sum(each.steps for each in scripts) * BATCH / task.size,
        "sent_mb": max(each.network.sent_bytes for each in scripts) / 1e6,
        "accuracy": task.test.accuracy(first.model),
        "is_one_model": all(verdicts.values()),
        "sweeps": fmean(sum(event["slices"] for event in each.events("exchange")) for each in scripts) / MAX_SLICES,
        "alarms": sorted({event["what"] for each in scripts for event in each.events("alarm")}),
        "curve": curve,
    }


def define_run(task: Task, split: str, options: Namespace) -> peer.Run:
    """Return the run."""
    return peer.Run(
        "fashion-mnist",
        rounds=ROUNDS,
        inner_steps=task.round_steps(task.size / PEERS),
        peers=PEERS,
        exchange=peer.ExchangeConfig(non_iid=split != "iid"),
        outer=peer.OuterConfig(gain=options.gain or "auto"),
    )


def measure(options: Namespace, folder: Path) -> Report:
    """Train with both methods on each split."""
    train = Images.load(options.data, "train")
    test = Images.load(options.data, "t10k")
    torch.manual_seed(options.seed)
    initial = create_lenet()
    rows: list[dict[str, Any]] = []
    failures = []
    for split in [options.split] if options.split else SPLITS:
        name = SPLITS[split]
        shares = [train[each] for each in split_rows(train.labels, split)]
        task = Task(initial, shares, test, options.epochs, options.seed)
        if options.keep_momentum:
            rows.append({"split": name, "method": "FedAvg, momentum kept", **train_fedavg(task, keeps_momentum=True)})
            continue
        log(f"{name}: peerloom")
        swarm = run_virtual(train_swarm(task, define_run(task, split, options), folder / split), options.seed)
        fedavg_mb = task.fedavg_bytes / 1e6
        methods = {f"peerloom, gain {options.gain:g}" if options.gain else "peerloom": swarm}
        if not (options.gain or options.no_control):
            log(f"{name}: FedAvg")
            published = {"epochs": PUBLISHED_EPOCHS, "sent_mb": fedavg_mb, "accuracy": PUBLISHED[split]}
            methods |= {"FedAvg": train_fedavg(task), "FedAvg, published by Flower": published}
        rows += [{"split": name, "method": method, **row} for method, row in methods.items()]
        if swarm["sent_mb"] > fedavg_mb:
            failures.append(f"{name}: a peer has uploaded more than a client of FedAvg")
        if not swarm["is_one_model"]:
            failures.append(f"{name}: the peers have not confirmed that they hold the same model")
    columns = {
        "split": ("split", ""),
        "method": ("method", ""),
        "epochs": ("epochs", ".3g"),
        "MB sent per peer": ("sent_mb", ".1f"),
        "test accuracy, %": ("accuracy", ".2f"),
    }
    title = f"Fashion-MNIST: {PEERS} peers, LeNet with {len(flatten(initial)):,} parameters"
    return Report(title, columns, rows, failures=failures)


if __name__ == "__main__":
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, default=DATA, metavar="FOLDER", help="folder of the four IDX files")
    parser.add_argument("--split", choices=SPLITS, help="run only this split")
    parser.add_argument("--epochs", type=float, default=6.4, help=f"Flower trains for {PUBLISHED_EPOCHS}")
    parser.add_argument("--gain", type=float, help="run only the swarm, with a fixed gain instead of the automatic one")
    parser.add_argument("--no-control", action="store_true", help="run only the swarm")
    parser.add_argument("--keep-momentum", action="store_true", help="run only FedAvg, without resetting the momentum")
    parser.add_argument("--seed", type=int, default=0, help="seed of the initial weights, the batches and the swarm")
    run_benchmark(parser, measure)
