"""Conformance: for every model family, peerloom trains and exports what transformers, peft and TRL would."""

from __future__ import annotations

from pathlib import Path

import pytest
from transformers import AutoTokenizer

from tests.lm.families import FAMILIES, Family, read_tensors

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


# Token ids and labels


# The first loss


# Exports
