"""Train a digit classifier in a swarm with Lightning. Needs `pip install lightning scikit-learn`.

Run these in separate terminals. The first one prints the join link for the second.

    python examples/lightning_module.py /tmp/ann --classes 0123456
    python examples/lightning_module.py /tmp/ben --classes 3456789 --link LINK
"""

import argparse

import lightning
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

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
training, validation = random_split(TensorDataset(images[is_own], labels[is_own]), [0.9, 0.1], torch.Generator())


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))

    def training_step(self, batch):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch):
        self.log("val_loss", nn.functional.cross_entropy(self.net(batch[0]), batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1, weight_decay=1e-3)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=100)]


model = Classifier()
# The schedule of 100 epochs is stretched over the run, however many steps each peer takes. The swarm saves and resumes.
trainer = lightning.Trainer(devices=1, max_epochs=100, gradient_clip_val=1.0, logger=False, enable_checkpointing=False)

exchange = peer.ExchangeConfig(non_iid=True)  # Each peer has different classes.
run = peer.Run("digits", rounds=args.rounds, round_seconds=2, unit="images", exchange=exchange)
swarm = peer.integrations.connect(trainer, peer.Swarm(args.link or run, home=args.home))
trainer.fit(model, DataLoader(training, batch_size=32, shuffle=True), DataLoader(validation, batch_size=128))
if not swarm.is_one_model:
    raise SystemExit("this model is not known to be the swarm's final model")
print(f"test loss: {nn.functional.cross_entropy(model.net(images[is_test]), labels[is_test]):.4f}")
