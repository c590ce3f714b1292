"""An MLP language model in an accelerate loop. Numbered comments refer to "Porting a script" in docs/library.md."""

import argparse
import gzip
from pathlib import Path

import torch
from accelerate import Accelerator  # type: ignore[import-untyped]
from accelerate.utils import set_seed  # type: ignore[import-untyped]
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

import peer

parser = argparse.ArgumentParser()
parser.add_argument("home")
parser.add_argument("--link")
parser.add_argument("--peers", type=int, default=1)
parser.add_argument("--steps", type=int, default=400)
parser.add_argument("--lr", type=float, default=2e-2)
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--resume_from_checkpoint", type=Path)
args = parser.parse_args()

CONTEXT = 4
WARMUP_STEPS = args.steps // 20
CHECKPOINTING_STEPS = 100

accelerator = Accelerator(gradient_accumulation_steps=2)
set_seed(42)
text = gzip.decompress((Path(__file__).parents[2] / "examples" / "shakespeare.txt.gz").read_bytes())
windows = torch.frombuffer(bytearray(text), dtype=torch.uint8).long().unfold(0, CONTEXT + 1, CONTEXT)
dataset = TensorDataset(windows[:-10_000])


def compute_loss(batch: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(batch[:, :-1]), batch[:, -1])


def linear_schedule(step: int) -> float:
    return float(min((step + 1) / WARMUP_STEPS, (args.steps - step) / (args.steps - WARMUP_STEPS)))


@torch.no_grad()
def evaluate() -> None:
    print(f"validation loss: {compute_loss(windows[-10_000:].to(accelerator.device)):.4f}", flush=True)


model = nn.Sequential(nn.Embedding(128, 16), nn.Flatten(), nn.Linear(16 * CONTEXT, 96), nn.GELU(), nn.Linear(96, 128))
model = accelerator.prepare(model)  # 5. Checkpoints: only the model, so that load_state precedes peer.Optimizer
adamw = torch.optim.AdamW(model.parameters(), lr=args.lr)
if args.resume_from_checkpoint:
    accelerator.load_state(args.resume_from_checkpoint)
    adamw.load_state_dict(torch.load(args.resume_from_checkpoint / "optimizer.bin"))  # 5. Checkpoints

run = peer.Run("accelerate", rounds=10_000, round_seconds=2, tokens=args.steps, peers=args.peers)
opt = peer.Optimizer(peer.Swarm(args.link or run, home=args.home), model, adamw)
loader = DataLoader(dataset, batch_size=32, sampler=peer.ShardSampler(opt, dataset))  # 1. Data
scheduler = peer.Scheduler(opt, LambdaLR(opt, linear_schedule), total_steps=args.steps)  # 2. Schedule
optimizer, loader, scheduler = accelerator.prepare(opt, loader, scheduler)
completed_steps = opt.progress.total_steps  # 5. Checkpoints

evaluate()
while not opt.finished:  # 2. Schedule
    for (batch,) in loader:
        with accelerator.accumulate(model):
            loss = compute_loss(batch)
            opt.record(loss)  # 3. Accumulation
            accelerator.backward(loss)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if opt.finished:  # 2. Schedule
            break
        if accelerator.sync_gradients:
            completed_steps += 1
            if completed_steps % CHECKPOINTING_STEPS == 0:
                accelerator.save_state(args.out)
                evaluate()

if not opt.finish():  # 6. The final model
    raise SystemExit("this model is not known to be the swarm's final model")
accelerator.save_state(args.out)
evaluate()
