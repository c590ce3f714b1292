"""Train a character-level GPT on Shakespeare with any number of peers, following nanoGPT's recipe for CPUs.

    python examples/nanogpt.py --peers 4

Each peer is a process on this machine. The default length is enough for a validation loss below 1.88, which nanoGPT
publishes for 2,000 steps on one machine. Run the command again to resume. See docs/library.md#a-first-run.
"""

import argparse
import atexit
import gzip
import math
import subprocess
import sys
import threading
from pathlib import Path

import torch
from torch import Tensor, nn

import peer

LAYERS, HEADS, WIDTH, CONTEXT = 4, 4, 128, 64
BATCH = 12
MIN_PEER_STEPS = 700  # Beyond a few peers, more batches per step cannot make up for fewer steps.
LR = 4e-3  # tuned for one machine; nanoGPT uses 1e-3
WARMUP = 0.05  # fraction of the run

# ---------------------------------------------------------------- the recipe, which knows nothing of peerloom

TEXT = gzip.decompress(Path(__file__).with_name("shakespeare.txt.gz").read_bytes())
CHARACTERS, TOKENS = torch.unique(torch.frombuffer(bytearray(TEXT), dtype=torch.uint8), return_inverse=True)
TRAIN, VALIDATION = TOKENS.tensor_split([int(0.9 * len(TOKENS))])


class Block(nn.Module):
    """A pre-norm transformer layer without biases."""

    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(WIDTH, bias=False)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.attention_out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.mlp_norm = nn.LayerNorm(WIDTH, bias=False)
        self.mlp_in = nn.Linear(WIDTH, 4 * WIDTH, bias=False)
        self.mlp_out = nn.Linear(4 * WIDTH, WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.qkv(self.attention_norm(x)).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.attention_out(attended.transpose(1, 2).flatten(2))
        return torch.add(x, self.mlp_out(nn.functional.gelu(self.mlp_in(self.mlp_norm(x)))))


class GPT(nn.Module):
    """GPT-2 with 0.8M parameters. It maps tokens of shape (batch, CONTEXT + 1) to their loss."""

    def __init__(self) -> None:
        super().__init__()
        self.embed_tokens = nn.Embedding(len(CHARACTERS), WIDTH)
        self.embed_positions = nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.norm = nn.LayerNorm(WIDTH, bias=False)
        for name, weight in self.named_parameters():
            if weight.ndim == 2:
                nn.init.normal_(weight, std=0.02 / math.sqrt(2 * LAYERS) if "_out" in name else 0.02)

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.blocks(self.embed_tokens(tokens[:, :-1]) + self.embed_positions.weight)
        logits = self.norm(hidden) @ self.embed_tokens.weight.T
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def create_adamw(model: nn.Module, lr: float) -> torch.optim.AdamW:
    """Return AdamW with a weight decay on matrices only."""
    groups = [
        {"params": [each for each in model.parameters() if each.ndim == 2], "weight_decay": 0.1},
        {"params": [each for each in model.parameters() if each.ndim < 2], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, lr=lr, betas=(0.9, 0.99), fused=True)


def set_lr(optimizer: torch.optim.Optimizer, position: float) -> None:
    """Apply a linear warm-up and a cosine decay to a tenth. `position` goes from 0 to 1 during the run."""
    decayed = 0.55 + 0.45 * math.cos(math.pi * max(0.0, position - WARMUP) / (1 - WARMUP))
    for group in optimizer.param_groups:
        group["lr"] = optimizer.defaults["lr"] * min(0.01 + position / WARMUP, decayed)


def compute_gradients(model: nn.Module, generator: torch.Generator, batch: int = BATCH) -> Tensor:
    """Replace the gradients by the clipped ones of a random batch, and return its loss."""
    starts = torch.randint(len(TRAIN) - CONTEXT, (batch,), generator=generator)
    loss: Tensor = model(TRAIN.unfold(0, CONTEXT + 1, 1)[starts])
    model.zero_grad()
    torch.autograd.backward(loss)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    return loss


@torch.no_grad()
def measure_validation_loss(model: nn.Module) -> float:
    """Return the loss on the whole validation set, in nats per character."""
    windows = VALIDATION.unfold(0, CONTEXT + 1, CONTEXT)
    return sum(float(model(each)) * len(each) for each in windows.split(32)) / len(windows)


# ---------------------------------------------------------------- one peer


def train(opt: peer.Optimizer, model: nn.Module) -> bool:
    """Train until the run ends, and return whether `model` is the swarm's final model."""
    generator = torch.Generator().manual_seed(opt.seed)
    while not opt.finished:
        set_lr(opt, opt.schedule_position())
        opt.step(loss=compute_gradients(model, generator))
    return opt.finish()


def watch_start(swarm: peer.Swarm, others: list[subprocess.Popen[bytes]], started: threading.Event) -> None:
    """Stop all peers if one fails before `started` is set, because the others would wait for it forever."""
    while not started.wait(1):
        if any(each.poll() for each in others):
            print("a peer has failed to start; fix any error above, and run the command again", file=sys.stderr)
            for each in others:
                each.terminate()
            swarm.stop()
            return


def main() -> None:
    """Run one peer. The first peer also starts the others, and passes them its join link."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, default=1, help="number of peers to start and to wait for (default: 1)")
    parser.add_argument("--steps", type=int, help="steps of all peers together (default: 700 per peer, at least 2000)")
    parser.add_argument("--lr", type=float, default=LR, help=f"peak learning rate of one machine (default: {LR})")
    parser.add_argument("--home", type=Path, help="folder for checkpoints (default: runs/nanogpt-PEERS)")
    parser.add_argument("--link", help="join link of a run, which sets its length; only one peer is then started")
    args = parser.parse_args()
    home = args.home or Path(f"runs/nanogpt-{args.peers}")
    torch.set_num_threads(1)  # The peers share this machine.
    torch.manual_seed(0)  # With equal initial weights, no peer has to download them.

    model = GPT()
    steps = max(2000, MIN_PEER_STEPS * args.peers) if args.steps is None else args.steps
    run = peer.Run("nanogpt", rounds=10_000, round_seconds=5, tokens=steps, unit="steps")
    with peer.Swarm(args.link or run, home=home, peers=args.peers) as swarm:
        command = [sys.executable, __file__, "--peers", str(args.peers), "--lr", str(args.lr), "--link", swarm.link]
        homes = [] if args.link else [home / f"peer-{number}" for number in range(1, args.peers)]
        others = [subprocess.Popen([*command, "--home", each]) for each in homes]
        for each in others:
            atexit.register(each.terminate)  # This has no effect on a peer that has already exited.
        started = threading.Event()
        threading.Thread(target=watch_start, args=(swarm, others, started), daemon=True).start()
        opt = peer.Optimizer(swarm, model, create_adamw(model, args.lr))  # This waits for the other peers.
        started.set()
        if swarm.is_one_model:  # An earlier command has completed the run, so there is nobody to wait for.
            others.clear()
        is_final = train(opt, model)
    if failed := sum(each.wait() != 0 for each in others):  # A swarm can finish without them.
        print(f"{failed} of the other peers did not finish", file=sys.stderr)
    if not is_final:
        sys.exit(f"the model in '{home}' is not known to be the swarm's final model; see the reason above")
    print(f"validation loss: {measure_validation_loss(model):.3f}")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interrupted; run the command again to resume")
    except peer.PeerError as error:
        sys.exit(f"error: {error}")
