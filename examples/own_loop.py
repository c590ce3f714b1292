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
(own,) = torch.where(~is_test & torch.isin(labels, torch.tensor([int(digit) for digit in args.classes])))

model = nn.Sequential(
    *(nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU()),
    *(nn.Conv2d(16, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU()),
    *(nn.MaxPool2d(2), nn.Flatten(), nn.Linear(32 * 4 * 4, 10)),
)

exchange = peer.ExchangeConfig(non_iid=True)  # Each peer has different classes, so a good delta may raise its loss.
run = peer.Run("digits", rounds=args.rounds, round_seconds=2, unit="images", exchange=exchange)
with peer.Swarm(args.link or run, home=args.home) as swarm:
    opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters(), lr=0.02, weight_decay=1e-2))
    while not opt.finished:
        batch = own[torch.randint(len(own), (32,))]
        loss = nn.functional.cross_entropy(model(images[batch]), labels[batch])
        loss.backward()
        opt.step(loss=loss, work=len(batch))
        opt.zero_grad()

predictions = model.eval()(images[is_test]).argmax(dim=1)
print(f"test accuracy on all ten classes: {(predictions == labels[is_test]).float().mean():.1%}")
