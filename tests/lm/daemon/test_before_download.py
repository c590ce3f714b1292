"""`peer join --init hf:…` says what it would train, and refuses what cannot work, before it downloads any weights."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from peer.errors import ConfigError
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models import hub
from peer.lm.models.lora import LoraConfig
from peer.lm.models.tokenizer import load_tokenizer
from peer.lm.training.host_memory import check_gpu_fits
from peer.lm.training.model_summary import describe_model
from peer.system.units import quantity, size
from tests.lm.architectures import COMMON
from tests.lm.fake_huggingface_hub import FakeHub
from tests.lm.join_command import start
from tests.support.memory_swarm import CORPUS

WEIGHTS_BYTES = 1_000_000
LLAMA = COMMON | {"model_type": "llama"}
QWEN3_30B_A3B = {"model_type": "qwen3_moe", "vocab_size": 151936, "hidden_size": 2048, "num_hidden_layers": 48}
QWEN3_30B_A3B |= {"num_attention_heads": 32, "num_key_value_heads": 4, "head_dim": 128}
QWEN3_30B_A3B |= {"num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768}
GIANT = {"hidden_size": 2**17, "intermediate_size": 2**20}
FP8 = {"quantization_config": {"quant_method": "fp8"}}


def publish(server: FakeHub, config: dict[str, Any], *weights: str) -> None:
    load_tokenizer("bytes").save(folder := server.folder / "some/model")
    (folder / "config.json").write_text(json.dumps(config))
    for name in weights:
        (folder / name).write_bytes(bytes(WEIGHTS_BYTES))


def lora_run(config: dict[str, Any], in_4bit: bool) -> Manifest:
    return replace(Manifest.preset(json.dumps(config)), lora=LoraConfig(rank=16, load_in_4bit=in_4bit, files=()))


@pytest.mark.parametrize(
    ("config", "weights", "advice"),
    [
        ({"model_type": "mistral3", "text_config": LLAMA} | FP8, "model.safetensors", "-BF16"),
        ({"model_type": "mistral3", "text_config": LLAMA | FP8}, "model.safetensors", "-BF16"),
        ({"model_type": "novel", "auto_map": {"AutoConfig": "code.Config"}}, "model.safetensors", "choose a model"),
        ({"model_type": "bert"}, "model.safetensors", "choose a model for text generation"),
        (LLAMA | GIANT, "model.safetensors", "smaller model or with --load-in-4bit"),
        (LLAMA, "pytorch_model.bin", "save_pretrained"),
        (LLAMA, "other.safetensors", "save_pretrained"),
    ],
)
def test_what_cannot_work_is_refused_without_downloading_weights(
    config: dict[str, Any], weights: str, advice: str, fake_hub: FakeHub, tmp_path: Path
) -> None:
    publish(fake_hub, config, weights)
    with pytest.raises(ConfigError, match=advice):
        start(str(tmp_path / "home"), f"--init hf:some/model --lora 16 --data {CORPUS} --device cpu")
    assert 0 < fake_hub.sent_bytes < WEIGHTS_BYTES / 10


def test_the_model_is_described_before_it_is_refused_as_too_large(
    fake_hub: FakeHub, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    publish(fake_hub, QWEN3_30B_A3B | {"num_hidden_layers": 1, "num_experts": 2**16}, "model.safetensors")
    with pytest.raises(ConfigError, match="--load-in-4bit saves little"):
        start(str(tmp_path / "home"), f"--init hf:some/model --lora 16 --load-in-4bit --data {CORPUS} --device cpu")
    assert "but not the routed experts" in caplog.text
    assert fake_hub.sent_bytes < WEIGHTS_BYTES / 10


def test_a_second_copy_of_the_weights_is_not_downloaded(fake_hub: FakeHub) -> None:
    publish(fake_hub, LLAMA, "model.safetensors", "consolidated.safetensors")
    hub.local_folder(Path("hf:some/model"))
    assert WEIGHTS_BYTES < fake_hub.sent_bytes < 1.1 * WEIGHTS_BYTES


@pytest.mark.slow
def test_the_plan_of_a_mixture_of_experts_has_small_adapters_and_a_large_base() -> None:
    rows = describe_model(lora_run(QWEN3_30B_A3B, in_4bit=True))
    # In each layer, the query and output projections have 2048 + 4096 features, and the other two have 2048 + 512.
    adapters = 48 * 16 * 2 * (2048 + 4096 + 2048 + 512)
    assert rows["adapters"].startswith(
        f"{quantity(adapters)} parameters of rank 16, on q_proj, k_proj, v_proj, o_proj;"
    )
    assert rows["base"].startswith("59.7 GB, against 61.1 GB in 16 bits; 3% ")
    assert size(adapters * 2.5 / 8) in rows["exchange"]


def test_a_gpu_is_too_small_only_if_the_weights_and_gradients_exceed_it() -> None:
    config = LLAMA | {"hidden_size": 8192, "intermediate_size": 8192, "num_attention_heads": 64}
    backend = Backend(torch.device("cuda"), torch.bfloat16)  # The 14 matrices take 1.88 GB in 16 bits.
    with pytest.raises(ConfigError, match="or with --load-in-4bit"):
        check_gpu_fits(lora_run(config, in_4bit=False), backend, 1_800_000_000)
    check_gpu_fits(lora_run(config, in_4bit=False), backend, 2_000_000_000)
    check_gpu_fits(lora_run(config, in_4bit=True), backend, 800_000_000)
