"""A training script that runs as a plain peer, with DDP or with FSDP2. Every shape trains on the same total batch.

The model has tied embeddings, shards of unequal sizes, an empty shard, and buffers of each role. Each rank saves its
whole final model to HOME.RANK.safetensors.
"""

import argparse
import os
import signal
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import peer
from peer.optimizer import BufferRoles

VOCABULARY, WIDTH, BATCH = 31, 16, 24

parser = argparse.ArgumentParser()
parser.add_argument("home", type=Path)
parser.add_argument("shape", choices=["plain", "ddp", "fsdp", "unsynchronized"])
parser.add_argument("--link")
parser.add_argument("--timed", action="store_true", help="train until the run is amended, instead of for 30 steps")
parser.add_argument("--adapter", action="store_true", help="freeze the base, and do not share it")
parser.add_argument("--lordo", action="store_true", help="use LoRDO instead of AdamW")
parser.add_argument("--timeout", type=float, default=200.0)
parser.add_argument("--event", help="what the last rank does after its twelfth step")
parser.add_argument("--late-watchdog", action="store_true", help="let the training thread be the first to save")
parser.add_argument("--compare", action="store_true", help="compare all ranks with the replica after each step")
args = parser.parse_args()


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(WIDTH, WIDTH).requires_grad_(not args.adapter)
        self.down = nn.Linear(WIDTH, 2, bias=False)
        self.up = nn.Linear(2, WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return x + torch.tanh(self.base(x) + self.up(self.down(x)))


class Model(nn.Module):
    def __init__(self, seed: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.blocks = nn.Sequential(Block(), Block())
        self.head = nn.Linear(WIDTH, VOCABULARY, bias=False)
        self.head.weight = self.embedding.weight
        torch.manual_seed(seed)  # A joiner has to receive the following tensors.
        nn.init.normal_(self.head.weight, std=0.3)
        self.offset = nn.Buffer(torch.randn(WIDTH) / 10)
        self.mean: Tensor = nn.Buffer(torch.zeros(WIDTH))
        self.calls: Tensor = nn.Buffer(torch.zeros(()))
        if not args.adapter:
            self.scale = nn.Parameter(1 + torch.rand(WIDTH), requires_grad=False)

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.mean = self.mean.lerp(self.embedding.weight.detach().mean(dim=0), 0.1)
            self.calls += 1e-5  # It differs between peers, whose final models are compared.
        logits: Tensor = self.head(self.blocks(self.embedding(x) + self.offset) * getattr(self, "scale", 1))
        return logits


class Batches:
    """A data loader whose state differs between ranks."""

    def __init__(self, rank: int) -> None:
        self.state = {"rank": rank, "step": 0}

    def state_dict(self) -> dict[str, int]:
        return self.state

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.state = state


def loss_of(seed: int, rank: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    x = torch.randint(VOCABULARY, (BATCH, 8), generator=generator)
    y = (3 * x + torch.randint(3, x.shape, generator=generator)) % VOCABULARY
    return nn.functional.cross_entropy(wrapped(x[rank::size]).transpose(1, 2), y[rank::size])


def compare_with_replica() -> None:
    trained = [each.detach() for each in model.parameters() if each.requires_grad]
    own = torch.cat([(each.full_tensor() if isinstance(each, DTensor) else each).flatten() for each in trained])
    expected = torch.empty_like(own)
    if rank == 0 and swarm.node.components is not None:
        weights = swarm.node.components.replica.state.weights.values()
        expected = torch.cat([each.detach().flatten() for each in weights if each.requires_grad])
    dist.broadcast(expected, 0)
    assert torch.equal(own, expected)


torch.set_num_threads(1)
torch.manual_seed(0)
rank, size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
if args.timed:
    run = peer.Run("job", rounds=10_000, round_seconds=2, unit="rows")
else:
    outer = peer.OuterConfig(gain=2)
    run = peer.Run("job", rounds=6, inner_steps=5, unit="rows", outer=outer, schedule=peer.ScheduleConfig("cosine"))
swarm = peer.Swarm(args.link or run, args.home, listen="127.0.0.1").open()  # before there is a process group
assert swarm.run.name == "job" and swarm.link and swarm.peer_id
if args.late_watchdog:
    assert swarm.job is not None
    swarm.job.on_fault = lambda _: time.sleep(3600)

model = Model(seed=bool(args.link))
wrapped: nn.Module = model
if args.shape != "plain":
    dist.init_process_group("gloo", timeout=timedelta(seconds=args.timeout))
if args.shape == "ddp":
    wrapped = nn.parallel.DistributedDataParallel(model)
if args.shape == "fsdp":
    mesh = init_device_mesh("cpu", (size,))
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)

optimizer_class = peer.LoRDO if args.lordo else torch.optim.AdamW
inner = optimizer_class([each for each in model.parameters() if each.requires_grad], lr=0.01)
roles: BufferRoles = {"mean": "average", "calls": "local"}
opt = peer.Optimizer(
    swarm, wrapped, inner, eval_fn=lambda: loss_of(-1, rank), share_frozen=not args.adapter, buffers=roles
)
opt.register_state("data", batches := Batches(rank))
while not opt.finished:
    batches.state["step"] += 1
    loss = loss_of(batches.state["step"] + args.timed * opt.shard * 10**6, batches.state["rank"])
    torch.autograd.backward(loss)
    if batches.state["step"] % 3 == 0:
        opt.poll()  # The forward pass has changed the buffers.
    opt.step(loss=loss, work=BATCH // size)
    opt.zero_grad()
    if args.compare:
        compare_with_replica()
    time.sleep(0.05 * args.timed)
    if batches.state["step"] == 12 and args.event == "close":
        swarm.close()
    if batches.state["step"] == 12 and args.event == "half":
        if rank:
            model.half()
        opt.poll()
        opt.end_run()
        model.half().float()
    if batches.state["step"] == 12 and args.event == "end_run":
        opt.end_run()
    if batches.state["step"] == 12 and rank == size - 1:
        match args.event:
            case "raise":
                raise ValueError("a bad batch")
            case "exit":
                raise SystemExit(3)
            case "break":
                break
            case "hang":
                time.sleep(3600)
            case "SIGSTOP" | "SIGKILL" | "SIGTERM":
                os.kill(os.getpid(), signal.Signals[args.event])
is_one_model = opt.finish()
assert swarm.end is not None and swarm.is_one_model == is_one_model

tensors = {name: each.detach() for name, each in model.state_dict().items()}
if args.shape == "fsdp":
    for name, each in model.named_parameters():
        assert isinstance(each, DTensor) and len(each.to_local()) <= -(-len(each) // size), name
whole = {name: (each.full_tensor() if isinstance(each, DTensor) else each).clone() for name, each in tensors.items()}
save_file(whole, args.home.with_suffix(f".{rank}.safetensors"))
print(f"one model: {is_one_model}, after batch {batches.state['step']}")
if args.shape != "plain":
    dist.destroy_process_group()
