"""The presets' recipe: initial weights, the padded vocabulary, and what other runs inherit from it."""

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.lm.daemon.run_choice import choose_run
from peer.lm.export.model_folder import write_hf_folder
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, configs
from peer.lm.models.generation import generate_text
from peer.lm.models.tokenizer import load_tokenizer
from peer.lm.optim.config import InnerConfig

BYTES = load_tokenizer("bytes")
SMALL = configs.resolve_config("gpt-10m") | {
    "num_hidden_layers": 2,
    "hidden_size": 48,
    "intermediate_size": 96,
    "vocab_size": 512,
    "bos_token_id": 256,
    "eos_token_id": 256,
}


def test_initial_weights_do_not_depend_on_the_draws_for_other_tensors() -> None:
    model = causal_lm.build_model(SMALL, 3).state_dict()
    other = causal_lm.build_model(SMALL | {"vocab_size": 300, "attention_bias": True}, 3).state_dict()
    assert all(torch.equal(weight, other[name]) for name, weight in model.items() if "layers" in name)
    both_seeds = [weight for seed in (3, 4) for weight in causal_lm.build_model(SMALL, seed).parameters()]
    firsts = [weight[0, 0].item() for weight in both_seeds if weight.ndim == 2]
    assert len(set(firsts)) == len(firsts)


def test_initial_weights_are_scaled_by_fan_in_and_depth() -> None:
    weights = causal_lm.build_model(SMALL, 0).state_dict()
    expected = {"embed_tokens": 1 / 12, "layers.0.mlp.up_proj": 1 / 12, "layers.1.mlp.down_proj": 1 / 34, "norm": 0}
    assert {name: weights[f"model.{name}.weight"].std().item() for name in expected} == pytest.approx(
        expected, rel=0.05
    )


@pytest.mark.parametrize("change", [{configs.INIT_KEY: "other"}, {"model_type": "gpt2"}])
def test_an_unknown_initialization_is_refused(change: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match="remove it from the config"):
        causal_lm.build_model(SMALL | change, 0)


@pytest.mark.parametrize("name", ["adamw", "lordo", "muon"])
def test_every_optimizer_trains_the_architecture_with_the_presets_settings(name: str) -> None:
    model = causal_lm.build_model(SMALL, 0)
    optimizer = choose_run(Config(model="gpt-10m", inner=name)).inner.build(causal_lm.trained_parameters(model))
    tokens, losses = torch.tensor([list(b"Call me Ishmael.")]), []
    for _ in range(20):
        loss = causal_lm.loss(model, tokens[:, :-1], tokens[:, 1:])
        torch.autograd.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    assert losses[0] == pytest.approx(math.log(512), abs=0.5)
    assert losses[-1] < losses[0] / 2


def test_padding_is_not_generated_even_if_it_is_most_likely(tmp_path: Path) -> None:
    model: Any = causal_lm.build_model(SMALL, 0)
    embeddings = model.lm_head.weight.data
    embeddings[ord("a")] *= 10
    embeddings[300] = 2 * embeddings[ord("a")]
    prompt = torch.tensor([[ord("a")]])
    assert model(prompt).logits.argmax() == 300
    assert "".join(generate_text(model, BYTES, "a", context=16, tokens=3, temperature=0)) == "aaa"
    write_hf_folder(dict(model.named_parameters()), SMALL, BYTES, tmp_path)
    exported: Any = AutoModelForCausalLM.from_pretrained(tmp_path)
    torch.testing.assert_close(exported(prompt).logits, model(prompt).logits)
    assert exported.generate(prompt, max_new_tokens=3)[0].tolist() == list(b"aaaa")
    assert BYTES.decode([ord("a"), 300]) == "a"


def test_a_config_inherits_the_current_recipe_and_fine_tuning_uses_plain_adamw(tmp_path: Path) -> None:
    like_gpt2 = configs.resolve_config(configs.BASELINE) | {"n_positions": 512}
    assert Manifest.preset(json.dumps(like_gpt2)).inner == Manifest.preset("gpt-125m").inner
    config = SMALL | {"hidden_size": 80, "vocab_size": 50304}
    write_hf_folder(dict(causal_lm.build_model(config, 0).named_parameters()), config, BYTES, tmp_path)
    assert Manifest.from_folder(tmp_path).inner.optimizer == "muon"
    assert define_fine_tuning(tmp_path).inner == InnerConfig(optimizer="adamw", lr=1e-4, beta1=0.5)
