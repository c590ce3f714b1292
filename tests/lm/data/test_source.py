"""`peer.lm.data.source`: parsing of data sources in `--data` and in a manifest's corpus."""

import os
from pathlib import Path

import pytest

from peer.errors import ConfigError
from peer.lm.data.source import HubDataset, Source, absolute, parse


@pytest.mark.parametrize(
    ("text", "source"),
    [
        ("a/b.txt", Source("a/b.txt", "a/b.txt")),
        ("a.txt@.5", Source("a.txt", "a.txt", weight=0.5)),
        ("a.txt@1e-3", Source("a.txt", "a.txt", weight=1e-3)),
        ("me@1/a.txt", Source("me@1/a.txt", "me@1/a.txt")),
        ("me@home@3", Source("me@home", "me@home", weight=3.0)),
        ("a.jsonl#body@2", Source("a.jsonl#body", "a.jsonl", "body", 2.0)),
        ("a#prompt=b c+d,completion=e@2", Source("a#prompt=b c+d,completion=e", "a", "prompt=b c+d,completion=e", 2.0)),
        ("c#/a.jsonl", Source("c#/a.jsonl", "c#/a.jsonl")),
        ("note #1.txt", Source("note #1.txt", "note #1.txt")),
        ("hf:some/thing:CC-MAIN#raw@0.1", Source("hf:some/thing:CC-MAIN#raw", "hf:some/thing:CC-MAIN", "raw", 0.1)),
    ],
)
def test_a_source_is_a_name_a_column_and_a_weight(text: str, source: Source) -> None:
    assert Source.parse(text) == source


def test_hub_dataset_has_a_name_and_an_optional_subset() -> None:
    assert Source.parse("hf:some/thing").dataset == HubDataset("some/thing")
    assert Source.parse("hf:some/thing:part.1@2").dataset == HubDataset("some/thing", "part.1")
    for commit in ("ab" * 20, "1" * 40):  # the second value is not a weight
        assert Source.parse(f"hf:a/b@{commit}").dataset == HubDataset("a/b", "", commit)
        assert Source.parse("hf:a/b:c#d@2").at_commit(commit) == f"hf:a/b@{commit}:c#d@2"
    assert Source.parse("some/thing").dataset is None


@pytest.mark.parametrize(
    ("texts", "words"),
    [
        ([""], "data source is empty; specify"),
        (["a@0"], "data 'a@0' has an invalid weight 0; expected a positive number"),
        (["a@-1"], "has an invalid weight -1;"),
        (["a@1.2.3"], r"has an invalid weight 1\.2\.3;"),
        (["a@1e400"], "has an invalid weight 1e400;"),
        *(([f"a#{each}"], "#prompt=COLUMN,completion=") for each in ("prompt=b", "answer=b", "text=", "text=b,text=c")),
        (["hf:thing"], "is not a valid Hub dataset; use hf:OWNER/NAME"),
        (["hf:a/b:"], "is not a valid Hub dataset"),
        (["a", "b", "a@2"], "data 'a' is listed twice; list it once, with a weight: 'a@2'"),
    ],
)
def test_invalid_source_is_refused(texts: list[str], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        parse(texts)


def test_only_paths_are_made_absolute(tmp_path: Path) -> None:
    assert absolute("moby-dick@2") == "moby-dick@2"
    assert absolute("hf:some/thing#raw@2") == "hf:some/thing#raw@2"
    assert absolute("a/../b.txt#raw@2", tmp_path) == f"{tmp_path}/b.txt#raw@2"
    assert absolute("~/b.txt") == os.path.expanduser("~/b.txt")
