"""An LSTM in the habits of PyTorch's word_language_model: an unshuffled stream, and a pickle of the whole model.

Numbered comments refer to "Porting a script" in docs/library.md.
"""

import argparse
import gzip
import math
from pathlib import Path

import torch
from torch import Tensor, nn

import peer

parser = argparse.ArgumentParser()
parser.add_argument("home")
parser.add_argument("--link")
parser.add_argument("--peers", type=int, default=1)
parser.add_argument("--steps", type=int, default=400)
parser.add_argument("--lr", type=float, default=10.0)
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--resume", type=Path)
parser.add_argument("--min-gain", type=float, default=-math.inf, help="stop once the loss improves by less than this")
args = parser.parse_args()

BPTT = 16
WIDTH = 48
EVAL_INTERVAL = 100
ANNEAL_AT = (0.6, 0.85)  # fractions of the training


class LanguageModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Embedding(128, WIDTH)
        self.rnn = nn.LSTM(WIDTH, WIDTH)
        self.decoder = nn.Linear(WIDTH, 128)

    def forward(self, chunk: Tensor, hidden: tuple[Tensor, ...] | None) -> tuple[Tensor, tuple[Tensor, ...]]:
        output, state = self.rnn(self.encoder(chunk[:-1]), hidden)
        loss = nn.functional.cross_entropy(self.decoder(output).flatten(0, 1), chunk[1:].flatten())
        return loss, tuple(each.detach() for each in state)


def batchify(stream: Tensor, columns: int) -> Tensor:
    return stream[: len(stream) // columns * columns].view(columns, -1).t().contiguous()


@torch.no_grad()
def evaluate() -> float:
    loss, _ = model(batchify(tokens[-20_000:], 100), None)
    print(f"validation loss: {loss:.4f}", flush=True)
    return float(loss)


torch.manual_seed(1111)
text = gzip.decompress((Path(__file__).parents[2] / "examples" / "shakespeare.txt.gz").read_bytes())
tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8).long()
model = LanguageModel()
if args.resume:  # 5. Checkpoints: load before peer.Optimizer
    with torch.serialization.safe_globals([LanguageModel, nn.Embedding, nn.LSTM, nn.Linear]):
        model = torch.load(args.resume)

run = peer.Run("lstm", rounds=10_000, round_seconds=2, tokens=args.steps, peers=args.peers)
sgd = torch.optim.SGD(model.parameters(), lr=args.lr)
opt = peer.Optimizer(peer.Swarm(args.link or run, home=args.home), model, sgd)
train_data = batchify(tokens[:-20_000].roll(opt.seed % len(tokens)), 16)  # 1. Data
step = opt.progress.total_steps  # 5. Checkpoints

args.out.mkdir(exist_ok=True)
val_loss = evaluate()
while not opt.finished:  # 2. Schedule
    hidden = None
    for start in range(0, len(train_data) - 1, BPTT):
        opt.param_groups[0]["lr"] = args.lr / 4 ** sum(opt.schedule_position() > at for at in ANNEAL_AT)  # 2. Schedule
        opt.zero_grad()
        loss, hidden = model(train_data[start : start + BPTT + 1], hidden)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.25)
        opt.step(loss=loss)
        step += 1
        if step % EVAL_INTERVAL == 0:
            torch.save(model, args.out / "model.pt")
            previous_loss = val_loss
            val_loss = evaluate()
            if previous_loss - val_loss < args.min_gain:
                opt.end_run()  # 7. Early stopping
        if opt.finished:  # 2. Schedule
            break

if not opt.finish():  # 6. The final model
    raise SystemExit("this model is not known to be the swarm's final model")
torch.save(model, args.out / "model.pt")
evaluate()
