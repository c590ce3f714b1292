"""`read_weights` loads the same weights from a folder as transformers, or refuses it."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import AutoModelForCausalLM

from peer.errors import ConfigError
from peer.lm.models import causal_lm, configs
from peer.replica.state import hash_frozen, state_of
from tests.lm.architectures import LLAMA

KINDS: dict[str, dict[str, Any]] = {
    "tied": LLAMA | {"tie_word_embeddings": True},
    "untied": LLAMA,
    "experts": LLAMA | {"model_type": "mixtral", "num_key_value_heads": 1, "num_local_experts": 4},
    "frozen": LLAMA | {"model_type": "roformer", "is_decoder": True, "embedding_size": 16},
}
NORM = "model.norm.weight"


def save_model(kind: str, folder: Path, dtype: torch.dtype = torch.float32, **options: Any) -> Path:
    """Save a model with transformers, with all tensors distinct."""
    model: Any = causal_lm.build_model(KINDS[kind], 5)
    draw = torch.Generator().manual_seed(1)
    with torch.no_grad():
        for weight in model.parameters():
            weight.add_(0.1 * torch.randn(weight.shape, generator=draw))
    model.to(dtype).save_pretrained(folder, **options)
    return folder


def change_tensors(folder: Path, change: Callable[[dict[str, Tensor]], Any]) -> None:
    tensors = load_file(folder / "model.safetensors")
    change(tensors)
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})


@pytest.mark.parametrize("shard", ["5GB", "8KB"], ids=["whole", "sharded"])
@pytest.mark.parametrize("kind", KINDS)
def test_weights_match_those_loaded_by_transformers(kind: str, shard: str, tmp_path: Path) -> None:
    folder = save_model(kind, tmp_path, max_shard_size=shard)
    assert (folder / "model.safetensors.index.json").is_file() == (shard == "8KB")
    config = configs.resolve_config(str(folder))
    ours, theirs = causal_lm.read_weights(folder, config), AutoModelForCausalLM.from_pretrained(folder)
    assert ours.training
    assert {weight.dtype for weight in ours.parameters()} == {torch.float32}
    built = causal_lm.build_model(config, 0)
    for select in (causal_lm.trained_parameters, causal_lm.fixed_tensors):
        shapes, expected = ([(name, each.shape) for name, each in select(one).items()] for one in (ours, built))
        assert shapes == expected
    tokens = torch.arange(24).view(2, 12)
    with torch.no_grad():
        assert torch.equal(ours.eval()(tokens).logits, theirs(tokens).logits)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_16_bit_weights_are_read_into_float32_without_loss(dtype: torch.dtype, tmp_path: Path) -> None:
    save_model("untied", tmp_path, dtype)
    files = load_file(tmp_path / "model.safetensors")
    assert {tensor.dtype for tensor in files.values()} == {dtype}
    model = causal_lm.read_weights(tmp_path, configs.resolve_config(str(tmp_path)))
    assert all(torch.equal(weight, files[name].float()) for name, weight in model.named_parameters())
    assert {weight.dtype for weight in model.parameters()} == {torch.float32}


@pytest.mark.parametrize("kind", ["untied", "frozen"])
def test_loaded_weights_are_independent_of_their_file(kind: str, tmp_path: Path) -> None:
    model = causal_lm.read_weights(save_model(kind, tmp_path), KINDS[kind])
    before = causal_lm.weights_hash(model)
    file = tmp_path / "model.safetensors"
    file.write_bytes(bytes(file.stat().st_size))
    assert causal_lm.weights_hash(model) == before


def test_the_hash_of_a_folder_depends_on_the_values_and_not_on_the_files(tmp_path: Path) -> None:
    whole = save_model("untied", tmp_path / "whole")
    sharded = save_model("untied", tmp_path / "sharded", max_shard_size="8KB")
    first = causal_lm.weights_hash_of_folder(whole, LLAMA)
    assert first == causal_lm.weights_hash_of_folder(sharded, LLAMA)
    change_tensors(whole, lambda tensors: tensors[NORM].add_(1e-3))
    assert first != causal_lm.weights_hash_of_folder(whole, LLAMA)


def test_fixed_tensors_can_be_verified_by_their_part_of_the_hash() -> None:
    model = causal_lm.build_model(KINDS["frozen"], 0)
    init_hash = causal_lm.weights_hash(model)
    state = state_of(model)
    assert init_hash[64:] == hash_frozen(state) != ""
    next(iter(state.fixed.values())).view(-1)[3] += 1e-6
    assert init_hash[64:] != hash_frozen(state)
    assert len(causal_lm.weights_hash(causal_lm.build_model(LLAMA, 0))) == 64


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda tensors: tensors.pop(NORM), f"'{NORM}' is missing"),
        (
            lambda tensors: tensors.update({NORM: torch.ones(8)}),
            rf"'{NORM}' has shape \(8,\), not \(16,\)",
        ),
        (lambda tensors: tensors.update({"extra.weight": torch.ones(8)}), "'extra.weight' is unexpected"),
        (lambda tensors: tensors[NORM].fill_(torch.nan), f"'{NORM}' in '.*' contains NaN or infinity"),
    ],
    ids=["missing", "shape", "surplus", "nan"],
)
def test_unexpected_tensors_are_refused_without_other_output(
    change: Callable[[dict[str, Tensor]], Any], reason: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    change_tensors(save_model("untied", tmp_path), change)
    capfd.readouterr()
    with pytest.raises(ConfigError, match=reason):
        causal_lm.read_weights(tmp_path, LLAMA)
    assert capfd.readouterr() == ("", "")


def test_a_pickled_checkpoint_is_never_opened(tmp_path: Path) -> None:
    (tmp_path / "pytorch_model.bin").write_bytes(b"this would fail otherwise")
    with pytest.raises(ConfigError, match="pickled"):
        causal_lm.read_weights(tmp_path, LLAMA)


def test_a_folder_without_readable_weights_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="there is no model"):
        causal_lm.read_weights(tmp_path / "none", LLAMA)
    (tmp_path / "model.safetensors").write_bytes(b"x" * 100)
    with pytest.raises(ConfigError, match="cannot be read: "):
        causal_lm.read_weights(tmp_path, LLAMA)


def test_single_file_is_preferred_over_an_index(tmp_path: Path) -> None:
    save_model("untied", tmp_path)
    (tmp_path / "model.safetensors.index.json").write_text("{")
    causal_lm.read_weights(tmp_path, LLAMA)


def test_a_missing_shard_is_named(tmp_path: Path) -> None:
    save_model("untied", tmp_path, max_shard_size="8KB")
    shard = sorted(tmp_path.glob("model-*.safetensors"))[1]
    shard.unlink()
    with pytest.raises(ConfigError, match=f"cannot be read: .*{shard.name}"):
        causal_lm.read_weights(tmp_path, LLAMA)


def test_quantized_weights_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"are quantized.*use a copy"):
        causal_lm.read_weights(save_model("untied", tmp_path), LLAMA | {"quantization_config": {"bits": 4}})


@pytest.mark.parametrize("name", ["pytorch_model.bin", "../outside/model.safetensors", 7])
def test_index_cannot_point_to_a_pickle_or_outside_its_folder(name: object, tmp_path: Path) -> None:
    index = {"metadata": {}, "weight_map": {"lm_head.weight": name}}
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps(index))
    with pytest.raises(ConfigError, match=r"safetensors.*same folder"):
        causal_lm.read_weights(tmp_path, {"model_type": "gpt2"})
