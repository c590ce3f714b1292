"""Absurd sizes in a config or a manifest are refused before anything is built, and real architectures are not."""

import asyncio
import json
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from peer.errors import ConfigError, PeerError
from peer.lm.manifest import Manifest
from peer.lm.models import adapter_files, causal_lm, configs, size_limits
from peer.lm.models.meta_models import build_within_limits
from tests.lm.architectures import LLAMA
from tests.support.tiny_llama import save_tiny_llama

ABSURD = 10**9
DOCS = Path(__file__).parents[3] / "docs/models.md"


def documented_limits() -> list[tuple[str, int]]:
    section = DOCS.read_text().partition("## Size limits")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| [^|]+ \| (`.*`) \| ([\d,]+) \|$", section, re.MULTILINE)
    return [(key, int(limit.replace(",", ""))) for keys, limit in rows for key in re.findall(r"\w+", keys)]


def test_the_documented_limits_are_exact() -> None:
    assert {limit for _, limit in documented_limits()} == {each.maximum for each in size_limits.LIMITS}
    for key, limit in documented_limits():
        size_limits.check_sizes({key: limit})
        with pytest.raises(ConfigError, match=f"'{key}' is {limit + 1:,}.* {limit:,}"):
            configs.resolve_config(json.dumps(LLAMA | {key: limit + 1}))


@pytest.mark.parametrize(
    ("config", "name"),
    [
        ({"model_type": "qwen3", "num_hidden_layers": ABSURD}, "num_hidden_layers"),
        ({"model_type": "qwen3", "num_hidden_layers": 1e9}, "num_hidden_layers"),
        (LLAMA | {"num_hidden_layers": -3}, "num_hidden_layers"),
        ({"model_type": "gemma3", "text_config": {"num_hidden_layers": ABSURD}}, "text_config.num_hidden_layers"),
        ({"model_type": "gemma3", "vision_config": {"num_labels": ABSURD}}, "vision_config.num_labels"),
        ({"model_type": "gpt_neo", "attention_types": [[["global"], ABSURD]]}, "attention_types"),
        ({"model_type": "gpt_neo", "attention_types": [[["global"] * 2000, 1000]]}, "len(attention_types)"),
        ({"model_type": "hrm_text", "H_cycles": 1000, "L_cycles": 1000}, "num_hidden_layers"),
        (LLAMA | {"block_configs": [{}, {"n_heads": ABSURD}]}, "block_configs.n_heads"),
    ],
)
async def test_an_absurd_size_is_refused_on_every_route(tmp_path: Path, config: dict[str, Any], name: str) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config))
    definition = json.loads(Manifest.preset("gpt-nano").canonical())
    definition["task"]["config"] = config
    routes: list[Callable[[], object]] = [
        lambda: Manifest.preset(str(tmp_path)),
        lambda: Manifest.parse(f"model = '''{json.dumps(config)}'''"),
        lambda: replace(Manifest.preset("gpt-nano"), config=config).check(),
        lambda: causal_lm.build_model(config, seed=0),
    ]
    for route in routes:
        with pytest.raises(ConfigError, match=re.escape(f"'{name}' is")):
            route()
    with pytest.raises(ConfigError, match=re.escape(f"'{name}' is")):  # as from a join link
        await Manifest.from_definition(definition, lambda *_: asyncio.sleep(0, b""), tmp_path)


def test_a_batch_that_no_machine_can_hold_is_refused() -> None:
    config = json.dumps(LLAMA | {"max_position_embeddings": 2**20})
    with pytest.raises(ConfigError, match=r"data\.batch \* data\.sequence_length"):
        Manifest.parse(f"model = '''{config}'''\n[data]\nbatch = {2**16}\nsequence_length = {2**20}")


@pytest.mark.parametrize("size_bytes", [-1, 10**15])
def test_an_absurd_size_of_a_base_file_is_refused(size_bytes: int) -> None:
    files = [["config.json", 100, ""], ["model.safetensors", size_bytes, ""]]
    with pytest.raises(ConfigError, match=r"lora\.files"):
        Manifest.of({"model": "gpt-nano", "lora": {"rank": 4, "files": files}})


@pytest.mark.slow
@pytest.mark.parametrize(("key", "value"), [("r", ABSURD), ("rank_pattern", {"q_proj": ABSURD})])
def test_an_absurd_rank_of_an_adapter_is_refused(tmp_path: Path, key: str, value: object) -> None:
    (tmp_path / adapter_files.CONFIG_FILE).write_text(json.dumps({"r": 8, key: value}))
    with pytest.raises(ConfigError, match=f"'{key}'.*{adapter_files.MAX_RANK}"):
        adapter_files.read_rank(tmp_path)


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (LLAMA | {"hidden_size": 2**20, "intermediate_size": 2**20}, r"parameters have .* 'model\.layers"),
        ({"model_type": "gpt_neo", "max_position_embeddings": 10**6}, r"buffers have .*attention\.bias"),
    ],
)
def test_an_absurd_product_of_allowed_sizes_is_refused(config: dict[str, Any], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        causal_lm.build_model(config, seed=0)


def test_an_endless_constructor_is_stopped_and_later_models_are_unaffected() -> None:
    def build(count: int) -> nn.Module:
        layer = nn.Identity()
        return nn.ModuleList(layer for _ in range(count))

    with pytest.raises(ConfigError, match="modules and parameters"):
        build_within_limits(lambda: build(ABSURD))
    assert len(list(build(size_limits.MAX_PARTS + 1).children())) == 1


def test_a_model_that_is_larger_than_the_machine_or_its_files_is_not_allocated(tmp_path: Path) -> None:
    folder = Path(save_tiny_llama(tmp_path))
    config = configs.resolve_config(str(folder)) | {"hidden_size": 2**16, "vocab_size": 2**25}
    with pytest.raises(PeerError, match="too little memory"):
        causal_lm.build_model(config, seed=0)
    with pytest.raises(ConfigError, match="the files have only"):
        causal_lm.read_weights(folder, config)


def test_large_numbers_that_size_nothing_are_accepted() -> None:
    notes = {"rope_theta": 10**10, "max_length": 10**9, "num_train_tokens": 10**13, "label2id": {"depth": 20_000}}
    assert configs.resolve_config(json.dumps(LLAMA | notes)) == LLAMA | notes


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_the_default_config_of_every_architecture_is_within_the_limits() -> None:
    from transformers.models.auto import modeling_auto as auto

    kinds = auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.keys() | auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES.keys()
    checked = 0
    for kind in sorted(kinds):
        try:
            settings = configs.config_settings({"model_type": kind})
        except ConfigError as error:  # It has no defaults.
            assert not re.search("the limit is|positive number", str(error))  # noqa: PT017
            continue
        size_limits.check_sizes(settings.to_dict())
        checked += 1
    assert checked > 0.9 * len(kinds)
