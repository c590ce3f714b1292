"""`peer.lm.export.model_folder` atomically writes a folder that transformers loads offline with the same logits."""

import functools
import os
import resource
import socket
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from transformers import AutoModelForCausalLM
from transformers.utils import logging

from peer.errors import ConfigError
from peer.lm.export.model_folder import write_hf_folder
from peer.lm.models import causal_lm, configs, tokenizer
from tests.lm import architectures

LLAMA = architectures.LLAMA | {"vocab_size": 257}
NANO = configs.resolve_config("gpt-nano") | {"n_layer": 1}


@functools.cache
def nano_weights() -> dict[str, Tensor]:
    return {name: weight.detach() for name, weight in causal_lm.build_model(NANO, 7).named_parameters()}


def write(out: Path, weights: dict[str, Tensor] | None = None) -> None:
    write_hf_folder(weights or nano_weights(), NANO, tokenizer.load_tokenizer("bytes"), out, {"README.md": "a model"})


@pytest.mark.parametrize("config", [NANO, LLAMA], ids=["tied", "untied"])
def test_an_exported_model_loads_offline_and_gives_the_same_logits(
    config: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any) -> None:
        raise OSError("no network here")

    monkeypatch.setattr(socket.socket, "connect", refuse)
    model = causal_lm.build_model(config, 7).eval()
    with torch.no_grad():
        for weight in model.parameters():
            weight.add_(0.01)  # biases and norms too
    write_hf_folder(dict(model.named_parameters()), config, tokenizer.load_tokenizer("bytes"), tmp_path / "new" / "out")
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / "new" / "out")
    tokens = torch.arange(24).view(2, 12) * 10
    with torch.no_grad():
        assert torch.equal(loaded(tokens).logits, model(tokens).logits)


def test_folder_is_complete_and_world_readable_with_no_leftovers(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    weights = {name: weight.clone() for name, weight in nano_weights().items()}
    had_progress_bars = logging.is_progress_bar_enabled()
    (tmp_path / "out").mkdir()
    before = os.umask(0o022)
    try:
        write(tmp_path / "out", weights)
    finally:
        os.umask(before)
    assert [path.name for path in tmp_path.iterdir()] == ["out"]
    assert (tmp_path / "out").stat().st_mode & 0o777 == 0o755
    assert {path.name: path.stat().st_mode & 0o777 for path in (tmp_path / "out").iterdir()} == {
        "README.md": 0o644,
        "config.json": 0o644,
        "generation_config.json": 0o644,
        "model.safetensors": 0o644,
        "tokenizer.json": 0o644,
        "tokenizer_config.json": 0o644,
    }
    torch.testing.assert_close(weights, nano_weights(), rtol=0, atol=0)
    assert (logging.is_progress_bar_enabled(), capfd.readouterr()) == (had_progress_bars, ("", ""))


def test_exported_model_uses_the_end_of_text_token_from_training(tmp_path: Path) -> None:
    model = causal_lm.build_model(LLAMA, 7)  # whose configuration has transformers' default, 2
    write_hf_folder(dict(model.named_parameters()), LLAMA, tokenizer.load_tokenizer("bytes"), tmp_path / "out")
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert (loaded.config.eos_token_id, loaded.generation_config.eos_token_id) == (256, 256)


def test_export_into_an_empty_folder_or_the_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "here").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "here")
    write(tmp_path / "link")
    assert (tmp_path / "here" / "config.json").is_file()
    (tmp_path / "other").mkdir()
    monkeypatch.chdir(tmp_path / "other")
    write(Path())
    assert sorted(os.listdir()) == sorted(os.listdir(tmp_path / "here"))


def test_full_disk_is_an_error_and_leaves_no_files(tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, hard))  # the weights take 1 MB
    try:
        with pytest.raises(ConfigError, match=r"out': File too large"):
            write(tmp_path / "out")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("inside", [True, False], ids=["folder", "file"])
def test_an_existing_file_or_folder_is_not_overwritten(tmp_path: Path, inside: bool) -> None:
    existing = tmp_path / "out" / "existing" if inside else tmp_path / "out"
    existing.parent.mkdir(exist_ok=True)
    existing.write_text("mine")
    with pytest.raises(ConfigError, match=rf"{tmp_path}/out.*exists"):
        write(tmp_path / "out")
    assert existing.read_text() == "mine"


def test_mismatched_or_non_finite_weights_are_refused_by_name(tmp_path: Path) -> None:
    complete, norm = nano_weights(), "transformer.ln_f.bias"
    for weights, reason in [
        ({name: weight for name, weight in complete.items() if name != norm}, f"'{norm}' is missing"),
        (complete | {"surplus": torch.zeros(1)}, "'surplus' .*unexpected"),
        (complete | {norm: torch.zeros(1)}, rf"'{norm}' .*wrong shape"),
        (
            complete | {norm: torch.full((128,), torch.inf)},
            f"'{norm}' contains NaN or infinity because training diverged",
        ),
    ]:
        with pytest.raises(ConfigError, match=reason):
            write(tmp_path / "out", weights)
    assert list(tmp_path.iterdir()) == []
