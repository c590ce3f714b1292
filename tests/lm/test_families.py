"""Conformance: for every model family, peerloom trains and exports what transformers, peft and TRL would."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from transformers import AutoTokenizer

from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.models.configs import ModelShape
from tests.lm.families import FAMILIES, VOCABULARY, WIDTH, Family, read_tensors

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=FAMILIES)
def family(request: pytest.FixtureRequest) -> Family:
    return FAMILIES[request.param]


@pytest.fixture(scope="module")
def base(family: Family, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The family's published folder. It is shared by all tests, which must not change it."""
    return family.save(tmp_path_factory.mktemp("base"))


# The published folder


def test_transformers_reads_the_published_folder(family: Family, base: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(base, trust_remote_code=False)
    ids = tokenizer("the red fish\n\né")["input_ids"]
    assert (ids[0] == tokenizer.bos_token_id) == family.tokens.adds_bos
    assert tokenizer.decode(ids, skip_special_tokens=True) == "the red fish\n\né"
    chat = tokenizer.apply_chat_template([{"role": "user", "content": "red fish"}], return_tensors="pt")
    assert family.load(base)(input_ids=chat["input_ids"]).logits.isfinite().all()
    assert family.extra_tensors.keys() <= read_tensors(base).keys()


def test_only_the_text_model_is_loaded_and_it_has_the_published_logits(family: Family, base: Path) -> None:
    run, theirs = Manifest.preset(str(base)), family.load(base)
    text = theirs.config.get_text_config()
    assert run.shape == ModelShape(text.num_hidden_layers, WIDTH, VOCABULARY, text.max_position_embeddings)
    assert Manifest.parse(run.to_toml()).run_id == run.run_id
    ours = causal_lm.read_weights(base, run.config)
    decoder = theirs.model.language_model if family.is_multimodal else theirs.model
    expected = {*decoder.parameters(), *theirs.lm_head.parameters()}
    assert sum(map(torch.numel, ours.parameters())) == sum(map(torch.numel, expected))
    tokens = torch.arange(10, 50)[None]
    torch.testing.assert_close(ours(input_ids=tokens).logits, theirs(input_ids=tokens).logits)


# Token ids and labels


# The first loss


# Exports
