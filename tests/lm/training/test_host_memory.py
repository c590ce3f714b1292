"""`peer.lm.training.host_memory`: the CPU memory that a run needs, and what a machine that is too small is told."""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from click.testing import CliRunner

from peer.averaging.delta import SlicedModel
from peer.cli import export
from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.lm.daemon.diagnostics import Finding, check_memory, check_swarm
from peer.lm.daemon.startup import open_run
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models.causal_lm import trained_parameters
from peer.lm.models.lora import LoraConfig
from peer.lm.models.tokenizer import load_tokenizer
from peer.lm.training.host_memory import export_need, training_need
from peer.net.memory_network import MemoryNetwork
from peer.replica.state import shapes_of
from peer.system.home import Home
from peer.system.units import size
from tests.lm.fake_huggingface_hub import FakeHub
from tests.lm.local_training import LocalPeer, tiny
from tests.support.memory_swarm import MemorySwarm, tiny_run
from tests.support.small_machine import set_memory

CPU = Backend(torch.device("cpu"))
GPU = Backend(torch.device("cuda"), torch.bfloat16)

HUGE = tiny_run(config=tiny_run().config | {"n_embd": 2**19})
"""A run with 3 trillion parameters."""


@pytest.mark.parametrize("optimizer", ["adamw", "muon", "lordo"])
def test_the_estimate_for_a_cpu_counts_the_tensors_of_a_real_peer(optimizer: str) -> None:
    run = tiny(optimizer=optimizer)
    replica = LocalPeer(run).train().replica
    weights_bytes = sum(each.nbytes for each in replica.state.weights.values())
    parts = training_need(run, CPU).parts
    assert parts["weights"] == weights_bytes
    assert parts["anchor and optimizer state"] == pytest.approx(weights_bytes + replica.optimizer_bytes, abs=100)


def test_the_estimate_covers_what_a_member_holds_while_it_exchanges_with_a_server() -> None:
    run = Manifest.preset("gpt-10m")
    model = SlicedModel(shapes_of(trained_parameters(run.build_on_meta())), run.exchange.codec)
    layout = model.layout(range(model.count), is_one_bit=True)
    held_bytes = sum(layout.leg_bytes) + sum(each.select_own_part(b"", b"")[0].leg_bytes[2] for each in layout.batches)
    assert held_bytes < training_need(run, CPU).parts["exchanges"] < 1.5 * held_bytes


@pytest.mark.slow
def test_gpt_720m_fits_a_pc_with_16_gb_and_a_smaller_gpu_needs_more(monkeypatch: pytest.MonkeyPatch) -> None:
    set_memory(monkeypatch, 16e9, 12e9)
    run = Manifest.preset("gpt-720m")
    large, small = (training_need(run, GPU, gpu_bytes=gpu_bytes) for gpu_bytes in (23 << 30, 11 << 30))
    assert large.total_bytes < small.total_bytes
    assert large.total_bytes < 12e9
    assert export_need(run, from_swarm=True, has_gpu=True).total_bytes < 12e9


@pytest.mark.parametrize(
    ("total", "available", "swap", "level"),
    [(16e9, 12e9, 0, "ok"), (16e9, 0, 0, "warning"), (1e9, 0, 8e9, "warning"), (0.5e9, 0.5e9, 0, "error")],
)
def test_a_small_machine_is_refused_and_a_busy_one_is_warned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, total: float, available: float, swap: float, level: str
) -> None:
    set_memory(monkeypatch, total, available, swap)
    monkeypatch.setattr("psutil.Process.memory_info", lambda _: SimpleNamespace(rss=0))
    finding = check_memory(tiny(), Config(home=tmp_path, device="cpu"))
    assert finding.level == level
    assert size(training_need(tiny(), CPU).total_bytes) in finding.detail


@pytest.mark.parametrize(
    ("model", "gpu_gb", "level"), [("gpt-125m", 8, "ok"), ("gpt-720m", 12, "ok"), ("gpt-720m", 6, "warning")]
)
@pytest.mark.slow
def test_a_gpu_that_is_too_small_is_warned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model: str, gpu_gb: int, level: str
) -> None:
    set_memory(monkeypatch, 32e9, 32e9)
    monkeypatch.setattr("peer.lm.daemon.diagnostics.choose_backend", lambda *_: GPU)
    monkeypatch.setattr("torch.cuda.get_device_properties", lambda _: SimpleNamespace(total_memory=gpu_gb * 2**30))
    finding = check_memory(Manifest.preset(model), Config(home=tmp_path))
    assert (finding.level, "GPU memory" in finding.detail) == (level, level == "warning")


@pytest.mark.virtual
async def test_a_daemon_refuses_a_model_that_is_too_large_before_it_builds_or_downloads_it(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, HUGE)
    with pytest.raises(ConfigError, match=r"needs about .* TB of RAM.*smaller model"):
        await swarm.join("ann", device="cpu")
    assert not swarm.events("ann", "start")


def test_a_base_model_that_is_too_large_is_not_downloaded(tmp_path: Path) -> None:
    files = (("config.json", 1, ""), ("model.safetensors", 10**13, ""))
    run = replace(HUGE, lora=LoraConfig(rank=1, base=f"hf:owner/name@{'0' * 40}", files=files))
    home = Home(tmp_path)
    home.create()
    run.store(home)
    config = Config(home=tmp_path, run=home.manifest, model="", device="cpu")
    with pytest.raises(ConfigError, match="TB of RAM"), open_run(config, home, {}, bool):
        pass


@pytest.mark.parametrize("rank", [None, 1])
def test_a_new_run_is_refused_from_its_config_alone(rank: int | None, fake_hub: FakeHub, tmp_path: Path) -> None:
    load_tokenizer("bytes").save(folder := fake_hub.folder / "some/giant")
    (folder / "config.json").write_text(json.dumps(HUGE.config | {"n_embd": 2**16, "n_inner": 2**20, "n_layer": 16}))
    (folder / "model.safetensors").write_bytes(bytes(1_000_000))
    config = Config(home=tmp_path / "home", init=Path("hf:some/giant"), lora=rank, model="", device="cpu")
    with pytest.raises(ConfigError, match="TB of RAM"), open_run(config, Home(config.home), {}, bool):
        pass
    assert 0 < fake_hub.sent_bytes < 100_000


@pytest.mark.virtual
async def test_the_plan_the_doctor_and_the_export_state_the_need(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = replace(tiny_run(rounds=10**6), config=tiny_run().config | {"n_inner": 128})
    swarm = MemorySwarm(tmp_path, run)
    swarm.join("ann", device="cpu")
    await swarm.train(1, "ann")
    network = MemoryNetwork(swarm.hub, "doctor")
    await network.start(lambda stream: stream.close())
    findings: list[Finding] = []
    link = run.link()
    with monkeypatch.context() as patched:
        patched.setattr("peer.system.files.free_bytes", lambda _: 1000)
        patched.setattr("peer.system.files.MIN_FREE_BYTES", 0)
        await check_swarm(network, Config(home=tmp_path / "new", link=link, model="", device="cpu"), findings.append)
    await swarm.stop()
    need = f"needs about {size(training_need(run, CPU).total_bytes)}"
    assert any(need in message for message in swarm.messages if message.startswith("plan:"))
    assert [need in each.detail for each in findings if each.check == "memory"] == [True]
    assert [each.level for each in findings if each.check == "disk"] == ["warning"]

    set_memory(monkeypatch, 0.5e9, 0.5e9)
    arguments = [str(tmp_path / "out"), "--home", str(tmp_path / "ann"), "--swarm"]
    with pytest.raises(ConfigError, match=r"exporting .* of RAM"):
        CliRunner().invoke(export.command, arguments, catch_exceptions=False)
