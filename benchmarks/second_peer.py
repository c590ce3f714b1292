#!/usr/bin/env python3
"""Check that a second peer does not hurt: two peers with the library's defaults, against one tuned machine.

Each peer takes as many steps as that machine, with the learning rate that is best for it. The peers run on the virtual
clock. `--keep` reuses the runs of the single machine. To install the images, run: apt-get install dataset-fashion-mnist
"""

import gzip
import json
import math
import sys
import tempfile
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import peer
from benchmarks.harness import ROOT, BenchmarkError, Report, log, run_benchmark
from examples import nanogpt
from peer.net.memory_network import Connection, MemoryNetwork
from peer.simulation.virtual_runtime import run_virtual
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script, flatten

STEP_S, ROUND_S = 0.2, 5.0
PRETRAINING_STEPS, PRETRAINING_LR = 3000, 3e-3
NOVEL = ROOT / "peer" / "lm" / "data" / "assets" / "moby-dick.txt.gz"
IMAGES, IMAGE_BATCH = Path("/usr/share/datasets/fashion-mnist"), 64

UPLOAD_BITS = 0.5
"""The uplink in bits per parameter and step. For 125M parameters and steps of one second, this is 62 Mbit/s."""

SMALL_GPT = {"LAYERS": 2, "WIDTH": 64, "CONTEXT": 32}
"""Replaces the sizes in examples/nanogpt.py, which leaves 0.1M parameters."""

COLUMNS = {
    "recipe": ("recipe", ""),
    "steps": ("steps", ","),
    "learning rate": ("lr", ".2g"),
    "one machine": ("alone", ".3f"),
    "two peers": ("together", ".3f"),
    "change": ("change", "+.1%"),
    "worst seed": ("worst_change", "+.1%"),
}


@dataclass(frozen=True)
class Recipe:
    """A training script.

    Attributes:
        first_lr: The learning rate at which the search begins.
        schedule: Maps the position in the run, from 0 to 1, to a factor on the learning rate.
        backward: Given a model and a seed, yields the loss of one batch after another, and leaves its gradients.
    """

    first_lr: float
    create_model: Callable[[], nn.Module]
    create_optimizer: Callable[[nn.Module, float], torch.optim.Optimizer]
    schedule: Callable[[float], float]
    backward: Callable[[nn.Module, int], Iterator[Tensor]]
    evaluate: Callable[[nn.Module], float]

    def set_lr(self, optimizer: torch.optim.Optimizer, position: float) -> None:
        """Apply the schedule."""
        for group in optimizer.param_groups:
            group["lr"] = optimizer.defaults["lr"] * self.schedule(position)


def define_pretraining() -> Recipe:
    """Return a GPT on Shakespeare, with the defaults of transformers' run_clm_no_trainer.py.

    These are AdamW and a linear decay, without a warm-up or clipping, so a slightly higher rate does much harm.
    """

    def backward(model: nn.Module, seed: int) -> Iterator[Tensor]:
        generator = torch.Generator().manual_seed(seed)
        windows = nanogpt.TRAIN.unfold(0, nanogpt.CONTEXT + 1, 1)
        while True:
            model.zero_grad()
            loss = model(windows[torch.randint(len(windows), (nanogpt.BATCH,), generator=generator)])
            torch.autograd.backward(loss)
            yield loss

    return Recipe(
        3e-3,
        nanogpt.GPT,
        lambda model, lr: torch.optim.AdamW(model.parameters(), lr, weight_decay=0.0, fused=True),
        lambda position: 1 - position,
        backward,
        nanogpt.measure_validation_loss,
    )


def define_fine_tuning(folder: Path) -> Recipe:
    """Return the same recipe for a model that has been trained on a novel."""
    pretraining = define_pretraining()
    model = nanogpt.GPT()
    if not (path := folder / "pretrained.safetensors").exists():
        text = torch.frombuffer(bytearray(gzip.decompress(NOVEL.read_bytes())), dtype=torch.uint8)
        tokens = torch.searchsorted(nanogpt.CHARACTERS, text[torch.isin(text, nanogpt.CHARACTERS)])
        with patch.object(nanogpt, "TRAIN", tokens):
            save_file(train_alone(pretraining, PRETRAINING_STEPS, PRETRAINING_LR, seed=100).state_dict(), path)
    model.load_state_dict(load_file(path))
    return replace(pretraining, create_model=partial(deepcopy, model))


def load_images(part: str) -> tuple[Tensor, Tensor]:
    """Return the part "train" or "t10k" of Fashion-MNIST: bytes of shape (n, 1, 28, 28), and their labels."""

    def read(name: str, header_bytes: int) -> Tensor:
        if not (path := IMAGES / f"{part}-{name}-ubyte.gz").exists():
            raise BenchmarkError(f"'{path}' is missing; run `apt-get install dataset-fashion-mnist`")
        return torch.frombuffer(bytearray(gzip.decompress(path.read_bytes())), dtype=torch.uint8)[header_bytes:]

    return read("images-idx3", 16).view(-1, 1, 28, 28), read("labels-idx1", 8).long()


def create_lenet() -> nn.Module:
    """Return LeNet. Pooling before the ReLU gives the same function with less computation."""
    return nn.Sequential(
        *(nn.Conv2d(1, 6, 5), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Conv2d(6, 16, 5), nn.MaxPool2d(2), nn.ReLU(), nn.Flatten()),
        *(nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)),
    )


def define_images() -> Recipe:
    """Return LeNet on Fashion-MNIST, with SGD, momentum, a warm-up and a cosine decay."""
    (pixels, labels), test = load_images("train"), load_images("t10k")

    def classify(model: nn.Module, pixels: Tensor, labels: Tensor) -> Tensor:
        return nn.functional.cross_entropy(model(pixels / 255), labels)

    def backward(model: nn.Module, seed: int) -> Iterator[Tensor]:
        generator = torch.Generator().manual_seed(seed)
        while True:
            for rows in torch.randperm(len(labels), generator=generator).unfold(0, IMAGE_BATCH, IMAGE_BATCH):
                model.zero_grad()
                torch.autograd.backward(loss := classify(model, pixels[rows], labels[rows]))
                yield loss

    return Recipe(
        0.08,
        create_lenet,
        lambda model, lr: torch.optim.SGD(model.parameters(), lr, momentum=0.9, weight_decay=5e-4),
        lambda position: min(10 * position, (1 + math.cos(math.pi * position)) / 2),
        backward,
        torch.no_grad()(lambda model: float(classify(model, *test))),
    )


def train_alone(recipe: Recipe, steps: int, lr: float, seed: int) -> nn.Module:
    """Return the model of one machine without peerloom."""
    torch.manual_seed(seed)
    model = recipe.create_model()
    optimizer = recipe.create_optimizer(model, lr)
    for step, _ in zip(range(steps), recipe.backward(model, 2 * seed), strict=False):
        recipe.set_lr(optimizer, step / steps)
        optimizer.step()
    return model


class RecipeScript(Script):
    """One of the two peers. The first one has the batches of the single machine."""

    def __init__(self, swarm: MemorySwarm, index: int, recipe: Recipe, lr: float, seed: int) -> None:
        torch.manual_seed(seed)
        model = recipe.create_model()
        connection = Connection(UPLOAD_BITS * len(flatten(model)) / STEP_S, latency_s=0.005)
        super().__init__(swarm, f"peer-{index}", network=MemoryNetwork(swarm.hub, f"peer-{index}", connection))
        self.model = model
        self.lr = lr
        self.seed = 2 * seed + index
        self._recipe = recipe

    def main(self) -> bool:
        opt = peer.Optimizer(self.swarm, self.model, self._recipe.create_optimizer(self.model, self.lr))
        losses = self._recipe.backward(self.model, self.seed)
        while not opt.finished:
            runtime.sleep(STEP_S)
            self._recipe.set_lr(opt, opt.schedule_position())
            opt.step(loss=next(losses))
            self.steps += 1
        return opt.finish()


def train_together(recipe: Recipe, steps: int, lr: float, seed: int) -> nn.Module:
    """Return the final model of two peers that take `steps` steps each."""

    async def train(folder: Path) -> nn.Module:
        run = peer.Run("second-peer", rounds=round(steps * STEP_S / ROUND_S), round_seconds=ROUND_S, peers=2)
        swarm = MemorySwarm(folder, run)
        scripts = [RecipeScript(swarm, index, recipe, lr, seed) for index in range(2)]
        if not all((await swarm.end()).values()):
            raise BenchmarkError("the peers have not ended on one model")
        if max(each.steps for each in scripts) > 1.01 * steps:
            raise BenchmarkError("a peer has taken more steps than the single machine")
        return scripts[0].model

    with tempfile.TemporaryDirectory() as folder:
        return run_virtual(train(Path(folder)), seed)


def tune(loss_of: Callable[[float], float], first_lr: float) -> float:
    """Return a learning rate whose loss is lower than those of the rates that are √2 times as high and as low."""
    power = 0
    while True:
        losses = {each: loss_of(first_lr * 2 ** (each / 2)) for each in (power, power - 1, power + 1)}
        best = min(losses, key=lambda each: math.inf if math.isnan(losses[each]) else losses[each])
        if best == power:
            return float(first_lr * 2 ** (power / 2))
        power = best


def compare(name: str, recipe: Recipe, steps: int, seeds: list[int], folder: Path) -> dict[str, Any]:
    """Return one row. The learning rate is tuned with the first seed, which is in the single machine's favor."""

    def measure_alone(lr: float, seed: int = seeds[0]) -> float:
        if not (path := folder / f"{name}-{steps}-{lr:.3g}-{seed}.json").exists():
            path.write_text(json.dumps(recipe.evaluate(train_alone(recipe, steps, lr, seed))))
            log(f"{path.stem}: {path.read_text()}")
        return float(json.loads(path.read_text()))

    lr = tune(measure_alone, recipe.first_lr)
    alone = [measure_alone(lr, seed) for seed in seeds]
    together = [recipe.evaluate(train_together(recipe, steps, lr, seed)) for seed in seeds]
    changes = [two / one - 1 for one, two in zip(alone, together, strict=True)]
    row = {"recipe": name, "steps": steps, "lr": lr, "alone": fmean(alone), "together": fmean(together)}
    row |= {"change": fmean(changes), "worst_change": max(changes), "changes": changes}
    log(json.dumps(row))
    return row


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each recipe and length."""
    folder.mkdir(parents=True, exist_ok=True)
    recipes: dict[str, Callable[[], Recipe]] = {
        "pretraining": define_pretraining,
        "fine-tuning": partial(define_fine_tuning, folder),
        "images": define_images,
    }
    with patch.multiple(nanogpt, **SMALL_GPT):  # type: ignore[call-overload]
        rows = [
            compare(name, recipes[name](), steps, options.seeds, folder)
            for name in options.recipes
            for steps in options.steps
        ]
    worse = [row for row in rows if not row["change"] <= 0]
    failures = [f"{row['recipe']}, {row['steps']} steps: {row['change']:+.1%}" for row in worse]
    return Report(f"validation loss, as the mean of seeds {options.seeds}", COLUMNS, rows, failures=failures)


if __name__ == "__main__":
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    names = ["pretraining", "fine-tuning", "images"]
    parser.add_argument("--recipes", nargs="+", choices=names, default=names)
    parser.add_argument("--steps", nargs="+", type=int, default=[250, 2000], help="(default: %(default)s)")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2], help="(default: %(default)s)")
    run_benchmark(parser, measure)
