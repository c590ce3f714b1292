"""CPU offloading: placement, identical results, and memory estimates."""

from typing import Any

import pytest
import torch
from torch import Tensor
from torch.profiler import ProfilerActivity, profile

from peer.lm.models import causal_lm
from peer.lm.models.configs import resolve_config
from peer.lm.optim.orthogonalization import is_hidden_matrix
from peer.lm.training import placement
from peer.lm.training.placement import Placement, choose_placement, pass_bytes, state_sizes
from peer.lm.training.trainer import Trainer
from peer.replica.state import State, shapes_of
from tests.lm.local_training import (
    LocalPeer,
    assert_equal,
    gradients,
    sequences,
    tiny,
)

OPTIMIZERS = ("adamw", "muon", "lordo")
SIZES = {"anchor": {"a": 32, "b": 8}, "inner": {"a": 64, "b": 16}}


@pytest.mark.parametrize(
    ("gpu", "host", "moved", "missing", "why"),
    [
        (220, 900, {}, 0, "training needs 220 B, and the GPU has 220 B free"),
        (219, 900, {"anchor": "a"}, 0, "free; 32 B of anchor state is offloaded to the CPU"),
        (180, 900, {"anchor": "ab"}, 0, "free; 40 B of anchor state is offloaded to the CPU"),
        (179, 900, {"anchor": "ab", "inner": "a"}, 0, "CPU; 64 B of inner state is offloaded to the CPU"),
        (90, 900, {"anchor": "ab", "inner": "ab"}, 10, "; 10 B more is needed"),
        (100, 41, {"anchor": "ab"}, 80, "; 80 B more is needed"),
    ],
)
def test_offloading_is_minimal_and_in_priority_order(
    gpu: int, host: int, moved: dict[str, str], missing: int, why: str
) -> None:
    found = choose_placement(SIZES, needed_bytes=100, gpu_bytes=gpu, host_bytes=host)
    assert found.moved == {part: list(names) for part, names in moved.items()}
    assert found.missing_bytes == missing
    assert found.reason.endswith(why)


def test_offloading_accounts_for_pinned_memory_rounding() -> None:
    sizes = {"anchor": {"a": 33}}
    assert choose_placement(sizes, 0, gpu_bytes=0, host_bytes=63).missing_bytes == 33
    assert choose_placement(sizes, 0, gpu_bytes=0, host_bytes=64).missing_bytes == 0


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_offloading_gives_bitwise_identical_weights(optimizer: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    run = tiny(optimizer=optimizer)
    here = LocalPeer(run, Trainer(run, gradients(run), sequences(run)))
    here.train(7)
    monkeypatch.setattr(placement, "PART", 1000)  # several chunks, even for such a small model
    names = [name for name, shape in shapes_of(here.state.weights).items() if not is_hidden_matrix(name, shape)]
    moved = names if optimizer == "lordo" else list(here.state.weights)

    def start(offloaded: dict[str, list[str]], saved: State | None = None) -> LocalPeer:
        return LocalPeer(run, Trainer(run, gradients(run), sequences(run), Placement(offloaded)), saved)

    there = start(dict.fromkeys(SIZES, moved)).train(3)
    resumed = start({"inner": moved[::2]}, start(dict.fromkeys(SIZES, moved)).train(3).leave())
    for other in (there, resumed):
        other.train(4)
        assert_equal(here.state.weights, other.state.weights)
        assert_equal(here.state.anchor, other.state.anchor)
        for slot, tensors in here.replica.inner_state.items():
            assert_equal(tensors, other.replica.inner_state[slot])


# ---------------------------------------------------------------- memory estimates


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_inner_optimizer_state_size_matches_its_tensors(optimizer: Any) -> None:
    run = tiny(optimizer=optimizer)
    replica = LocalPeer(run).train().replica
    sizes, counters = state_sizes(run.inner, shapes_of(replica.state.weights)), replica.inner_state["step"]
    assert sum((sizes["inner"] | sizes["resident"]).values()) == replica.optimizer_bytes - 4 * len(counters)


@pytest.mark.parametrize(("sequences", "dtype"), [(1, torch.float32), (2, torch.bfloat16)])
def test_the_estimated_memory_of_a_pass_is_a_close_upper_bound(sequences: int, dtype: torch.dtype) -> None:
    config, length = resolve_config("gpt-nano") | {"n_embd": 64}, 64
    model = causal_lm.build_model(config, 0)
    tokens = torch.zeros(sequences, length, dtype=torch.int64)
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as allocator:
        for _ in range(2):  # the second pass starts with gradients
            with torch.autocast("cpu", dtype, enabled=dtype is not torch.float32):
                loss: Tensor = causal_lm.loss(model, tokens, tokens)
            loss.backward()  # type: ignore[no-untyped-call]
    events: Any = allocator.profiler.kineto_results.events()
    allocated = peak = 0
    for event in sorted((each for each in events if each.name() == "[memory]"), key=lambda each: each.start_ns()):
        allocated += event.nbytes()
        peak = max(peak, allocated)
    shapes = shapes_of(causal_lm.trained_parameters(model))
    assert peak <= pass_bytes(config, shapes, sequences * length, dtype, checkpointing=False) <= 1.4 * peak
