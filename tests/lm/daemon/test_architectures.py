"""Causal language models of several architectures: two peers train, converge, resume and export."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from peer.lm.export.model_folder import write_hf_folder
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, tokenizer
from peer.lm.training.evaluation import WeightSpread
from peer.replica.state import State, hash_frozen, state_of
from tests.lm.architectures import ARCHITECTURES
from tests.support.memory_swarm import MemorySwarm, saved_state, tiny_run

pytestmark = pytest.mark.virtual

INNER = {"llama": "muon", "qwen3_moe": "muon", "mixtral": "lordo", "roformer": "lordo"}
"""The architectures that are trained with another optimizer than AdamW."""

FIXED = {
    "deepseek_v3": ["model.layers.1.mlp.gate.e_score_correction_bias"],
    "roformer": ["roformer.encoder.embed_positions.weight"],
}


def run_with(kind: str, inner: str = "adamw", **changes: Any) -> Manifest:
    run = tiny_run(config={"model_type": kind} | ARCHITECTURES[kind], **changes)
    return run.with_optimizer(inner)


def assert_same_logits_when_exported(state: State, run: Manifest, out: Path) -> None:
    """Compare the model that transformers loads from an export with a model that holds a state's weights."""
    write_hf_folder(state.model_tensors, run.config, tokenizer.load_tokenizer("bytes"), out)
    theirs = AutoModelForCausalLM.from_pretrained(out)
    ours = causal_lm.build_model(run.config, run.seed).eval()
    with torch.no_grad():
        for name, tensor in state_of(ours).model_tensors.items():
            tensor.copy_(state.model_tensors[name])
        tokens = torch.arange(24).view(2, 12) * 10
        assert torch.equal(theirs(tokens).logits, ours(tokens).logits)


def has_learned(swarm: MemorySwarm, name: str) -> bool:
    """Return whether a peer's loss has fallen by 0.5 nats since the first round."""
    rounds = swarm.events(name, "round")
    return bool(rounds) and rounds[-1]["loss"] < swarm.events("ann", "round")[0]["loss"] - 0.5


def divergence(*states: State) -> float:
    spread = WeightSpread()
    for state in states:
        spread.add(state.weights)
    assert spread.divergence is not None
    return spread.divergence


def stop_learning(swarm: MemorySwarm) -> None:
    """Set the learning rate to almost 0, so that only exchanges change the divergence."""
    for name in swarm.peers:
        for group in swarm.node(name).replica.optimizer.param_groups:
            group["lr"] = 1e-9


@pytest.mark.slow
@pytest.mark.parametrize("kind", ARCHITECTURES)
async def test_two_peers_train_converge_resume_and_export(kind: str, tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, run_with(kind, INNER.get(kind, "adamw"), rounds=1000))
    await swarm.join("ann", rounds=2)
    before = saved_state(swarm, "ann")
    for name in ("ann", "ben"):
        swarm.join(name)
    await swarm.until(lambda: has_learned(swarm, "ann") and has_learned(swarm, "ben"))
    start = swarm.events("ann", "start")[-1]
    assert (start["how"], start["round"], before.round) == ("resumed", 2, 2)
    stop_learning(swarm)
    live = [swarm.node(name).replica.state for name in swarm.peers]
    await swarm.until(lambda: divergence(*live) < 0.01)
    await swarm.stop()
    after = saved_state(swarm, "ann")
    assert [*after.fixed, *after.buffers] == FIXED.get(kind, [])
    assert_same_logits_when_exported(after, swarm.run, tmp_path / "out")


@pytest.mark.parametrize("kind", FIXED)
@pytest.mark.slow
async def test_frozen_tensors_are_saved_and_sent_to_joiners_but_not_trained_or_exchanged(
    kind: str, tmp_path: Path
) -> None:
    swarm = MemorySwarm(tmp_path, run_with(kind, rounds=400))
    swarm.join("ann")
    await swarm.train(2, "ann")
    live = swarm.node("ann").replica.state
    (name,) = FIXED[kind]
    assert [*live.fixed, *live.buffers] == [name]
    kept = [live.weights, live.anchor]
    assert not any(name in tensors for tensors in kept)
    swarm.join("ben")
    await swarm.until(lambda: len(swarm.events("ben", "exchange")) >= 2)
    await swarm.stop()
    first = causal_lm.build_model(swarm.run.config, swarm.run.seed).state_dict()
    for peer in ("ann", "ben"):
        state = saved_state(swarm, peer)
        assert torch.equal(state.model_tensors[name], first[name])
        assert state.init_hash[64:] == hash_frozen(state)


@pytest.mark.parametrize("kind", ["llama", "mixtral"])
def test_a_preset_for_a_config_file_has_a_tokenizer_and_a_length_that_fit(kind: str, tmp_path: Path) -> None:
    path = tmp_path / "config.json"
    path.write_text(json.dumps({"model_type": kind} | ARCHITECTURES[kind]))
    run = Manifest.preset(str(path))
    assert (run.name, run.tokenizer, run.data.sequence_length) == (kind, "bytes", 32)
    causal_lm.check_tokenizer_fits(
        run.config, tokenizer.load_tokenizer(run.tokenizer).vocabulary_size, run.data.sequence_length
    )
    nano = Manifest.preset("gpt-nano").with_max_speed(run.exchange.max_speed)  # The bound follows the size.
    assert replace(run, name=nano.name, model=nano.model, config=nano.config, data=nano.data) == nano
