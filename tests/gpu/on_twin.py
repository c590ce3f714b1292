"""Tests that need the device "twin" in their process; test_second_device.py runs them."""

import asyncio
import json
import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from click.testing import CliRunner

from peer.averaging.codec import CODECS
from peer.averaging.delta import Delta, SlicedModel
from peer.cli.main import group
from peer.errors import ConfigError, ProtocolError
from peer.lm.benchmark.runner import list_checks, run_check
from peer.lm.daemon.diagnostics import check_device
from peer.lm.device import choose_backend, choose_device
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.models.lora import LoraConfig
from peer.lm.training.evaluation import HeldOutComparison
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.placement import Placement
from peer.lm.training.trainer import Trainer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.optimizer import Optimizer
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.outer_step import outer_step
from peer.replica.state import State, Tensors, all_finite, shapes_of, size_of
from peer.replica.weights_lock import WeightsLock
from peer.replica.weights_view import WeightsView
from peer.run.definition import ExchangeConfig, Run
from peer.sampler import ShardSampler
from peer.statesync.blocks import BlockLayout
from peer.swarm import Swarm
from peer.system.home import Home
from tests.lm.local_training import LocalPeer, assert_equal, sequences, tiny
from tests.simulation.simulate_command import write_grid
from tests.support.memory_swarm import MemorySwarm, real_time_run
from tests.support.second_device import twin
from tests.support.second_device.machines import MACHINES
from tests.support.second_device.twin import CARD, COUNTS, leave_free
from tests.support.tensors import Pair

GPU: Any = twin
SEED = bytes(16)
RUN = real_time_run(rounds=10_000, exchange=ExchangeConfig(per_round=0))
TOO_LITTLE_BYTES = 400 << 20
"""Free memory with which a tiny model trains, but all of its state is offloaded."""
SMALL = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "vocab_size": 257}
QWEN3 = SMALL | {"model_type": "qwen3", "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 8}


@pytest.fixture(autouse=True)
def fresh_device(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr("peer.lm.models.loss.CHUNK_LOGITS", 32 * 257)
    before = dict(vars(CARD))
    yield
    vars(CARD).update(before)
    GPU.ALLOCATORS[0].fraction = 1.0


def trainer(
    optimizer: str, device: str = "auto", dtype: str = "auto", offloaded: bool = False, saved: State | None = None
) -> LocalPeer:
    """Return a trainer for a tiny GPT-2 with AdamW, or for a tiny Qwen3 with the gpt-125m settings."""
    run = tiny()
    if optimizer != "adamw":
        run = replace(run, config=QWEN3, inner=Manifest.preset("gpt-125m").with_optimizer(optimizer).inner)
    model = causal_lm.build_model(run.config, run.seed)
    parts = ("anchor",) if optimizer == "lordo" else ("anchor", "inner")
    placement = Placement(dict.fromkeys(parts if offloaded else (), tuple(causal_lm.trained_parameters(model))))
    gradients = GradientAccumulator(model, choose_backend(device, dtype, False), run.data.batch, 16)
    return LocalPeer(run, Trainer(run, gradients, sequences(run), placement), saved)


def saved_state(swarm: MemorySwarm, peer: str, name: str) -> State:
    return checkpoint.read(checkpoint_list.select(swarm.folder / peer, name).path, swarm.run.run_id).state


def test_device_refuses_what_cuda_refuses_and_detects_races(monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[str] = []
    monkeypatch.setattr(GPU, "_log_once", logged.append)
    here, there = torch.ones(4), torch.ones(4, device="twin")
    for wrong in (lambda: there + here, lambda: torch.equal(here, there), there.numpy):
        with pytest.raises((RuntimeError, TypeError), match="twin"):
            wrong()
    with GPU.stream(GPU.Stream()):
        there.sum()
    assert any(each.startswith("race") for each in logged)


@pytest.mark.parametrize(
    ("optimizer", "offloaded"), [("adamw", False), ("muon", False), ("lordo", False), ("muon", True)]
)
def test_a_bfloat16_step_has_one_host_sync_and_one_more_if_offloaded(optimizer: str, offloaded: bool) -> None:
    peer, operations = trainer(optimizer, offloaded=offloaded), set[str]()
    assert peer.train().trainer.gradients.backend.dtype is torch.bfloat16
    peer.train(2)  # the first step of a round is not followed by an outer step
    COUNTS.clear()
    CARD.before_op = operations.add
    peer.train()
    assert COUNTS["sync"].total() == 1 + offloaded, COUNTS["sync"]
    assert "_foreach_addcdiv_" in operations


def test_weights_on_the_cpu_are_compared_on_the_device() -> None:
    here, there = trainer("adamw", "cpu"), trainer("adamw")
    windows = np.arange(68).reshape(4, 17)
    comparison = HeldOutComparison(there.trainer.model, [windows], there.trainer.device)
    assert (
        comparison.add(here.state.weights)
        == comparison.average()
        == pytest.approx(here.trainer.gradients.loss(windows))
    )


def exchange(initiator: LocalPeer, responder: LocalPeer, codec: str) -> Delta:
    """Compute the delta of all slices on the peers' side streams, as the exchange driver does."""
    model = SlicedModel(shapes_of(initiator.state.weights), codec)
    layout = model.layout(range(model.count))
    first, second = (WeightsView(peer.state, peer.replica.lock) for peer in (initiator, responder))
    reply = b""
    for batch in layout.batches:
        with second.computing():
            sketch = batch.codec.sketch(second.read(batch.gather), SEED)
        with first.computing():
            encoded = batch.codec.encode(first.read(batch.gather), sketch, SEED)
        with second.computing():
            reply += batch.codec.reply(second.read(batch.gather), encoded, SEED)
    return Delta(layout, reply, SEED)


def flat(tensors: Tensors) -> torch.Tensor:
    return torch.cat([each.detach().cpu().flatten() for each in tensors.values()])


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("offloaded", [False, True])
def test_the_codec_runs_on_the_device_and_a_delta_does_not_block_the_host(codec: str, offloaded: bool) -> None:
    ahead = trainer("adamw", dtype="fp32", offloaded=offloaded).train(4)
    behind = trainer("adamw", dtype="fp32", offloaded=offloaded).train(2)
    before = flat(behind.state.weights)
    anchor = flat(behind.state.anchor)
    COUNTS.clear()
    delta = exchange(ahead, behind, codec)
    assert any(line.startswith("peer.averaging.codec") for line in COUNTS["op"])
    if codec == "modulo":
        assert COUNTS["down"].total() < before.nbytes / 2  # the weights themselves do not pass through the host

    COUNTS["sync"].clear()
    COUNTS["down"].clear()
    with behind.replica.lock.for_update():
        behind.replica.add_delta(delta, 1.0)
    assert not COUNTS["sync"] and not COUNTS["down"], COUNTS["sync"]

    after = flat(behind.state.weights)
    difference = flat(ahead.state.weights) - before
    assert (after - before - difference).norm() < 0.6 * difference.norm()
    assert_equal(flat(behind.state.anchor), anchor)
    behind.train()
    assert not COUNTS["race"]


def test_a_member_computes_and_applies_its_estimate_on_the_device() -> None:
    member, server = (trainer("adamw", dtype="fp32").train(steps) for steps in (2, 4))
    before = flat(member.state.weights)
    own, served = ({name: each.detach() for name, each in peer.state.weights.items()} for peer in (member, server))
    delta, _ = Pair(own, served, is_swapped=True, one_bit=True, encoder_pull=0.0).run().deltas
    COUNTS["sync"].clear()
    COUNTS["down"].clear()
    with member.replica.lock.for_update():
        member.replica.add_delta(delta, 1.0)
    assert not COUNTS["sync"] and not COUNTS["down"], COUNTS["sync"]
    target = flat(server.state.weights)
    assert (flat(member.state.weights) - target).norm() < 0.3 * (before - target).norm()


def open_swarm(home: Path) -> Swarm:
    return Swarm(Run("twin", rounds=4, inner_steps=2), home, network=MemoryNetwork(MemoryHub(), "ann"))


def test_buffers_that_a_forward_pass_replaces_are_read_only_after_they_have_been_computed(tmp_path: Path) -> None:
    model: Any = torch.nn.Linear(2, 2, device="twin")
    for name in ("queue", "scale"):
        model.register_buffer(name, torch.ones(2, device="twin"))
    with open_swarm(tmp_path) as swarm:
        Optimizer(swarm, model, torch.optim.SGD(model.parameters()), buffers={"queue": "local", "scale": "average"})
        parts = swarm.node.components
        assert parts is not None
        state = parts.replica.state
        COUNTS.clear()
        model.queue = model.queue + 1
        (*_, (queue,)) = parts.state_server._read(BlockLayout.of(state, is_exact=True), state, 0)
        model.scale.data = model.scale + 1
        parts.averager.view.norm(recompute=True)
        assert queue.tolist() == [2, 2] and not COUNTS["race"]


@pytest.mark.parametrize("change", [torch.float16, "cpu"])
def test_a_converted_model_is_read_only_after_it_has_been_converted_back(
    tmp_path: Path, change: torch.dtype | str
) -> None:
    model = torch.nn.Linear(2, 2, device="twin")
    with open_swarm(tmp_path) as swarm:
        opt = Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
        assert swarm.node.components is not None
        view = swarm.node.components.averager.view
        opt.step()
        norm = view.norm(recompute=True)
        model.to(change)
        with pytest.raises(ProtocolError, match="converted"):
            view.norm(recompute=True)
        COUNTS.clear()
        model.to("twin", torch.float32)
        assert view.norm(recompute=True) == pytest.approx(norm, rel=1e-2) and not COUNTS["race"]
        model.to(change)
    assert checkpoint_list.select(tmp_path, "latest").step == 1


def test_an_exchange_on_the_second_card_creates_no_context_on_the_first() -> None:
    CARD.count = 2
    weight = torch.ones(4, device="twin:1")
    view = WeightsView(State({"w": weight}), WeightsLock(weight.device))
    COUNTS.clear()
    assert view.norm() == 2
    assert set(COUNTS["context"]) == {"1"}


def test_a_default_device_moves_nothing_that_belongs_on_the_cpu(tmp_path: Path) -> None:
    for steps in (3, 8):  # with a restart
        with torch.device("twin"), open_swarm(tmp_path) as swarm:
            model = torch.nn.Linear(32, 32)
            opt = Optimizer(swarm, model, torch.optim.AdamW(model.parameters()), offload=True)
            assert sorted(ShardSampler(opt, range(4))) == [0, 1, 2, 3]
            while opt.progress.total_steps < steps:
                model(torch.ones(32)).sum().backward()
                opt.step()
            assert swarm.node.components is not None
            assert all(each.is_cpu for each in swarm.node.components.replica.state.anchor.values())
    assert swarm.is_one_model


def test_an_outer_step_does_not_block_the_host() -> None:
    peer = trainer("adamw").train(2)
    COUNTS.clear()
    outer_step(peer.state, gain=2.0, rate=0.5)
    assert COUNTS["op"] and not COUNTS["sync"]


def test_an_outer_step_moves_an_offloaded_anchor_once_in_each_direction() -> None:
    offloaded, resident = (trainer("muon", offloaded=each).train(2).state for each in (True, False))
    outer_step(resident, gain=2.0, rate=0.5)
    COUNTS.clear()
    outer_step(offloaded, gain=2.0, rate=0.5)
    assert COUNTS["up"].total() == COUNTS["down"].total() == size_of(offloaded.anchor)
    assert COUNTS["sync"].total() == len(offloaded.anchor)
    assert_equal(flat(offloaded.anchor), flat(resident.anchor))
    assert_equal(flat(offloaded.weights), flat(resident.weights))


def test_unsupported_gpu_is_skipped_and_the_reason_is_given() -> None:
    def launch(name: str) -> None:
        if "empty" not in name:
            raise RuntimeError("CUDA error: no kernel image is available for execution on the device")

    CARD.capability, CARD.before_op = (6, 1), launch
    assert choose_device("auto").type == "cpu"
    for name, level in (("auto", "warning"), ("twin", "error")):
        finding = check_device(name)
        assert finding.level == level and "has kernels for it" in finding.detail


@pytest.mark.parametrize(
    ("optimizer", "dtype", "offloaded"),
    [
        ("adamw", "fp16", True),
        ("lordo", "fp32", True),
        ("lordo", "bf16", False),
        ("muon", "fp32", True),
        ("muon", "bf16", False),
    ],
)
def test_training_resumes_on_the_device_and_matches_cpu_losses(optimizer: str, dtype: str, offloaded: bool) -> None:
    here = trainer(optimizer, "cpu").train(3)
    there = trainer(optimizer, "twin", dtype, offloaded, saved=trainer(optimizer, "cpu").train(3).leave())
    for peer in (here, there):
        peer.train(6)
    assert there.rounds[-1]["loss"] == pytest.approx(here.rounds[-1]["loss"], rel=1e-3 if dtype == "fp32" else 1e-2)


@pytest.mark.parametrize(("optimizer", "dtype", "offloaded"), [("adamw", "fp16", False), ("muon", "bf16", True)])
def test_training_survives_running_out_of_memory_in_the_optimizer(optimizer: str, dtype: str, offloaded: bool) -> None:
    def allocate(name: str) -> None:
        if name == failing and GPU.is_called_from("_update"):
            raise torch.OutOfMemoryError

    peer = trainer(optimizer, "twin", dtype, offloaded)
    peer.replica.set_round(1)  # the learning rate starts at zero
    CARD.before_op = allocate
    for failing in ("zeros_like", "", "_foreach_sqrt", ""):  # while the state is created, and while it is updated
        before = {name: weight.detach().cpu() for name, weight in peer.state.weights.items()}
        peer.train(1)
        assert failing or not any(weight.cpu().equal(before[name]) for name, weight in peer.state.weights.items())
    assert all(anchor.is_cpu for anchor in peer.state.anchor.values())
    assert all(each.is_cpu == offloaded for each in peer.replica.inner_state["exp_avg"].values())
    failing = "_foreach_sqrt"
    with pytest.raises(ConfigError, match="too little memory"):
        peer.train(10)
    assert all_finite(peer.state.weights)


@pytest.mark.parametrize("codec", CODECS)
async def test_running_out_of_memory_in_exchanges_only_postpones_them(tmp_path: Path, codec: Any) -> None:
    def allocate(name: str) -> None:
        if GPU.current_stream() is not training_stream:
            raise torch.OutOfMemoryError

    # Ann waits for Ben, who could not download her state during the fault.
    run = replace(real_time_run(rounds=10**6), peers=2)
    training_stream = GPU.current_stream()
    swarm = MemorySwarm(tmp_path, replace(run, exchange=replace(run.exchange, codec=codec)))
    CARD.before_op = allocate
    leave_free(TOO_LITTLE_BYTES)
    swarm.join("ann")
    swarm.join("ben")
    await swarm.until(lambda: any("out of memory" in each["detail"] for each in swarm.events("ann", "skip")))
    CARD.before_op = lambda name: None
    await swarm.until(lambda: swarm.events("ann", "exchange"))
    await swarm.train(1, "ann", "ben")
    reasons = {each["reason"] for name in ("ann", "ben") for each in swarm.events(name, "skip")}
    await swarm.stop()
    assert "lost" not in reasons and math.isfinite(swarm.events("ann", "round")[-1]["loss"])


@pytest.mark.parametrize("offloaded", [False, True])
async def test_a_daemon_validates_replaces_its_state_and_recovers_from_nan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, offloaded: bool
) -> None:
    monkeypatch.setattr("peer.replica.validator.VALIDATION_SHARE", math.inf)
    monkeypatch.setattr("peer.lm.daemon.setup.MAX_SEQUENCES", 4)
    if offloaded:
        leave_free(TOO_LITTLE_BYTES)
    swarm = MemorySwarm(tmp_path, replace(RUN, inner_steps=2))
    await swarm.join("ann", rounds=30, device="cpu")
    await swarm.join("ben", rounds=1)
    swarm.join("ann", device="cpu")
    await swarm.train(2, "ann")
    assert (await swarm.join("ben", rounds=1)).round > 30
    await swarm.stop()
    # On a busy machine, Ben falls behind during his first step, and his state is replaced once more.
    is_replaced_again = sum(each["replaced"] for each in swarm.events("ben", "state-decision")) > 1
    assert any("saved the previous weights (round 1)" in each for each in swarm.messages)
    assert saved_state(swarm, "ben", "replaced").round == 1 or is_replaced_again
    swarm = MemorySwarm(tmp_path, swarm.run)
    swarm.join("ben", checkpoint="best")
    for source in ("anchor", "checkpoint"):

        def spoil(_: object, source: str = source) -> None:
            state = swarm.node("ben").replica.state
            for tensors in [state.weights] if source == "anchor" else [state.weights, state.anchor]:
                next(iter(tensors.values())).detach().fill_(math.nan)

        await swarm.train(2, "ben")
        count = len(swarm.events("ben", "state-decision"))
        await swarm.node("ben").replica.queue.run(spoil)
        await swarm.until(lambda: swarm.events("ben", "state-decision")[count:])  # noqa: B023
        assert swarm.events("ben", "state-decision")[count]["source"] == source
    await swarm.join("joiner", rounds=1)
    await swarm.stop()
    assert swarm.events("joiner", "start")[0]["how"] == "caught-up"
    assert all_finite(saved_state(swarm, "ben", "best").weights)


@pytest.mark.parametrize("dtype", ["bf16", "fp16"])
async def test_a_16_bit_base_on_the_device_trains_with_a_float32_base_on_the_cpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, dtype: str
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path))
    model: Any = causal_lm.build_model(QWEN3, 0)
    model.save_pretrained(base := tmp_path / "base")
    swarm = MemorySwarm(
        tmp_path, real_time_run(rounds=1000, config=QWEN3, lora=LoraConfig(rank=4, files=()).with_files_of(base))
    )
    swarm.join("ann", init=base, dtype=dtype)
    await swarm.train(4, "ann")
    swarm.join("ben", device="cpu")
    await swarm.until(lambda: swarm.events("ann", "exchange"))
    await swarm.stop()
    assert swarm.events("ann", "round")[3]["loss"] < swarm.events("ann", "round")[0]["loss"]


def run_command(line: str) -> str:
    """Run `peer LINE` in this process, check that it uses the device, and return its output."""
    COUNTS.clear()
    result = CliRunner().invoke(group, line.split(), catch_exceptions=False)
    assert result.exit_code == 0 and COUNTS["op"], result.output
    return result.stdout


def test_eval_and_doctor(tmp_path: Path) -> None:
    async def train_one_round() -> None:
        await MemorySwarm(tmp_path, RUN).join("ann", rounds=1)

    asyncio.run(train_one_round())
    home = Home(tmp_path / "ann")
    home.manifest.write_text(RUN.to_toml())
    assert json.loads(run_command(f"eval {home.path} --json"))["loss"] < math.log(257)
    assert "twin" in run_command(f"doctor --home {home.path}")


def test_simulate_and_compare(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_grid(tmp_path, 16, 'inner = { optimizer = "muon" }\n')
    run_command("simulate compare grid.toml --jobs 1")
    Path("run.toml").write_text(RUN.to_toml())
    run_command("simulate --run run.toml --peers 2 --rounds 2 --inner-steps 1")


def run_benchmark_checks(folder: Path, *names: str) -> dict[str, str]:
    """Return the status of the checks of `peer benchmark` whose names begin with one of `names`."""
    checks = [
        each for each in list_checks(choose_backend("auto", compiled=False), "gpt-nano") if each[0].startswith(names)
    ]
    results = {name: run_check(check, folder / "check") for name, check in checks}
    print(results)
    return {name: result.status for name, result in results.items()}


@pytest.mark.release
def test_the_benchmark_passes_on_a_correct_device(tmp_path: Path) -> None:
    names = ("gradient", "adamw", "lordo", "muon", "offloading", "codec", "one-bit", "resuming")
    assert list(run_benchmark_checks(tmp_path, *names).values()) == ["pass"] * 11


@pytest.mark.release
@pytest.mark.parametrize(("is_limited", "status"), [(True, "pass"), (False, "fail")])
def test_the_benchmark_notices_if_the_allocator_has_no_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_limited: bool, status: str
) -> None:
    vars(CARD).update(vars(MACHINES["wsl2"]))
    leave_free(600 << 20)
    if not is_limited:
        monkeypatch.setattr(GPU.Allocator, "set_fraction", lambda allocator, fraction: None)
    assert run_benchmark_checks(tmp_path, "running out") == {"running out of memory": status}


@pytest.mark.release
@pytest.mark.parametrize(
    ("operation", "spoil", "check"),
    [
        ("_fft_c2c", lambda x: x.conj_physical(), "codec"),
        ("_fft_c2c", lambda x: x.conj_physical(), "one-bit"),
        ("baddbmm", lambda x: 1.5 * x, "muon"),
        ("_foreach_sqrt", lambda x: 1.01 * x, "adamw"),
        ("_to_copy", lambda x: x.bfloat16().half() if x.dtype == torch.float16 else x, "gradient in fp16"),
        ("mm", lambda x: x.bfloat16().to(x.dtype), "gradient in fp32"),
    ],
)
def test_the_benchmark_fails_if_the_device_computes_a_wrong_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, operation: str, spoil: Any, check: str
) -> None:
    run = GPU._run

    def run_wrongly(op: Any, *args: Any, **kwargs: Any) -> Any:
        result = run(op, *args, **kwargs)
        if op.overloadpacket.__name__ == operation:
            for each in GPU._tensors(result):
                if isinstance(each, GPU.TwinTensor):
                    each.numbers.copy_(spoil(each.numbers))
        return result

    monkeypatch.setattr(GPU, "_run", run_wrongly)
    assert list(run_benchmark_checks(tmp_path, check).values()) == ["fail"]
