"""Train a CNN on handwritten digits in a swarm whose peers each see only some classes. Needs scikit-learn.

Run these in separate terminals. The first one prints the join link for the others.

    python examples/own_loop.py /tmp/ann --classes 0123456
    python examples/own_loop.py /tmp/ben --classes 3456789 --link LINK
    python examples/own_loop.py /tmp/cal --classes 012789 --link LINK
"""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import peer

parser = argparse.ArgumentParser()
parser.add_argument("home", help="folder for this peer's checkpoints")
parser.add_argument("--classes", default="0123456789", help="digits that this peer trains on")
parser.add_argument("--link", help="join link printed by another peer")
parser.add_argument("--rounds", type=int, default=40)
args = parser.parse_args()
torch.set_num_threads(1)  # several peers share this machine

digits = load_digits()
images, labels = torch.tensor(digits.images, dtype=torch.float32)[:, None] / 16, torch.tensor(digits.target)
is_test = torch.arange(len(labels)) % 5 == 0
is_own = ~is_test & torch.isin(labels, torch.tensor([int(digit) for digit in args.classes]))
dataset = TensorDataset(images[is_own], labels[is_own])

model = nn.Sequential(  # The averaged statistics of BatchNorm might fit none of the peers' classes.
    *(nn.Conv2d(1, 16, 3, padding=1), nn.GroupNorm(4, 16), nn.ReLU()),
    *(nn.Conv2d(16, 32, 3, padding=1), nn.GroupNorm(4, 32), nn.ReLU()),
    *(nn.MaxPool2d(2), nn.Flatten(), nn.Linear(32 * 4 * 4, 10)),
)

exchange = peer.ExchangeConfig(non_iid=True)  # Each peer has different classes, so a good delta may raise its loss.
run = peer.Run("digits", rounds=args.rounds, round_seconds=2, unit="images", exchange=exchange)
swarm = peer.Swarm(args.link or run, home=args.home)
opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters(), lr=0.02, weight_decay=1e-2))
scheduler = peer.Scheduler(opt, torch.optim.lr_scheduler.CosineAnnealingLR(opt, T_max=1000), total_steps=1000)
loader = DataLoader(dataset, batch_size=32, sampler=peer.ShardSampler(opt, dataset), drop_last=True)
while not opt.finished:
    for x, y in loader:
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        opt.step(loss=loss, work=len(x))
        opt.zero_grad()
        scheduler.step()
        if opt.finished:
            break
if not opt.finish():
    raise SystemExit("this model is not known to be the swarm's final model")

logits = model.eval()(images[is_test])
print(f"test loss: {nn.functional.cross_entropy(logits, labels[is_test]):.4f}")
print(f"test accuracy on all ten classes: {(logits.argmax(dim=1) == labels[is_test]).float().mean():.1%}")
