"""Model folders round-trip through export; common defects are tolerated or refused with advice."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig, GPT2Config, GPT2LMHeadModel

from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.lm.daemon.run_choice import choose_run
from peer.lm.export.model_folder import write_hf_folder
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, hub
from peer.lm.models.tokenizer import load_tokenizer
from peer.system.home import Home
from tests.lm.fake_huggingface_hub import FakeHub

TEMPLATE = "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A chat model saved by transformers, whose padding token has no embedding."""
    folder = tmp_path / "chat"
    load_tokenizer("bytes").save(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.add_special_tokens({"additional_special_tokens": ["<|im_start|>", "<|im_end|>"]})
    size = len(tokenizer)
    tokenizer.add_special_tokens({"pad_token": "[PAD]"})
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    shape = GPT2Config(
        n_layer=1, n_embd=16, n_head=2, n_positions=64, vocab_size=size, bos_token_id=256, eos_token_id=258
    )
    model: Any = GPT2LMHeadModel(shape)
    settings = {"temperature": 0.7, "top_p": 0.9, "do_sample": True, "eos_token_id": [256, 258]}
    model.generation_config = GenerationConfig.from_dict(settings)
    model.save_pretrained(folder)
    return folder


def change_weights(folder: Path, **more: torch.Tensor) -> None:
    path = folder / "model.safetensors"
    save_file(load_file(path) | more, path, {"format": "pt"})


@pytest.fixture
def on_hub(folder: Path, fake_hub: FakeHub) -> Path:
    """The same model on the Hub."""
    shutil.copytree(folder, fake_hub.folder / "some/chat")
    return Path("hf:some/chat")


@pytest.mark.parametrize("source", ["folder", "on_hub"])
def test_model_folder_round_trips_through_export(source: str, folder: Path, tmp_path: Path, request: Any) -> None:
    run, home = define_fine_tuning(request.getfixturevalue(source)), Home(tmp_path / "home")
    home.create()
    run.store(home)
    kept = Manifest.load(home.manifest)
    assert kept.run_id == run.run_id
    model = causal_lm.read_weights(folder, run.config)
    weights = causal_lm.trained_parameters(model) | causal_lm.fixed_tensors(model)
    write_hf_folder(
        weights, kept.config, kept.load_tokenizer(), tmp_path / "out", {"run.toml": kept.to_portable_toml()}
    )

    names = {path.name for path in folder.iterdir()}
    assert {path.name for path in (tmp_path / "out").iterdir()} == names | {"run.toml"}
    for name in names - {"config.json", "model.safetensors"}:
        assert (tmp_path / "out" / name).read_bytes() == (folder / name).read_bytes(), name
    configs = [json.loads((each / "config.json").read_text()) for each in (folder, tmp_path / "out")]
    assert configs[0] | {"torch_dtype": "float32", "n_ctx": configs[0]["n_positions"]} == configs[1]
    before, after = (load_file(each / "model.safetensors") for each in (folder, tmp_path / "out"))
    assert before.keys() == after.keys() and all(torch.equal(before[name], after[name]) for name in before)
    assert Manifest.load(tmp_path / "out" / "run.toml").run_id == run.run_id


def test_special_tokens_without_an_embedding_are_not_used(folder: Path) -> None:
    tokens = define_fine_tuning(folder).load_tokenizer().encode("a[PAD]<|im_end|>")
    assert tokens.tolist() == [*b"a[PAD]", 258]


def test_old_buffers_are_ignored(folder: Path) -> None:
    config = define_fine_tuning(folder).config
    masks = {"transformer.h.0.attn.bias": torch.ones(1, 1, 64, 64), "transformer.h.0.attn.masked_bias": torch.ones(1)}
    expected = causal_lm.read_weights(folder, config).state_dict()
    change_weights(folder, **masks)
    found = causal_lm.read_weights(folder, config).state_dict()
    assert all(torch.equal(found[name], expected[name]) for name in expected)
    assert AutoModelForCausalLM.from_pretrained(folder) is not None


def test_untied_head_with_a_tied_config_is_refused(folder: Path) -> None:
    change_weights(folder, **{"lm_head.weight": torch.ones(260, 16)[: define_fine_tuning(folder).config["vocab_size"]]})
    with pytest.raises(ConfigError, match=r"'lm_head\.weight' contradicts tie_word_embeddings"):
        define_fine_tuning(folder)


def test_an_older_tokenizer_is_not_replaced_by_another_one(folder: Path) -> None:
    (folder / "tokenizer.json").rename(folder / "tokenizer.model")
    with pytest.raises(ConfigError, match=r"no tokenizer\.json"):
        define_fine_tuning(folder)


def test_broken_symlinks_are_reported(folder: Path) -> None:
    for name in ("config.json", "model.safetensors"):
        (folder / name).rename(folder / "moved")
        (folder / name).symlink_to("../blobs/1")
        with pytest.raises(ConfigError, match=rf"{name}.*symlink.*cp -rL"):
            hub.local_folder(folder)
        (folder / "moved").replace(folder / name)


def test_weights_without_their_tokenizer_are_refused(folder: Path) -> None:
    (folder / "tokenizer.json").unlink()
    with pytest.raises(ConfigError, match=r"no tokenizer\.json"):
        define_fine_tuning(folder)


def test_edited_manifest_copy_finds_the_tokenizer_next_to_the_weights(folder: Path, tmp_path: Path) -> None:
    run = define_fine_tuning(folder)
    copy = tmp_path / "elsewhere" / "copy.toml"
    copy.parent.mkdir()
    copy.write_text(run.to_portable_toml().replace(f"rounds = {run.rounds}\n", f"rounds = {run.rounds + 1}\n"))
    found = choose_run(Config(run=copy, model="", init=folder))
    assert (found.rounds, found.load_tokenizer().fingerprint) == (run.rounds + 1, run.load_tokenizer().fingerprint)
