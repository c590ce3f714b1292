"""A config whose model cannot run is refused before it becomes a run, and no other config is."""

import json
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from peer.errors import ConfigError
from peer.lm.models import causal_lm, trial_run
from peer.lm.models.trial_run import check_model_runs
from tests.lm.families import FAMILIES
from tests.lm.join_command import start
from tests.lm.trained_home import invoke

LLAMA = {
    "model_type": "llama",
    "vocab_size": 257,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "max_position_embeddings": 32,
}
BROKEN = LLAMA | {"num_key_value_heads": 3}


def test_a_home_takes_the_corrected_config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("config.json").write_text(json.dumps(BROKEN))
    options = "--model config.json --data moby-dick"
    with pytest.raises(ConfigError, match="cannot run"):
        start("home", options)
    with pytest.raises(ConfigError, match="cannot run"):
        invoke(f"run new new.toml {options} --home home")
    assert not list(tmp_path.rglob("*.toml"))
    Path("config.json").write_text(json.dumps(LLAMA))
    assert start("home", options)[1].config == LLAMA


def test_no_run_is_signed_whose_tokenizer_exceeds_the_vocabulary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("config.json").write_text(json.dumps(LLAMA | {"vocab_size": 256}))
    with pytest.raises(ConfigError, match="vocab_size to 257"):
        invoke("run new new.toml --model config.json --data moby-dick --home home")
    assert not list(tmp_path.rglob("*.toml"))


@pytest.mark.parametrize("family", FAMILIES)
def test_a_supported_family_passes_without_real_weights(family: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(causal_lm, "build_model", lambda *_, **__: pytest.fail("the probe has failed"))
    check_model_runs({**FAMILIES[family].config, "pad_token_id": 0}, 32)


def test_a_model_that_fails_only_in_the_probe_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trial_run, "_fill_with_zeros", lambda _: nn.Module())
    check_model_runs(LLAMA, 32)


def test_a_kernel_of_another_package_may_need_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    def kernel(*_: Any, **__: Any) -> None:
        raise RuntimeError("expected a CUDA tensor")

    monkeypatch.setattr("torch.nn.functional.silu", kernel)
    check_model_runs(LLAMA, 32)
