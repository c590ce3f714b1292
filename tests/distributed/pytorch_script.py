"""Usage: pytorch_script.py FOLDER CASE... Compares a lone job with the same ranks without peerloom."""

import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # when run as a script

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.join import Join
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor, Shard
from torch.nn.parallel import DistributedDataParallel

import peer
import peer.distributed.buckets
from peer.net.memory_network import MemoryHub, MemoryNetwork
from tests.distributed.optimizers import DividedMuon, SlicedMomentum

WIDTH = 6
RUN = peer.Run("job", rounds=100, inner_steps=4)

OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "adamw": lambda params: torch.optim.AdamW(params, lr=0.01),
    "muon": DividedMuon,
    "sliced": SlicedMomentum,
    "zero": lambda params: ZeroRedundancyOptimizer(params, torch.optim.AdamW, lr=0.01),
    "lbfgs": lambda params: torch.optim.LBFGS(params, lr=0.1, max_iter=2, tolerance_change=0),
}


def build(shape: str, optimizer: str = "adamw", layers: int = 2) -> tuple[Any, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model: Any = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    if shape == "ddp" and optimizer != "sliced":
        model = DistributedDataParallel(model)
        model.register_comm_hook(None, fp16_compress_hook)
    if shape == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (size,)))
    if shape == "hsdp":
        mesh = init_device_mesh("cpu", (2, size // 2), mesh_dim_names=("replicate", "shard"))
        fully_shard(model, mesh=mesh, shard_placement_fn=lambda each: Shard(each.ndim - 1))
    return model, OPTIMIZERS[optimizer](list(model.parameters()))


def create_swarm(name: str, run: peer.Run = RUN) -> peer.Swarm:
    return peer.Swarm(run, folder / name, network=MemoryNetwork(MemoryHub(), "ann"))


def backward(model: Any, step: int) -> Tensor:
    """Accumulate the gradients of two batches, which differ between ranks."""
    model.zero_grad()
    batches = torch.randn(2, 8, WIDTH, generator=torch.Generator().manual_seed(size * step + rank))
    for x, context in zip(batches, [getattr(model, "no_sync", nullcontext), nullcontext], strict=True):
        with context():
            loss: Tensor = (model(x) - x.flip(1)).square().mean()
            torch.autograd.backward(loss)
    return loss


def train(model: Any, optimizer: Any, steps: range, *others: torch.optim.Optimizer) -> None:
    for step in steps:
        if "max_iter" in optimizer.defaults:  # L-BFGS
            optimizer.step(partial(backward, model, step))
        else:
            backward(model, step)
            optimizer.step()
        for other in others:
            other.step()
    model.zero_grad()


def whole(tensor: Any) -> Tensor:
    return (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).detach().clone()


def assert_same(model: nn.Module, reference: nn.Module) -> None:
    pairs = zip(model.parameters(), reference.parameters(), strict=True)
    assert all(torch.equal(whole(own), whole(other)) for own, other in pairs)


def save(model: nn.Module, optimizer: torch.optim.Optimizer, name: str) -> None:
    weights, moments = get_state_dict(model, optimizer)
    dcp.save({"weights": weights, "moments": moments}, checkpoint_id=folder / name)  # type: ignore[attr-defined]


def load(model: nn.Module, optimizer: torch.optim.Optimizer, name: str) -> None:
    weights, moments = get_state_dict(model, optimizer)
    dcp.load({"weights": weights, "moments": moments}, checkpoint_id=folder / name)  # type: ignore[attr-defined]
    set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)


def check_distributed_checkpoints() -> None:
    for shape in ("ddp", "fsdp"):
        reference, plain = build(shape)
        train(reference, plain, range(5))
        save(reference, plain, f"{shape}-plain")
        train(reference, plain, range(5, 10))

        model, inner = build(shape)
        with create_swarm(f"{shape}-saving") as swarm:
            opt = peer.Optimizer(swarm, model, inner)
            train(model, opt, range(5))
            save(model, inner, f"{shape}-inner")
            save(model, opt, f"{shape}-wrapper")
            swarm.stop()

        for through in ("inner", "wrapper"):
            model, inner = build(shape)
            load(model, inner, f"{shape}-{through}")
            with create_swarm(f"{shape}-loading-{through}") as swarm:
                if through == "wrapper":
                    inner.state.clear()  # PyTorch then takes a step to create the state.
                opt = peer.Optimizer(swarm, model, inner)
                if through == "wrapper":
                    load(model, opt, f"{shape}-{through}")
                train(model, opt, range(5, 10))
                assert opt.progress.total_steps == 5
                swarm.stop()
            assert_same(model, reference)


def check_restarts() -> None:
    for name in OPTIMIZERS:
        reference, plain = build("ddp", name)
        train(reference, plain, range(10))
        for steps in (range(5), range(5, 10)):
            model, inner = build("ddp", name)
            swarm = create_swarm(name)
            opt = peer.Optimizer(swarm, model, inner)
            train(model, opt, steps)
            swarm.close()
        assert_same(model, reference)
        assert opt.progress.work == 10, "a step without work counts once, however many ranks take it"
        opt.step()  # It has no effect on any rank.
        assert_same(model, reference)


def check_other_size() -> None:
    """Resume from the homes of `check_restarts`."""
    for name, is_kept in (("adamw", True), ("muon", False), ("sliced", False)):
        model, inner = build("ddp", name)
        swarm = create_swarm(name)
        opt = peer.Optimizer(swarm, model, inner)
        assert opt.progress.total_steps == 10 and bool(inner.state) == is_kept
        train(model, opt, range(2))
        swarm.close()


def build_with_two_optimizers() -> tuple[Any, torch.optim.Optimizer, torch.optim.Optimizer]:
    model, _ = build("ddp")
    first, second = model.module
    return model, OPTIMIZERS["zero"](list(first.parameters())), DividedMuon(second.parameters())


def check_second_optimizer() -> None:
    reference, *plain = build_with_two_optimizers()
    train(reference, plain[0], range(6), plain[1])
    for steps in (range(3), range(3, 6)):
        model, inner, second = build_with_two_optimizers()
        swarm = create_swarm("two")
        opt = peer.Optimizer(swarm, model, inner)
        opt.register_state("second", second)
        train(model, opt, steps, second)
        swarm.close()
    assert_same(model, reference)


def check_recovery() -> None:
    model, inner, second = build_with_two_optimizers()
    with create_swarm("recovery", peer.Run("job", rounds=5, inner_steps=4)) as swarm:
        opt = peer.Optimizer(swarm, model, inner)
        opt.register_state("second", second)
        train(model, opt, range(5), second)
        backward(model, 5)
        for each in model.parameters():
            each.grad.fill_(torch.nan)
        while not opt.finished:
            second.step()
            opt.step()
            backward(model, opt.progress.total_steps)
    assert swarm.is_one_model and all(each.isfinite().all() for each in model.parameters())


def count_collectives(shape: str, layers: int, gain: float) -> list[int]:
    """Return the number of collectives in each step but the first ones, in which the ranks compare their states."""
    group: Any = dist.group.WORLD
    model, inner = build(shape, layers=layers)
    run = peer.Run("job", rounds=100, inner_steps=100, outer=peer.OuterConfig(gain=gain, lag_rounds=0.24))
    counts = []
    with create_swarm(f"{shape}-{layers}-{gain}", run) as swarm:
        opt = peer.Optimizer(swarm, model, inner)
        train(model, opt, range(4))
        for step in range(8):
            backward(model, step)
            before = group._get_sequence_number_for_group()
            opt.step()
            counts.append(group._get_sequence_number_for_group() - before)
        swarm.stop()
    return counts


def check_collectives() -> None:
    for shape, gathers in (("ddp", 0), ("fsdp", 1)):
        assert count_collectives(shape, 2, gain=1) == [gathers] * 8
        outer_steps = [0, 0, 0, 1] * 2
        for layers in (2, 20):
            assert count_collectives(shape, layers, gain=2) == [gathers + each for each in outer_steps]


def check_hsdp() -> None:
    peer.distributed.buckets.BUCKET_BYTES = 96  # Every matrix spans several buckets.
    run = peer.Run("job", rounds=100, inner_steps=4, outer=peer.OuterConfig(gain=2))
    models = []
    for name, parts in (("whole", [range(8)]), ("restarted", [range(4), range(4, 8)])):
        for steps in parts:
            model, inner = build("hsdp")
            swarm = create_swarm(name, run)
            opt = peer.Optimizer(swarm, model, inner)
            for step in steps:
                check_mirror(swarm, model, opt, step)
                if step == 1:
                    model.double().float()  # The shards move to other memory.
            swarm.close()
        models.append(model)
    assert_same(*models)


def check_mirror(swarm: peer.Swarm, model: nn.Module, opt: peer.Optimizer, step: int) -> None:
    """Take a step, in which the leader's replica must see the same gradients and end on the same weights."""
    backward(model, step)
    gradients = [whole(each.grad) for each in model.parameters()]
    seen: list[Tensor] = []
    components = swarm.node.components if rank == 0 else None
    if components is not None:
        replica = components.replica
        replica.step_hooks.append(
            lambda: seen.extend(whole(each.grad) for each in replica.prepare_gradients().values())
        )
    opt.step()
    weights = torch.cat([whole(each).flatten() for each in model.parameters()])
    expected = weights.clone()
    if components is not None:
        replica.step_hooks.pop()
        torch.testing.assert_close(seen, gradients, rtol=0, atol=0)
        expected = torch.cat([each.detach().flatten() for each in replica.state.weights.values()])
    dist.broadcast(expected, 0)
    assert torch.equal(weights, expected)


def check_join() -> None:
    model, inner = build("ddp")
    with create_swarm("join") as swarm:
        opt = peer.Optimizer(swarm, model, inner)
        try:
            with Join([model], throw_on_early_termination=True):
                train(model, opt, range(2 + rank))
        except RuntimeError:
            print(f"stopped together after {opt.progress.total_steps} steps")
        swarm.stop()
    model, inner = build("ddp")
    with create_swarm("uneven") as swarm:
        opt = peer.Optimizer(swarm, model, inner)
        with Join([model]):
            train(model, opt, range(2 + rank))


def check_late_local_steps() -> None:
    model, inner = build("ddp")
    with create_swarm("local") as swarm:
        opt = peer.Optimizer(swarm, model, inner)
        train(model, opt, range(6))
        train(model.module, opt, range(6))


def check_failure_within_step() -> None:
    model, inner = build("ddp", "muon")
    with create_swarm("failure") as swarm:
        opt = peer.Optimizer(swarm, model, inner)
        train(model, opt, range(6))
        if rank == 1:
            inner.register_step_pre_hook(lambda *_: sys.exit("no memory"))
        train(model, opt, range(1))


def check_uninitialized() -> None:
    model, inner = build("fsdp")
    if rank == 1:
        model[1].weight.detach().to_local().fill_(3e38)  # what `to_empty` may leave behind
    peer.Optimizer(create_swarm("empty"), model, inner)


torch.set_num_threads(1)
folder = Path(sys.argv[1])
dist.init_process_group("gloo")
rank = dist.get_rank()
size = dist.get_world_size()
for case in sys.argv[2:]:
    globals()[f"check_{case}"]()
dist.destroy_process_group()
