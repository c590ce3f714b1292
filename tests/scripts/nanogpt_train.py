"""A character-level GPT in the habits of nanoGPT. Numbered comments refer to "Porting a script" in docs/library.md."""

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
parser.add_argument("--lr", type=float, default=2e-3)  # At the best rate, seeds differ more than two peers gain.
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--init_from", choices=["scratch", "resume"], default="scratch")
args = parser.parse_args()

BLOCK_SIZE = 8
WIDTH = 32
BATCH_SIZE = 16
ACCUMULATION_STEPS = 2
WARMUP_ITERS = args.steps // 20
EVAL_INTERVAL = 100

torch.manual_seed(1337)
text = gzip.decompress((Path(__file__).parents[2] / "examples" / "shakespeare.txt.gz").read_bytes())
tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8).long()
train_data = tokens[:-20_000].unfold(0, BLOCK_SIZE + 1, 1)
val_data = tokens[-20_000:].unfold(0, BLOCK_SIZE + 1, BLOCK_SIZE)


class GPT(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.wte = nn.Embedding(128, WIDTH)
        self.wpe = nn.Embedding(BLOCK_SIZE, WIDTH)
        self.block = nn.TransformerEncoderLayer(WIDTH, 2, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
        self.norm = nn.LayerNorm(WIDTH)
        self.lm_head = nn.Linear(WIDTH, 128, bias=False)
        self.lm_head.weight = self.wte.weight
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(BLOCK_SIZE))
        nn.init.normal_(self.wte.weight, std=0.02)
        nn.init.normal_(self.wpe.weight, std=0.02)

    def forward(self, batch: Tensor) -> Tensor:
        hidden = self.block(self.wte(batch[:, :-1]) + self.wpe.weight, self.mask, is_causal=True)
        return nn.functional.cross_entropy(self.lm_head(self.norm(hidden)).flatten(0, 1), batch[:, 1:].flatten())


def get_lr(iteration: int) -> float:
    if iteration < WARMUP_ITERS:
        return float(args.lr * (iteration + 1) / WARMUP_ITERS)
    decayed = (iteration - WARMUP_ITERS) / (args.steps - WARMUP_ITERS)
    return float(args.lr * (0.55 + 0.45 * math.cos(math.pi * decayed)))


@torch.no_grad()
def estimate_loss() -> None:
    model.eval()
    print(f"validation loss: {model(val_data):.4f}", flush=True)
    model.train()


def save_checkpoint() -> None:
    args.out.mkdir(exist_ok=True)
    torch.save({"model": model.state_dict(), "optimizer": opt.state_dict()}, args.out / "ckpt.pt")


model = GPT()
scaler = torch.GradScaler("cpu")
adamw = torch.optim.AdamW(model.parameters(), lr=args.lr, betas=(0.9, 0.99), weight_decay=0.1)
if args.init_from == "resume":  # 5. Checkpoints: load before peer.Optimizer
    checkpoint = torch.load(args.out / "ckpt.pt")
    model.load_state_dict(checkpoint["model"])
    adamw.load_state_dict(checkpoint["optimizer"])

run = peer.Run("nanogpt", rounds=10_000, round_seconds=2, tokens=args.steps, peers=args.peers)
opt = peer.Optimizer(peer.Swarm(args.link or run, home=args.home), model, adamw)
torch.manual_seed(opt.seed)  # 1. Data
opt.register_state("scaler", scaler)  # 4. The scaler
iter_num = opt.progress.total_steps  # 5. Checkpoints

estimate_loss()
while not opt.finished:  # 2. Schedule
    for group in opt.param_groups:
        group["lr"] = get_lr(int(opt.schedule_position() * args.steps))  # 2. Schedule
    for _ in range(ACCUMULATION_STEPS):
        loss = model(train_data[torch.randint(len(train_data), (BATCH_SIZE,))])
        opt.record(loss)  # 3. Accumulation
        scaler.scale(loss / ACCUMULATION_STEPS).backward()
    scaler.unscale_(opt)  # 4. The scaler
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(opt)  # 4. The scaler
    scaler.update()
    opt.zero_grad(set_to_none=True)
    iter_num += 1
    if iter_num % EVAL_INTERVAL == 0:
        save_checkpoint()
        estimate_loss()

if not opt.finish():  # 6. The final model
    raise SystemExit("this model is not known to be the swarm's final model")
save_checkpoint()
estimate_loss()
