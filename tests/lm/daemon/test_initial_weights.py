"""Runs initialized from a model folder: in a swarm, in the manifest, and in a peer's home."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.lm.daemon.local_swarm import swarm_manifest
from peer.lm.daemon.run_choice import choose_run
from peer.lm.export.model_folder import write_hf_folder
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, configs, tokenizer
from peer.simulation.config import experiment
from tests.lm.architectures import ARCHITECTURES
from tests.support.memory_swarm import MemorySwarm, saved_state, tiny_run
from tests.support.process_swarm import Processes, run_peer

pytestmark = pytest.mark.virtual


def write_folder(path: Path, kind: str = "roformer", seed: int = 7) -> Path:
    """Write a model whose frozen values cannot be derived from its config."""
    config = {"model_type": kind} | ARCHITECTURES[kind]
    model = causal_lm.build_model(config, seed)
    with torch.no_grad():
        for tensor in causal_lm.fixed_tensors(model).values():
            tensor.add_(0.25)
    tensors = causal_lm.trained_parameters(model) | causal_lm.fixed_tensors(model)
    write_hf_folder(tensors, config, tokenizer.load_tokenizer("bytes"), path)
    return path


def run_from(folder: Path) -> Manifest:
    """Return a run that starts from a folder and is as fast as the tiny run."""
    run, tiny = choose_run(Config(model="", init=folder)), tiny_run(rounds=100_000)
    assert run.init_hash == causal_lm.weights_hash_of_folder(folder, run.config)
    run = replace(run, tokenizer="bytes")  # the folder's copy is deleted with the folder
    return replace(
        run, rounds=tiny.rounds, inner_steps=tiny.inner_steps, data=tiny.data, exchange=tiny.exchange
    ).check()


# ---------------------------------------------------------------- in a swarm


@pytest.mark.slow
async def test_a_peer_starts_from_the_folder_and_does_not_need_it_afterwards(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "folder")
    run = run_from(folder)
    model = causal_lm.read_weights(folder, run.config)
    weights, fixed = causal_lm.trained_parameters(model), causal_lm.fixed_tensors(model)
    swarm = MemorySwarm(tmp_path / "swarm", run)
    await swarm.join("ann", init=folder, rounds=1)
    state = saved_state(swarm, "ann")
    assert state.init_hash == run.init_hash
    assert all(torch.equal(state.fixed[name], tensor) for name, tensor in fixed.items())
    moved = sum(float((state.weights[name] - weight.detach()).norm() ** 2) for name, weight in weights.items())
    size = sum(float(weight.detach().norm() ** 2) for weight in weights.values())
    assert 0 < moved < 0.05 * size  # one round away from the folder's; for random weights it would be 2 size
    shutil.rmtree(folder)
    for init in (None, folder):
        await swarm.join("ann", rounds=1, init=init)
        assert swarm.events("ann", "start")[-1]["how"] == "resumed"
    assert all(torch.equal(saved_state(swarm, "ann").fixed[name], tensor) for name, tensor in fixed.items())


@pytest.mark.slow
async def test_peer_without_the_folder_downloads_the_full_model_even_in_round_0(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "folder")
    run = replace(run_from(folder), inner_steps=10**6)  # round 1 is never reached
    model = causal_lm.read_weights(folder, run.config)
    swarm = MemorySwarm(tmp_path / "swarm", run)
    swarm.join("ann", init=folder)
    await swarm.until(lambda: swarm.events("ann", "start"))
    swarm.join("ben")
    await swarm.until(lambda: swarm.events("ben", "start"))
    start = swarm.events("ben", "start")[0]
    assert (start["how"], start["round"]) == ("caught-up", 0)
    anchor, weights = swarm.node("ben").replica.state.anchor, causal_lm.trained_parameters(model)
    assert all(torch.allclose(anchor[name], weight, atol=2e-3) for name, weight in weights.items())  # in the warm-up
    await swarm.stop()
    state = saved_state(swarm, "ben")
    assert state.init_hash == run.init_hash
    assert all(torch.equal(state.fixed[name], tensor) for name, tensor in causal_lm.fixed_tensors(model).items())


@pytest.mark.slow
async def test_a_peer_without_the_folder_searches_until_another_one_trains(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "folder", "llama")
    swarm = MemorySwarm(tmp_path / "swarm", run_from(folder))
    swarm.join("ben")
    await asyncio.sleep(10)
    swarm.join("ann", init=folder)
    await swarm.train(1, "ben")
    assert swarm.events("ben", "start")[0]["how"] == "caught-up"
    assert (await swarm.stop())["ben"].reason == "signal"


async def test_missing_folder_without_other_peers_is_an_actionable_error(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path / "swarm", run_from(write_folder(tmp_path / "folder", "llama")))
    with pytest.raises(ConfigError, match=r"known peers: 0.* --init"):
        await swarm.join("ben")
    assert not swarm.events("ben", "round")
    assert not (tmp_path / "swarm" / "ben" / "checkpoints").exists()


async def test_folder_with_different_weights_is_refused(tmp_path: Path) -> None:
    run = run_from(write_folder(tmp_path / "folder", "llama"))
    other = write_folder(tmp_path / "other", "llama", seed=8)
    swarm = MemorySwarm(tmp_path / "swarm", run)
    with pytest.raises(ConfigError, match=rf"{other}.*hash.*{run.init_hash:.12}"):
        await swarm.join("ann", init=other)


@pytest.mark.slow
async def test_frozen_values_that_a_donor_changed_are_refused(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "folder")
    swarm = MemorySwarm(tmp_path / "swarm", run_from(folder))
    swarm.join("ann", init=folder)
    await swarm.train(1, "ann")
    served = swarm.node("ann").replica.state.fixed  # The donor's own model is unchanged, or it would stop.
    served.update({name: tensor + 1e-3 for name, tensor in served.items()})
    with pytest.raises(ConfigError, match="known peers: 1"):
        await swarm.join("ben")
    assert swarm.events("ben", "skip")[0]["detail"].startswith("init-hash: ")
    await swarm.peers["ann"].stop()


@pytest.mark.realtime
def test_the_same_command_resumes_when_the_folder_is_gone(processes: Processes) -> None:
    folder, home, out = (processes.folder / name for name in ("folder", "home", "out"))
    write_folder(folder)
    fixed = causal_lm.fixed_tensors(causal_lm.read_weights(folder, configs.resolve_config(str(folder))))
    for how in ("fresh-alone", "resumed"):
        run_peer("join", "--init", folder, "--rounds", "1", "--device", "cpu", "--home", home, "--no-lan")
        shutil.rmtree(folder, ignore_errors=True)
        assert processes.events("home", "start")[-1]["how"] == how
    run_peer("export", out, "--home", home)
    exported = AutoModelForCausalLM.from_pretrained(out).state_dict()
    assert all(torch.equal(exported[name], tensor) for name, tensor in fixed.items())


# ---------------------------------------------------------------- the manifest and the home


def test_run_includes_the_hash_and_the_tokenizer_of_the_folder(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "folder", "llama")
    run = choose_run(Config(model="", init=folder))
    assert Path(run.tokenizer) == folder / "tokenizer.json"
    assert Manifest.parse(run.to_toml()).run_id == run.run_id
    other = choose_run(Config(model="", init=write_folder(tmp_path / "other", "llama", seed=8)))
    assert other.run_id != run.run_id
    assert replace(other, init_hash=run.init_hash, init=run.init).run_id == run.run_id
    assert choose_run(Config(model="", inner="muon", init=folder)).inner.optimizer == "muon"
    assert run.inner.lr == pytest.approx(Manifest.preset("gpt-nano").inner.lr / 10)
    named = choose_run(Config(model=str(folder / "config.json"), init=folder))
    assert named.run_id == run.run_id


def test_folder_is_refused_for_a_randomly_initialized_run(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text('model = "gpt-nano"\n')
    with pytest.raises(ConfigError, match="omit --init"):
        choose_run(Config(run=tmp_path / "run.toml", model="", init=tmp_path))


def test_swarm_and_the_simulator_need_the_folder(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "folder", "llama")
    run = choose_run(Config(model="", init=folder))
    (tmp_path / "run.toml").write_text(run.to_toml())
    assert swarm_manifest("", 2, file=tmp_path / "run.toml", init=folder).init_hash == run.init_hash
    assert swarm_manifest("", 2, init=folder).init_hash == run.init_hash
    with pytest.raises(ConfigError, match=r"pretrained.*--init"):
        swarm_manifest("", 2, file=tmp_path / "run.toml")
    with pytest.raises(ConfigError, match="specify them with init"):
        experiment("one", None, {"run": str(tmp_path / "run.toml")})


@pytest.mark.parametrize("init", ["0" * 63, "A" * 64])
def test_an_invalid_hash_is_refused(init: str) -> None:
    with pytest.raises(ConfigError, match="init_hash is"):
        Manifest.parse(f'model = "gpt-nano"\ninit_hash = "{init}"\n')


def test_weights_of_a_different_model_are_refused(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "folder", "llama")
    with pytest.raises(ConfigError, match=r"'lm_head.weight' has shape \(257, 16\), not \(257, 128\)"):
        choose_run(Config(model="gpt-nano", init=folder))


def test_a_folder_defines_a_new_run_and_a_home_keeps_its_own(tmp_path: Path) -> None:
    config = Config.load({"home": str(tmp_path), "init": "somewhere"})
    assert (config.model, config.run, config.init) == ("", None, Path("somewhere"))
    (tmp_path / "run.toml").write_text('model = "gpt-nano"\n')
    again = Config.load({"home": str(tmp_path), "init": "somewhere"})
    assert (again.run, again.init) == (tmp_path / "run.toml", Path("somewhere"))
    (tmp_path / "config.toml").write_text('init = "weights"\n')
    assert Config.load({"home": str(tmp_path)}).init == tmp_path / "weights"
