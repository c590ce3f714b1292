"""Encoding and decoding match the ids of GPT-2, transformers, and raw bytes."""

import functools
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tokenizers
from hypothesis import given
from hypothesis import strategies as st
from transformers import AutoTokenizer

from peer.errors import ConfigError
from peer.lm.models import tokenizer
from peer.lm.models.tokenizer import Tokenizer, last_gap

load = functools.cache(tokenizer.load_tokenizer)

AWKWARD = [
    "",
    " ",
    "\n\n",
    " Hello , world ! don 't",
    "naïve 日本語 🎉🏽",
    "a\u00a0\u3000b\x00\x1c",
    "one<|endoftext|>two",
]
TEXTS = st.text(st.characters(exclude_categories=["Cs"]))  # all of Unicode except lone surrogates
TRICKY = st.text(alphabet=" \n\t\r'aé1!\u00a0\u3000\x1c日<|>endoftx")


def save_words(folder: Path, words: list[str], special: list[str]) -> tokenizers.Tokenizer:
    """Save a word-level tokenizer with a small vocabulary."""
    backend = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: i for i, word in enumerate(words)}, words[0]))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    backend.add_special_tokens(special)
    backend.save(str(folder / "tokenizer.json"))
    return backend


@pytest.mark.parametrize(
    ("text", "ids"),
    [
        ("Hello, world!", [15496, 11, 995, 0]),
        ("The quick brown fox", [464, 2068, 7586, 21831]),
        ("\n\n", [628]),
        ("\n\nx", [198, 198, 87]),
        ("<|endoftext|>", [50256]),
    ],
)
def test_gpt2_tokens_have_the_published_ids(text: str, ids: list[int]) -> None:
    gpt2 = load("gpt2")
    assert gpt2.encode(text).tolist() == ids
    assert gpt2.decode(ids) == text
    assert (gpt2.vocabulary_size, gpt2.end_of_text) == (50257, 50256)


@given(TEXTS)
def test_byte_tokens_are_the_bytes_and_256_for_the_end_of_text(text: str) -> None:
    first, *others = [list(part.encode()) for part in text.split("<|endoftext|>")]
    assert load("bytes").encode(text).tolist() == sum(([256, *part] for part in others), first)


def test_the_byte_tokenizer_has_257_tokens() -> None:
    assert (load("bytes").vocabulary_size, load("bytes").end_of_text) == (257, 256)
    assert load("bytes").encode("a<|endoftext|>b").tolist() == [97, 256, 98]


@pytest.mark.parametrize("name", ["bytes", "gpt2"])
@given(TEXTS | st.sampled_from(AWKWARD))
def test_decoding_inverts_encoding(name: str, text: str) -> None:
    assert load(name).decode(load(name).encode(text)) == text


def test_partial_character_decodes_to_the_replacement_character() -> None:
    assert load("bytes").decode([0xE2, 0x82]) == "\ufffd"


@pytest.mark.parametrize("name", ["bytes", "gpt2"])
def test_chunked_encoding_of_a_long_text_gives_the_same_tokens(name: str, tmp_path: Path) -> None:
    load(name).save(tmp_path)
    whole = tokenizers.Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    text = " ".join(AWKWARD) * 2000
    np.testing.assert_array_equal(load(name).encode(text), whole.encode(text).ids)


def test_a_long_text_without_white_space_can_be_encoded() -> None:
    assert load("bytes").encode("x" * 150_000).tolist() == [ord("x")] * 150_000


@given(TRICKY)
def test_a_text_can_be_cut_at_the_last_gap_without_changing_its_tokens(text: str) -> None:
    gpt2, cut = load("gpt2"), last_gap(text)
    parts = [*gpt2.encode(text[:cut]), *gpt2.encode(text[cut:])]
    assert parts == gpt2.encode(text).tolist()


def test_the_last_gap_is_before_the_white_space_after_the_last_word() -> None:
    assert last_gap("one two\n\nthree") == len("one two")
    assert last_gap("one two! three") == len("one")
    assert last_gap("one") == len("one")


@pytest.mark.parametrize("name", ["bytes", "gpt2"])
def test_a_saved_tokenizer_loads_in_transformers_without_a_network(name: str, tmp_path: Path) -> None:
    load(name).save(tmp_path / "new" / "folder")
    theirs = AutoTokenizer.from_pretrained(tmp_path / "new" / "folder")
    assert (len(theirs), theirs.eos_token_id) == (load(name).vocabulary_size, load(name).end_of_text)
    for text in AWKWARD:
        assert theirs(text).input_ids == load(name).encode(text).tolist()
        assert theirs.decode(theirs(text).input_ids) == text
    # GGUF converters read this key, and Ollama begins every prompt with the BOS token if it is missing.
    assert json.loads((tmp_path / "new/folder/tokenizer_config.json").read_text())["add_bos_token"] is False


def test_token_dtype_is_the_smallest_that_fits(tmp_path: Path) -> None:
    words = [f"w{i}" for i in range(65_536)]
    for count, dtype in [(65_535, np.uint16), (65_536, np.uint32)]:
        save_words(tmp_path, words[:count], ["</s>"])
        wide = tokenizer.load_tokenizer(str(tmp_path))
        assert wide.vocabulary_size == count + 1
        assert wide.encode(f"w1 w{count - 1}").dtype == dtype
        assert wide.encode(f"w1 w{count - 1}</s>").tolist() == [1, count - 1, count]


@pytest.mark.parametrize("declared", ["[STOP]", {"content": "[STOP]", "lstrip": False}])
def test_adjacent_config_defines_the_end_of_text_token(tmp_path: Path, declared: Any) -> None:
    save_words(tmp_path, ["a", "b"], ["</s>", "[STOP]"])
    assert tokenizer.load_tokenizer(str(tmp_path)).end_of_text == 2
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"eos_token": declared}), encoding="utf-8")
    assert tokenizer.load_tokenizer(str(tmp_path)).end_of_text == 3


def test_truncation_padding_and_added_tokens_are_disabled(tmp_path: Path) -> None:
    backend = save_words(tmp_path, ["a", "b"], ["</s>"])
    backend.enable_truncation(3)
    backend.enable_padding(length=8)
    backend.post_processor = tokenizers.processors.TemplateProcessing("$A </s>", special_tokens=[("</s>", 2)])
    backend.save(str(tmp_path / "tokenizer.json"))
    assert tokenizer.load_tokenizer(str(tmp_path)).encode("a b a b a").tolist() == [0, 1, 0, 1, 0]


def test_fingerprints_are_equal_only_for_equal_tokenizers(tmp_path: Path) -> None:
    def saved(words: list[str]) -> Tokenizer:
        save_words(tmp_path, words, ["</s>", "[STOP]"])
        return tokenizer.load_tokenizer(str(tmp_path))

    first, other, same = saved(["a", "b"]), saved(["b", "a"]), saved(["a", "b"])
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": "[STOP]"}', encoding="utf-8")
    ended = saved(["a", "b"])
    assert first.fingerprint == same.fingerprint
    assert len({each.fingerprint for each in (load("bytes"), load("gpt2"), first, other, ended)}) == 5


@pytest.mark.parametrize("name", ["gpt3", "nowhere/words.json", ""])
def test_an_unknown_tokenizer_is_refused(name: str) -> None:
    with pytest.raises(ConfigError, match=rf"'{name}'.*bytes, gpt2"):
        tokenizer.load_tokenizer(name)


@pytest.mark.parametrize("content", [b"", b"{}", b"\xff"])
def test_invalid_tokenizer_file_is_refused(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "tokenizer.json").write_bytes(content)
    with pytest.raises(ConfigError, match=rf"'{tmp_path}/tokenizer.json' is not a tokenizer"):
        tokenizer.load_tokenizer(str(tmp_path))


def test_tokenizer_without_an_end_of_text_token_is_refused(tmp_path: Path) -> None:
    save_words(tmp_path, ["a", "b"], [])
    with pytest.raises(ConfigError, match="eos_token"):
        tokenizer.load_tokenizer(str(tmp_path))


@pytest.mark.parametrize("content", ["[]", "{"])
def test_invalid_tokenizer_config_is_refused(tmp_path: Path, content: str) -> None:
    save_words(tmp_path, ["a", "b"], ["</s>"])
    (tmp_path / "tokenizer_config.json").write_text(content, encoding="utf-8")
    with pytest.raises(ConfigError, match=r"cannot read '.*tokenizer_config\.json'"):
        tokenizer.load_tokenizer(str(tmp_path))


@pytest.mark.parametrize("name", ["bytes", "gpt2"])
def test_token_sizes_sum_to_the_byte_length_of_the_text(name: str) -> None:
    ours = load(name)
    text = "Ishmael — naïve 🐋\r\n\t  ça va?\u00a0日本語"
    assert ours.sizes.shape == (ours.vocabulary_size,)
    assert int(ours.sizes[ours.encode(text)].sum()) == len(text.encode())
    assert ours.sizes[ours.end_of_text] == 0


def test_token_sizes_are_correct_for_space_markers_and_byte_fallback(tmp_path: Path) -> None:
    pieces = ["</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "▁", "a", "b", "ab", "▁ab"]
    merges = [("a", "b"), ("▁", "ab")]
    backend = tokenizers.Tokenizer(
        tokenizers.models.BPE({piece: each for each, piece in enumerate(pieces)}, merges, byte_fallback=True)
    )
    backend.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace(prepend_scheme="never")
    decoders = tokenizers.decoders
    backend.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()])
    backend.add_special_tokens(["</s>"])
    backend.save(str(tmp_path / "tokenizer.json"))
    ours = load(str(tmp_path))
    text = "ab ab a 🐋 ba"
    assert ours.decode(ours.encode(text)) == text
    assert int(ours.sizes[ours.encode(text)].sum()) == len(text.encode())


def test_tokenizer_from_a_file_is_saved_unchanged(tmp_path: Path) -> None:
    save_words(tmp_path, ["a", "b"], ["</s>", "[STOP]"])
    plain = (tmp_path / "tokenizer.json").read_text()
    (tmp_path / "tokenizer.json").write_text(json.dumps(json.loads(plain), indent=7))  # unlike the library's own format
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": "[STOP]"}', encoding="utf-8")
    load(str(tmp_path)).save(tmp_path / "saved")
    assert load(str(tmp_path / "saved")).fingerprint == load(str(tmp_path)).fingerprint
