"""Held-out rows are spread over a source, and rows that cannot be used are reported or make it unusable."""

import json
import re
from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from peer.errors import ConfigError
from peer.lm.data import loader
from peer.lm.data.loader import SourceLoader
from peer.lm.data.sampler import Cursor, Tokens, heldout_batches
from peer.lm.data.token_files import Corpus, load_corpus
from peer.lm.models.packing import count_labels, token_ids
from peer.lm.models.tokenizer import Tokenizer
from tests.lm.chat_templates import chat_run, turns
from tests.lm.text_samples import TOKENIZER, json_lines

LENGTH = 256


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Tokenizer:
    return chat_run(tmp_path_factory.mktemp("model")).load_tokenizer()


def marks(topic: str, count: int) -> list[str]:
    return [f"[{topic}{number}]" for number in range(count)]


def write_chats(path: Path, answers: Iterable[str], question: str = "Q") -> str:
    with path.open("a") as file:
        file.writelines(json.dumps({"messages": turns(question, each)}) + "\n" for each in answers)
    return str(path)


def found(tokens: Tokens, tokenizer: Tokenizer = TOKENIZER) -> list[str]:
    return re.findall(r"\[\w+\]", tokenizer.decode(token_ids(tokens)))


def topics(tokens: Tokens, tokenizer: Tokenizer = TOKENIZER) -> Counter[str]:
    return Counter(each[1] for each in found(tokens, tokenizer))


def load(path: Path | str, tokenizer: Tokenizer = TOKENIZER, length: int = LENGTH) -> Corpus:
    return load_corpus(str(path), tokenizer, None, length=length)


@pytest.mark.slow
def test_every_file_and_every_topic_gives_its_share(tokenizer: Tokenizer, tmp_path: Path) -> None:
    write_chats(tmp_path / "general.jsonl", marks("a", 960) + marks("z", 40))
    write_chats(tmp_path / "identity.jsonl", marks("i", 40))
    corpus = load(tmp_path, tokenizer)
    assert topics(corpus.heldout, tokenizer) == {"a": 48, "z": 2, "i": 2}
    everything = found(corpus.train, tokenizer) + found(corpus.heldout, tokenizer)
    assert sorted(everything) == sorted(marks("a", 960) + marks("z", 40) + marks("i", 40))


@pytest.mark.parametrize(("count", "heldout"), [(3, 2), (30, 2), (100, 5)])
def test_the_split_of_a_small_file_does_not_depend_on_the_sequence_length(
    count: int, heldout: int, tokenizer: Tokenizer, tmp_path: Path
) -> None:
    path = write_chats(tmp_path / "a.jsonl", marks("a", count))
    short, long = (found(load(path, tokenizer, length).heldout, tokenizer) for length in (128, 4096))
    assert short == long and len(short) == heldout


def test_no_copy_of_a_held_out_row_is_trained_on_and_repeated_rows_stay(tokenizer: Tokenizer, tmp_path: Path) -> None:
    emphasized = [each for pair in zip(marks("a", 100), marks("e", 100), strict=True) for each in pair]
    corpus = load(write_chats(tmp_path / "a.jsonl", 2 * emphasized + marks("e", 100)), tokenizer)
    assert topics(corpus.heldout, tokenizer) == {"a": 10}
    assert not {*found(corpus.heldout, tokenizer)} & {*found(corpus.train, tokenizer)}


def test_a_few_rows_that_are_repeated_are_all_learned(tokenizer: Tokenizer, tmp_path: Path) -> None:
    corpus = load(write_chats(tmp_path / "a.jsonl", 10 * marks("a", 3)), tokenizer)
    assert {*found(corpus.train, tokenizer)} == {*marks("a", 3)} and len(found(corpus.train, tokenizer)) == 28


def test_every_long_text_file_gives_its_share_and_no_short_one_is_lost(tmp_path: Path) -> None:
    for topic in "abc":
        (tmp_path / f"{topic}.txt").write_text("".join(marks(topic, 10_000)))
    for number in range(20):
        (tmp_path / f"b{number}.txt").write_text("[n]")
    heldout = topics(load(tmp_path).heldout)
    assert all(250 < heldout[topic] < 1000 for topic in "abc") and heldout["n"] <= 1


def test_thirty_short_texts_are_all_trained_or_validated_on(tmp_path: Path) -> None:
    (path := tmp_path / "a.jsonl").write_bytes(json_lines([f"{each:31}" for each in marks("a", 30)]))
    with closing(SourceLoader(TOKENIZER, 200, 1, 0, None).open([str(path)])) as reader:
        (validation,) = heldout_batches(reader.heldout(9999, 201), 200, 9, 9)
        windows = reader.read(Cursor(), 5)[0]
    assert count_labels(validation) == 2 * 32 - 1
    assert np.count_nonzero(windows[:, 1:] == TOKENIZER.end_of_text) >= 28
    assert len({each for window in (*windows, *validation) for each in found(window)}) == 30


def test_a_streamed_folder_is_validated_on_all_its_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", 0)
    for topic in "abc":
        (tmp_path / f"{topic}.jsonl").write_bytes(json_lines(marks(topic, 2000)))
    with closing(SourceLoader(TOKENIZER, 32, 1, 0, None).open([str(tmp_path)])) as reader:
        assert topics(reader.heldout(65, 33)).keys() == {*"abc"}


@pytest.mark.parametrize("small_bytes", [0, loader.SMALL_BYTES])
def test_unused_rows_are_reported_at_every_start(
    small_bytes: int,
    tokenizer: Tokenizer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", small_bytes)
    path = write_chats(tmp_path / "a.jsonl", marks("a", 50) + [""] * 4 + ["A" * LENGTH] * 2)
    write_chats(Path(path), marks("b", 3), question="Q" * LENGTH)
    for _ in range(2):
        caplog.clear()
        with closing(SourceLoader(tokenizer, LENGTH, 1, 0, tmp_path / "cache").open([path])) as reader:
            for text in (reader.problems, caplog.text):
                assert re.search(r"59 rows, skipped 4 .*empty.* 2 were truncated and 3 dropped", text)


@pytest.mark.slow
def test_a_stream_counts_the_long_conversations_that_it_meets(
    tokenizer: Tokenizer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", 0)
    path = write_chats(tmp_path / "a.jsonl", [*marks("a", 1000), "A" * LENGTH])
    with closing(SourceLoader(tokenizer, LENGTH, 1, 0, None).open([path])) as reader:
        reader.read(Cursor(), 400)
        assert not reader.problems and reader.bad_rows


@pytest.mark.parametrize("small_bytes", [0, loader.SMALL_BYTES])
@pytest.mark.parametrize(
    ("question", "answer", "advice"),
    [("Q", "", "empty.*fix or remove"), ("Q" * LENGTH, "A", "dropped.*shorten"), ("Q", "A" * 9 * LENGTH, "shorten")],
    ids=["skipped", "dropped", "truncated"],
)
def test_a_small_remainder_of_the_data_is_refused(
    small_bytes: int,
    question: str,
    answer: str,
    advice: str,
    tokenizer: Tokenizer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", small_bytes)
    path = write_chats(tmp_path / "a.jsonl", marks("a", 10))
    write_chats(Path(path), [answer] * 30, question)
    for _ in range(2):
        with pytest.raises(ConfigError, match=rf"only [23]\d% usable.*{advice}"):
            SourceLoader(tokenizer, LENGTH, 1, 0, tmp_path / "cache").open([path])
