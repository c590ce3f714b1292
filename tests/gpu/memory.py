"""GPU memory on the emulated machines, measured by the allocator of the device "twin"; see test_second_device.py."""

import gc
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from peer.errors import OutOfMemory
from peer.lm.device import choose_backend
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.training import gpu_memory
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.placement import free_gpu_bytes, place_state
from peer.lm.training.trainer import Trainer, clip_gradients
from peer.replica.replica import Replica
from peer.replica.state import shapes_of, state_of
from tests.lm.local_training import LocalPeer, assert_equal, sequences, tiny
from tests.support.messages import collect_messages
from tests.support.second_device import machines, twin
from tests.support.second_device.machines import GIB, MACHINES, MIB, game
from tests.support.second_device.twin import CARD, COUNTS, leave_free

GPU: Any = twin
DEVICE = GPU.ALLOCATORS[0]


@pytest.fixture(autouse=True)
def empty_card(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr("peer.system.memory.installed_bytes", lambda: 32 * 10**9)
    gpu_memory._open_gpu.cache_clear()  # The machine changes between tests.
    gc.collect()
    DEVICE.empty_cache()
    DEVICE.reset_peaks()
    DEVICE.fraction = 1.0
    before = dict(vars(CARD))
    yield
    vars(CARD).update(before)


def use_machine(name: str, **changes: Any) -> None:
    vars(CARD).update(vars(MACHINES[name]) | changes)
    COUNTS.clear()


def build_trainer(run: Manifest, model: torch.nn.Module) -> Trainer:
    """Place a model and its state as `peer join` does."""
    backend = choose_backend("auto", compiled=False)
    gradients = GradientAccumulator(model, backend, run.data.batch, run.data.sequence_length)
    placement = place_state(run, backend, shapes_of(causal_lm.trained_parameters(model)), free_gpu_bytes(backend))
    return Trainer(run, gradients, sequences(run), placement)


class RealSize:
    """Trains a preset at its real size, without the values of the tensors."""

    def __init__(self, preset: str) -> None:
        CARD.has_values = False
        self.run = Manifest.preset(preset)
        model = self.run.build_on_meta()
        for tensor in (*model.parameters(), *model.buffers()):  # `to_empty` would untie the embeddings.
            moved = torch.empty_like(tensor, device="twin")
            moved = torch.nn.Parameter(moved) if tensor.requires_grad else moved
            torch.utils.swap_tensors(tensor, moved)  # type: ignore[no-untyped-call]
        trainer = build_trainer(self.run, model)
        self.gradients = trainer.gradients
        self.replica = Replica(self.run, state_of(model), trainer.inner, trainer.offload)
        self.first_micro_batch = self.gradients.micro_batch
        for weight in self.replica.state.weights.values():
            weight.grad = torch.empty_like(weight)
        self.replica.step()  # allocates the optimizer's state
        self.gradients.zero_grad()

    def step(self) -> int:
        """Take a step of two micro-batches, the second of which begins with gradients. Return their size."""
        length = self.run.data.sequence_length
        self.gradients.accumulate(np.zeros((2 * self.gradients.micro_batch, length + 1), np.int64))
        clip_gradients(list(self.replica.state.weights.values()), 1.0)
        self.replica.step()
        self.gradients.zero_grad()
        return self.gradients.micro_batch


@pytest.mark.parametrize(("machine", "spills"), [("desktop", False), ("wsl2", True)])
def test_only_wsl2_spills_and_the_limit_prevents_it(
    monkeypatch: pytest.MonkeyPatch, machine: str, spills: bool
) -> None:
    def can_allocate(size_bytes: int) -> bool:
        try:
            torch.empty(size_bytes, dtype=torch.uint8, device="twin")
        except torch.OutOfMemoryError:
            return False
        DEVICE.empty_cache()
        return True

    monkeypatch.setattr(GPU, "_log_once", lambda line: None)
    use_machine(machine)
    CARD.has_values = False
    with game(3 * GIB):
        assert can_allocate(5 * GIB) == bool(COUNTS["spill"]) == spills
        gpu_memory.limit_allocator(torch.device("twin"))
        assert can_allocate(3 * GIB) and not can_allocate(4 * GIB)
    gpu_memory.limit_allocator(torch.device("twin"))
    assert can_allocate(6 * GIB)


@pytest.mark.parametrize(
    ("preset", "gigabytes"), [("gpt-125m", 8), ("gpt-350m", 12), ("gpt-720m", 8), ("gpt-720m", 24)]
)
def test_the_first_micro_batch_of_a_preset_fits_and_is_not_needlessly_small(preset: str, gigabytes: int) -> None:
    use_machine("wsl2", total_memory=gigabytes * GIB)
    messages = collect_messages()
    peer = RealSize(preset)
    assert peer.step() == peer.first_micro_batch and not COUNTS["spill"]
    print(
        f"{preset} on {gigabytes} GiB: micro-batch {peer.first_micro_batch}, peak {DEVICE.max_reserved / GIB:.2f} GiB"
    )
    assert bool(messages) == ((preset, gigabytes) == ("gpt-720m", 8))  # It needs gradient checkpointing.
    assert peer.first_micro_batch == 16 or DEVICE.max_reserved > 0.6 * (CARD.total_memory - CARD.desktop_bytes)


def test_an_amd_card_without_fused_attention_finds_a_micro_batch_that_fits() -> None:
    use_machine("amd")
    peer = RealSize("gpt-125m")
    assert peer.gradients.backend.dtype is torch.float16
    assert 1 < peer.step() < peer.first_micro_batch


@pytest.mark.parametrize("machine", ["desktop", "wsl2"])
def test_the_micro_batch_follows_a_game(monkeypatch: pytest.MonkeyPatch, machine: str) -> None:
    monkeypatch.setattr("peer.lm.training.gradient_accumulation.GROWTH_STEPS", 2)
    use_machine(machine, total_memory=10 * GIB)
    messages = collect_messages()
    peer = RealSize("gpt-125m")
    assert peer.step() == 8
    if machine == "desktop":
        DEVICE.empty_cache()  # as the daemon does when it pauses, which it cannot do for a game on Windows
    with game(7 * GIB // 2):
        assert peer.step() == 4
        assert machines.free_bytes(CARD, 0) > 0
    assert [peer.step(), peer.step()] == [4, 8]
    assert not messages and not COUNTS["spill"]  # No allocation has failed.


def test_a_peer_makes_room_for_a_second_one_on_its_card() -> None:
    use_machine("wsl2", total_memory=16 * GIB)
    peer = RealSize("gpt-125m")
    alone = peer.step()
    code = (
        "import torch; from peer.lm.training.gpu_memory import *; claim_share(torch.device('twin')); print(); input()"
    )
    with subprocess.Popen([sys.executable, "-uc", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as sibling:
        assert sibling.stdout is not None and sibling.stdout.readline()
        assert peer.step() < alone
        assert machines.free_bytes(CARD, 0) > DEVICE.reserved
        sibling.kill()


def tiny_peer(run: Manifest) -> LocalPeer:
    return LocalPeer(run, build_trainer(run, causal_lm.build_model(run.config, run.seed)))


def test_a_peer_waits_for_memory_that_a_game_has_taken_unless_it_has_never_trained(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("peer.lm.training.trainer.MEMORY_RETRY_S", 0.0)
    use_machine("wsl2")
    run = tiny()
    run = replace(run, config=run.config | {"n_embd": 256})  # The gradients must not fit into a cached segment.
    undisturbed, peer, new = tiny_peer(run).train(5), tiny_peer(run).train(2), tiny_peer(run)
    messages = collect_messages()
    with game(7 * GIB):
        for _ in range(3):
            peer.trainer.step(peer.optimizer)
        assert peer.state.step == 2
        with pytest.raises(OutOfMemory):
            new.train()
    assert sum("another program" in each for each in messages) == 1
    peer.train(3)
    assert peer.rounds[0]["loss"] == pytest.approx(undisturbed.rounds[0]["loss"], rel=1e-3)
    assert peer.state.step == 5 and peer.trainer.cursor == undisturbed.trainer.cursor


@pytest.mark.parametrize("pinnable_bytes", [0, 20_000])
def test_offloading_gives_the_same_weights_without_pinned_memory(pinnable_bytes: int) -> None:
    use_machine("wsl2")
    leave_free(400 * MIB)
    run = tiny(optimizer="muon")
    pinned = tiny_peer(run).train(4)
    CARD.pinnable_bytes = GPU.PINNED.allocated + pinnable_bytes
    pageable = tiny_peer(run).train(4)
    assert all(each.is_cpu and GPU.is_pinned(each) for each in pinned.state.anchor.values())
    assert all(each.is_cpu for each in pageable.state.anchor.values())
    assert not all(map(GPU.is_pinned, pageable.state.anchor.values()))
    for name, weight in pinned.state.weights.items():
        assert_equal(weight.cpu(), pageable.state.weights[name].cpu())
