"""A CNN in the habits of timm: BatchNorm, an EMA, and a scheduler that is told its position.

Numbered comments refer to "Porting a script" in docs/library.md.
"""

import argparse
import math
from copy import deepcopy
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import peer

parser = argparse.ArgumentParser()
parser.add_argument("home")
parser.add_argument("--link")
parser.add_argument("--peers", type=int, default=1)
parser.add_argument("--steps", type=int, default=400)
parser.add_argument("--lr", type=float, default=1.0)
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--resume", type=Path)
args = parser.parse_args()

CLASSES = 10
EMA_DECAY = 0.95
RECOVERY_INTERVAL = 100


class CosineScheduler:
    """Not an LRScheduler: it has no counter of its own."""

    def __init__(self, optimizer: torch.optim.Optimizer, updates: int) -> None:
        self.optimizer = optimizer
        self.updates = updates
        for group in optimizer.param_groups:
            group.setdefault("initial_lr", group["lr"])

    def step_update(self, num_updates: int) -> None:
        warmup = min(1.0, 20 * (num_updates + 1) / self.updates)
        for group in self.optimizer.param_groups:
            group["lr"] = group["initial_lr"] * warmup * (1 + math.cos(math.pi * num_updates / self.updates)) / 2


def make_images(count: int) -> TensorDataset:
    """Return noisy images, each with the pattern of its class at a random place."""
    patterns = torch.randn(CLASSES, 1, 4, 4)
    placed = torch.stack([nn.functional.pad(patterns, (x, 4 - x, y, 4 - y)) for x in range(5) for y in range(5)])
    labels = torch.randint(CLASSES, (count,))
    return TensorDataset(placed[torch.randint(25, (count,)), labels] + 0.7 * torch.randn(count, 1, 8, 8), labels)


@torch.no_grad()
def update_ema() -> None:
    global revision
    if revision != opt.progress.revision:  # 5. Checkpoints: the weights have been replaced
        revision = opt.progress.revision
        ema.load_state_dict(model.state_dict())
    for average, current in zip(ema.state_dict().values(), model.state_dict().values(), strict=True):
        average.copy_(average.lerp(current, 1 - EMA_DECAY) if average.is_floating_point() else current)


def save_checkpoint() -> None:
    args.out.mkdir(exist_ok=True)
    state = {"state_dict": model.state_dict(), "state_dict_ema": ema.state_dict(), "optimizer": opt.state_dict()}
    torch.save(state, args.out / "last.pth.tar")


@torch.no_grad()
def validate() -> None:
    loss, ema_loss = (nn.functional.cross_entropy(each.eval()(val_images), val_labels) for each in (model, ema))
    print(f"validation loss: {loss:.4f}, of the EMA: {ema_loss:.4f}", flush=True)
    model.train()


torch.manual_seed(42)
images = make_images(22_000)
val_images, val_labels = images[:2000]
dataset = TensorDataset(*images[2000:])
model = nn.Sequential(
    *(nn.Conv2d(1, 16, 3, bias=False), nn.BatchNorm2d(16), nn.ReLU()),
    *(nn.Conv2d(16, 32, 3, bias=False), nn.BatchNorm2d(32), nn.ReLU()),
    *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, CLASSES)),
)
sgd = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9, nesterov=True, weight_decay=2e-5)
if args.resume:  # 5. Checkpoints: load before peer.Optimizer
    checkpoint = torch.load(args.resume)
    model.load_state_dict(checkpoint["state_dict"])
    sgd.load_state_dict(checkpoint["optimizer"])

run = peer.Run("timm", rounds=10_000, round_seconds=2, tokens=args.steps, peers=args.peers)
opt = peer.Optimizer(peer.Swarm(args.link or run, home=args.home), model, sgd)
ema = deepcopy(model)  # 5. Checkpoints: copy after peer.Optimizer, which may have downloaded the swarm's model
revision = opt.progress.revision
loader = DataLoader(dataset, batch_size=32, sampler=peer.ShardSampler(opt, dataset), drop_last=True)  # 1. Data
scheduler = CosineScheduler(opt, args.steps)
num_updates = opt.progress.total_steps  # 5. Checkpoints

validate()
while not opt.finished:  # 2. Schedule
    for inputs, targets in loader:
        scheduler.step_update(int(opt.schedule_position() * args.steps))  # 2. Schedule
        loss = nn.functional.cross_entropy(model(inputs), targets, label_smoothing=0.1)
        opt.zero_grad()
        torch.autograd.backward(loss)
        opt.step(loss=loss)
        update_ema()
        num_updates += 1
        if num_updates % RECOVERY_INTERVAL == 0:
            save_checkpoint()
            validate()
        if opt.finished:  # 2. Schedule
            break

if not opt.finish():  # 6. The final model
    raise SystemExit("this model is not known to be the swarm's final model")
save_checkpoint()
validate()
