"""Train a digit classifier in a swarm with accelerate and gradient accumulation. Needs scikit-learn.

Run these in separate terminals. The first one prints the join link for the second.

    python examples/accelerate_loop.py /tmp/ann --classes 0123456
    python examples/accelerate_loop.py /tmp/ben --classes 3456789 --link LINK
"""

import argparse

import torch
from accelerate import Accelerator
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
images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
is_test = torch.arange(len(labels)) % 5 == 0
is_own = ~is_test & torch.isin(labels, torch.tensor([int(digit) for digit in args.classes]))
dataset = TensorDataset(images[is_own], labels[is_own])

accelerator = Accelerator(gradient_accumulation_steps=2)
model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)).to(accelerator.device)

exchange = peer.ExchangeConfig(non_iid=True)  # Each peer has different classes.
run = peer.Run("digits", rounds=args.rounds, round_seconds=2, unit="images", exchange=exchange)
swarm = peer.Swarm(args.link or run, home=args.home)
opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=1e-3))
scheduler = peer.Scheduler(opt, torch.optim.lr_scheduler.CosineAnnealingLR(opt, T_max=1000), total_steps=1000)
loader = DataLoader(dataset, batch_size=16, sampler=peer.ShardSampler(opt, dataset))
# Keep `opt`, because the prepared optimizer has only the standard methods.
model, optimizer, loader, scheduler = accelerator.prepare(model, opt, loader, scheduler)

while not opt.finished:
    for x, y in loader:
        with accelerator.accumulate(model):
            loss = nn.functional.cross_entropy(model(x), y)
            accelerator.backward(loss)
            opt.record(loss, work=len(x))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if opt.finished:
            break
if not opt.finish():
    raise SystemExit("this model is not known to be the swarm's final model")
print(f"test loss: {nn.functional.cross_entropy(model.cpu()(images[is_test]), labels[is_test]):.4f}")
