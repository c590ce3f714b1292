"""An export has every tokenizer file and config key of its base model, even if it is made by a peer that joined."""

import json
from pathlib import Path
from typing import Any

import pytest
import sentencepiece
import torch
from tokenizers import ByteLevelBPETokenizer
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig

from peer.lm.export.model_folder import write_hf_folder, write_model
from peer.lm.export.model_source import ModelSource
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.system.home import Home
from tests.lm.chat_templates import chat_run
from tests.support.memory_swarm import CORPUS

TEXT = " Call me  Ishmael.\n\nIn 1851, a naïve whale 🐋"
SHAPE = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "head_dim": 8, "vocab_size": 512}
SHAPE |= {"num_attention_heads": 2, "num_key_value_heads": 2, "max_position_embeddings": 64}
ROPE = {"rope_theta": 500000.0, "rope_scaling": {"rope_type": "linear", "factor": 4.0}}
"""Keys as transformers 4 wrote them, and as most published models have them."""

FAMILIES = {"llama": "LlamaTokenizer", "gemma2": "GemmaTokenizer", "qwen2": "Qwen2Tokenizer", "gpt2": None}
"""Model types with their tokenizer class. The settings of the original GPT-2 do not name a class."""


def write_base(folder: Path, kind: str) -> Any:
    """Write a model with a newly trained tokenizer and without generation_config.json, and return the model."""
    config = {"model_type": kind, "bos_token_id": 1, "eos_token_id": 2, **SHAPE, **ROPE}
    if kind == "gpt2":
        config = {"model_type": kind, "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 64, "vocab_size": 512}
    model: Any = causal_lm.build_model(config, 0)
    model.save_pretrained(folder)
    (folder / "generation_config.json").unlink()
    (folder / "config.json").write_text(json.dumps(config))
    lines = CORPUS.read_text().splitlines()[:100]
    if kind in ("llama", "gemma2"):
        pieces = {"bos_piece": "<bos>", "eos_piece": "<eos>", "pad_id": 3} if kind == "gemma2" else {}
        with (folder / "tokenizer.model").open("wb") as file:
            options: Any = {"model_type": "bpe", "vocab_size": 400, "byte_fallback": True, "minloglevel": 2, **pieces}
            sentencepiece.SentencePieceTrainer.train(sentence_iterator=iter(lines), model_writer=file, **options)
    else:
        trained = ByteLevelBPETokenizer()
        trained.train_from_iterator(lines, 400, special_tokens=["<|endoftext|>"], show_progress=False)
        trained.save_model(str(folder))
    (folder / "tokenizer_config.json").write_text(
        json.dumps({"tokenizer_class": FAMILIES[kind]} if FAMILIES[kind] else {})
    )
    AutoTokenizer.from_pretrained(folder).backend_tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "added_tokens.json").write_text("{}")
    return model


async def join(run: Manifest, folder: Path) -> Manifest:
    """Return the run as a joining peer stores it."""

    async def fetch(name: str, max_bytes: int) -> bytes:
        path = run.attachments()[name]
        return path.read_bytes()[:max_bytes] if path.exists() else b""

    home = Home(folder / "home")
    home.create()
    (await Manifest.from_definition(json.loads(run.canonical()), fetch, folder / "download")).store(home)
    return Manifest.load(home.manifest)


@pytest.mark.parametrize("kind", FAMILIES)
@pytest.mark.slow
async def test_an_export_tokenizes_and_predicts_like_its_base(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "assets"))
    base = tmp_path / "base"
    model = write_base(base, kind)
    ids = AutoTokenizer.from_pretrained(base)(TEXT).input_ids
    assert 10 < len(ids) < len(TEXT.encode())
    for form, rank in {"full": None, "adapter": 2, "merged": 2}.items():
        run = await join(define_fine_tuning(base, rank=rank), tmp_path / f"{form}-peer")
        out = tmp_path / form
        write_model(
            ModelSource(causal_lm.trained_parameters(run.initial_model(base)), 1, "a peer"), run, out, form == "merged"
        )
        for path in {*base.iterdir()} - {base / "config.json", base / "model.safetensors"}:
            assert (out / path.name).read_bytes() == path.read_bytes()
        assert AutoTokenizer.from_pretrained(out)(TEXT).input_ids == ids, form
        assert Manifest.load(out / "run.toml").run_id == run.run_id
        if form != "adapter":
            original, exported = (json.loads((each / "config.json").read_text()) for each in (base, out))
            assert original.items() <= exported.items()
            # Without the base model's folder, the config is written by transformers.
            assert {"architectures", "torch_dtype"} <= exported.keys() if form == "full" else exported == original
            assert run.load_tokenizer().end_of_text in torch.tensor(GenerationConfig.from_pretrained(out).eos_token_id)
            tokens = torch.tensor([ids])
            torch.testing.assert_close(AutoModelForCausalLM.from_pretrained(out)(tokens).logits, model(tokens).logits)


def test_a_chat_model_without_generation_settings_stops_at_the_end_of_its_turn(tmp_path: Path) -> None:
    run = chat_run(tmp_path)
    weights = causal_lm.trained_parameters(causal_lm.build_model(run.config, 0))
    write_hf_folder(weights, run.config, run.load_tokenizer(), tmp_path / "out")
    end_of_turn = AutoTokenizer.from_pretrained(tmp_path).convert_tokens_to_ids("<|im_end|>")
    model: Any = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    forced = model.generate(torch.tensor([[65]]), max_new_tokens=5, sequence_bias=[[[end_of_turn], 99.0]])
    assert forced.tolist() == [[65, end_of_turn]]
