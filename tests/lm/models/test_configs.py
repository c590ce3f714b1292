"""`peer.lm.models.configs`: presets, and the config.json files that `--model` accepts."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from peer.errors import ConfigError
from peer.lm.models import configs
from peer.lm.models.causal_lm import build_on_meta
from tests.lm.architectures import LLAMA


def write(folder: Path, config: Any) -> Path:
    path = folder / "config.json"
    path.write_text(json.dumps(config), encoding="utf-8")
    return path


@pytest.mark.parametrize(
    ("name", "layers", "width", "heads", "positions", "vocabulary", "count"),
    [
        ("gpt-nano", 5, 128, 4, 256, 257, 1_057_280),
        ("gpt2-124m", 12, 768, 12, 1024, 50257, 124_439_808),  # GPT-2 small as released
    ],
)
def test_a_preset_is_a_gpt2_of_its_size(
    name: str, layers: int, width: int, heads: int, positions: int, vocabulary: int, count: int
) -> None:
    config = configs.resolve_config(name)
    sizes = [config[key] for key in ("n_layer", "n_embd", "n_head", "n_positions", "vocab_size")]
    assert sizes == [layers, width, heads, positions, vocabulary]
    assert config["eos_token_id"] == vocabulary - 1
    # Embeddings, then per layer two norms, two d x 3d and d x d, two d x 4d with biases, then the last norm.
    block = 12 * width**2 + 13 * width
    assert (vocabulary + positions) * width + layers * block + 2 * width == count
    assert sum(map(torch.numel, build_on_meta(config).parameters())) == count


@pytest.mark.parametrize("millions", [10, 125, 350, 720])
def test_a_preset_has_the_size_in_its_name(millions: int) -> None:
    model = build_on_meta(configs.resolve_config(f"gpt-{millions}m"))
    assert sum(map(torch.numel, model.parameters())) == pytest.approx(millions * 1e6, rel=0.015)


@pytest.mark.parametrize("name", configs.preset_names())
def test_the_shape_of_a_preset_is_what_transformers_reads(name: str) -> None:
    config = configs.resolve_config(name)
    assert configs.shape_of(config) == configs.shape_of(config | {"note": "no preset"})


def test_changing_a_resolved_preset_does_not_change_the_next_one() -> None:
    configs.resolve_config("gpt-nano")["n_layer"] = 99
    assert configs.resolve_config("gpt-nano")["n_layer"] == 5


def test_config_file_uses_the_adjacent_tokenizer_or_one_that_fits_its_vocabulary(tmp_path: Path) -> None:
    large, small = LLAMA | {"vocab_size": 50257}, LLAMA | {"vocab_size": 50256}
    for model in ("new", "new/config.json"):
        assert configs.tokenizer_for(model, large, tmp_path) == "gpt2"
        assert configs.tokenizer_for(model, small, tmp_path) == "bytes"
    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "tokenizer.json").write_text("{}")
    for model in ("new", "new/config.json"):
        assert configs.tokenizer_for(model, small, tmp_path) == str(tmp_path / "new" / "tokenizer.json")


def test_a_config_file_is_found_by_its_path_or_folder_relative_to_the_base(tmp_path: Path) -> None:
    (tmp_path / "models").mkdir()
    write(tmp_path / "models", LLAMA)
    for path in ("models", "models/config.json", str(tmp_path / "models" / "config.json")):
        assert configs.resolve_config(path, base=tmp_path) == LLAMA


def test_non_architectural_values_are_dropped(tmp_path: Path) -> None:
    names = {"_name_or_path": "x/y", "transformers_version": "4.40.0", "torch_dtype": "bfloat16", "dtype": "float16"}
    assert configs.resolve_config(str(write(tmp_path, LLAMA | names))) == LLAMA


def test_an_encoder_with_is_decoder_is_accepted(tmp_path: Path) -> None:
    config = {"model_type": "bert", "is_decoder": True}
    assert configs.resolve_config(str(write(tmp_path, config))) == config


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"model_type": "t5"}, "type 't5', not a causal language model"),
        ({"model_type": "bert"}, "type 'bert', not a causal language model"),
        ({"model_type": "xlnet"}, "type 'xlnet', not a causal language model"),
        ({"model_type": "lama"}, "upgrade transformers"),
        ({"hidden_size": 32}, "has no model_type"),
        ({"model_type": "custom", "auto_map": {"AutoModelForCausalLM": "evil.Model"}}, "requires custom code"),
        ({"model_type": "gemma3_text", "use_bidirectional_attention": True}, "not a causal language model"),
        ({"model_type": "qwen3_vl"}, "not a causal language model"),
        ({"model_type": "florence2"}, "not a causal language model"),
        ({"model_type": "clip"}, "not a causal language model"),
        ([1, 2], "not a JSON object"),
        ("x" * configs.CONFIG_SIZE_BYTES, "is too large"),
    ],
)
def test_a_config_that_is_not_a_causal_model_is_refused(tmp_path: Path, config: Any, reason: str) -> None:
    path = write(tmp_path, config)
    with pytest.raises(ConfigError) as refusal:
        configs.resolve_config(str(path))
    assert reason in str(refusal.value)
    assert f"'{path}'" in str(refusal.value)


@pytest.mark.parametrize("content", [b"", b'{"model_type": "gpt2"', b"\xff\xfe{"])
def test_a_config_file_that_is_not_json_is_refused(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "config.json"
    path.write_bytes(content)
    with pytest.raises(ConfigError, match=rf"'{path}' is not JSON"):
        configs.resolve_config(str(path))


@pytest.mark.parametrize("given", ["nowhere/config.json", "config.json", "./gpt-nano", "gpt-350", "."])
def test_a_path_without_a_config_is_refused(tmp_path: Path, given: str) -> None:
    with pytest.raises(ConfigError, match=f"unknown model '{given}'.*gpt-125m.*--init hf:"):
        configs.resolve_config(given, base=tmp_path)


def test_a_misspelled_preset_or_model_type_gets_a_suggestion(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="did you mean 'gpt-125m'"):
        configs.resolve_config("GPT125M", base=tmp_path)
    with pytest.raises(ConfigError, match="did you mean 'llama'"):
        configs.resolve_config(str(write(tmp_path, LLAMA | {"model_type": "lama"})))


def test_custom_code_and_kernel_names_are_dropped(tmp_path: Path) -> None:
    """transformers would download these kernels from the Hub and run their code."""
    kernels = {"attn_implementation": "some/kernel", "_attn_implementation": "some/kernel", "use_kernels": True}
    kernels |= {"auto_map": {"AutoModelForCausalLM": "evil.Model"}}
    path = write(tmp_path, LLAMA | kernels | {"text_config": {"_attn_implementation": "some/kernel"}})
    assert configs.resolve_config(str(path)) == LLAMA | {"text_config": {}}


@pytest.mark.slow
def test_no_model_can_download_a_kernel() -> None:
    code = "import peer.lm, transformers.models.rwkv.modeling_rwkv as rwkv; rwkv.load_wkv_cuda_kernel(8)"
    done = subprocess.run([sys.executable, "-c", code], env={"HF_HUB_OFFLINE": "1"}, capture_output=True, text=True)
    assert done.stderr.splitlines()[-1].startswith("ImportError: kernels is not installed")


def test_presets_resolve_without_torch_and_transformers() -> None:
    code = "import sys; from peer.lm.models.configs import *; shape_of(resolve_config('gpt-125m')); print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert not {"torch", "transformers"} & set(done.stdout.split())
