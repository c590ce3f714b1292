"""`peer.lm.data.huggingface`: Hub datasets are read like local files, tested against a fake Hub."""

import itertools
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from peer.errors import ConfigError, Unreachable
from peer.lm.data import huggingface, loader, prefetch
from peer.lm.data.hub_requests import BROKEN_S
from peer.lm.data.huggingface import hub_files
from peer.lm.data.retries import SourceUnavailable
from peer.lm.data.sampler import Cursor, DataCursor
from peer.lm.data.source import HubDataset
from peer.lm.data.streaming import held_out
from tests.lm.fake_huggingface_hub import COMMIT, FakeHub, restart_client
from tests.lm.text_samples import (
    SHARDS,
    TOKENIZER,
    compress,
    json_lines,
    open_documents,
    random_texts,
    read_epoch,
    source_loader,
    write_parquet,
)
from tests.support.messages import collect_messages

TEXTS = random_texts(600)
CARD = """---
configs:
- config_name: tables
  data_files: [{split: train, path: tables/*.parquet}]
- config_name: lines
  data_files: [{split: train, path: lines/*}]
- config_name: untrained
  data_files: [{split: test, path: tables/*.parquet}]
---
# A dataset
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Hub files: a dataset with subsets, one without a card, one of images, and one with a loading script."""
    root = tmp_path / "hub"
    for name in ("a/set/tables", "a/set/lines", "a/plain", "a/pictures", "a/program"):
        (root / name).mkdir(parents=True)
    (root / "a/set/README.md").write_text(CARD)
    for number in range(3):
        write_parquet(root / f"a/set/tables/{number}.parquet", TEXTS[number::3])
    for name, texts in (("a.jsonl", TEXTS[:300]), ("b.jsonl.gz", TEXTS[300:500]), ("c.jsonl.zst", TEXTS[500:])):
        (root / "a/set/lines" / name).write_bytes(compress(json_lines(texts), name))
    (root / "a/plain/train.jsonl").write_bytes(json_lines(TEXTS))
    (root / "a/pictures/1.png").write_bytes(b"\x89PNG")
    (root / "a/program/program.py").write_text("raise SystemExit('it ran')")
    return root


@pytest.fixture
def hub(folder: Path, fake_hub: FakeHub) -> FakeHub:
    return fake_hub


@pytest.mark.parametrize(("name", "subset"), [("a/set", "tables"), ("a/set", "lines"), ("a/plain", "")])
def test_shards_partition_the_documents_of_a_subset(hub: FakeHub, tmp_path: Path, name: str, subset: str) -> None:
    documents = open_documents(hub_files(HubDataset(name, subset)))
    texts = [text for shard in range(SHARDS) for text in read_epoch(documents, shard)]
    assert sorted(texts) == sorted(text for text in TEXTS if not held_out(text))


def test_reading_resumes_without_downloading_earlier_data(hub: FakeHub, tmp_path: Path, folder: Path) -> None:
    write_parquet(folder / "a/set/tables/0.parquet", random_texts(20_000, seed=2), group=1000)
    for number in (1, 2):
        (folder / f"a/set/tables/{number}.parquet").unlink()
    documents = open_documents(hub_files(HubDataset("a/set", "tables")))
    windows = list(itertools.islice(documents.windows(1, DataCursor()), 3000))
    documents = open_documents(hub_files(HubDataset("a/set", "tables")))
    sent_bytes = hub.sent_bytes
    again = list(itertools.islice(documents.windows(1, windows[2899].place), 100))
    for one, other in zip(windows[2900:], again, strict=True):
        np.testing.assert_array_equal(one.tokens, other.tokens)
    assert 0 < hub.sent_bytes - sent_bytes < (folder / "a/set/tables/0.parquet").stat().st_size / 10


@pytest.mark.parametrize(
    ("source", "words"),
    [
        (
            "hf:a/none",
            "does not provide dataset 'hf:a/none' .*check its name.*`peer exec hf auth login`",
        ),
        ("hf:a/set", "use hf:a/set:SUBSET .*'tables'"),
        ("hf:a/set:none", "no subset 'none'.*'lines'"),
        ("hf:a/set:untrained", "files in the split 'train'"),
        ("hf:a/set:tables#body", "does not have the columns 'body', only .*text"),
        ("hf:a/pictures", "has no Parquet"),
        ("hf:a/program", "scripts are never run"),
    ],
)
def test_a_dataset_that_cannot_be_read_is_refused_at_the_first_read(
    hub: FakeHub, tmp_path: Path, source: str, words: str
) -> None:
    with pytest.raises(ConfigError, match=words):
        source_loader(cache=tmp_path).open([source]).read(Cursor(), 1)


@pytest.mark.parametrize(("subset", "pattern"), [("tables", "a/set/tables/*"), ("lines", "a/set/lines/*")])
def test_a_small_dataset_is_downloaded_once_and_read_like_its_files(
    hub: FakeHub, tmp_path: Path, folder: Path, subset: str, pattern: str
) -> None:
    def read(source: str, shard: int) -> np.ndarray:
        return source_loader(cache=tmp_path / "cache").open([source]).read(Cursor(shard), 50)[0]

    for shard in range(SHARDS):
        np.testing.assert_array_equal(read(f"hf:a/set@{COMMIT}:{subset}", shard), read(f"{folder}/{pattern}", shard))
        hub.set_mode("failing")
    assert hub.sent_bytes == pytest.approx(sum(each.stat().st_size for each in folder.glob(pattern)), abs=1)


def test_an_interrupted_download_is_resumed(hub: FakeHub, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(huggingface, "_DOWNLOAD_BLOCK_BYTES", 1000)
    monkeypatch.setattr(huggingface, "MAX_OUTAGE_S", 0.0)
    hub.limited, hub.limit_headers = {5}, {"Retry-After": "0"}
    with pytest.raises(Unreachable, match="try again"):
        source_loader().open(["hf:a/plain"])
    copy = huggingface.local_copy(HubDataset("a/plain"))
    original = (folder / "a/plain/train.jsonl").read_bytes()
    assert copy and next(copy.glob("0*")).read_bytes() == original
    assert hub.sent_bytes == pytest.approx(len(original), abs=2)


def test_a_gated_dataset_asks_for_a_login(hub: FakeHub) -> None:
    hub.set_mode("gated")
    with pytest.raises(ConfigError, match="hf auth login"):
        hub_files(HubDataset("a/plain"))


@pytest.mark.parametrize(
    "names",
    [
        "TinyStories-train.txt data/train-00000-of-00004-2d5a.parquet data/validation-00000-of-00001-869c.parquet",
        "train/a.csv en/train_2/b.csv test/a.csv train.csv",
        "my-train.jsonl training1.jsonl constraint.jsonl dev.jsonl",
        "shard_00000.parquet more/latest.parquet .hidden/a.parquet dataset_infos.json",
    ],
)
def test_training_split_matches_the_datasets_library(fake_hub: FakeHub, names: str) -> None:
    from datasets.data_files import DataFilesList, get_data_patterns

    root = fake_hub.folder / "a/b"
    for name in names.split():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("x")
    expected = DataFilesList.from_patterns(get_data_patterns(str(root))["train"], str(root))
    assert {str(root / file.name.split("/", 5)[5]) for file in hub_files(HubDataset("a/b"))} == set(expected)


@pytest.mark.parametrize(
    ("headers", "pause_s"),
    [
        ({"RateLimit": '"resolvers";r=0;t=55'}, 55),
        ({"Retry-After": "40"}, 40),
        ({"Retry-After": "40", "RateLimit": '"resolvers";r=2999;t=250'}, 40),
        ({"Retry-After": "Thu, 01 Jan 1970 00:01:30 GMT"}, 90),
        ({"Retry-After": "soon"}, 300),
        ({}, 300),
    ],
)
def test_no_request_is_sent_until_a_rate_limit_has_ended(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, headers: dict[str, str], pause_s: int
) -> None:
    now_s = [0]
    restart_client(lambda: now_s[0])
    monkeypatch.setattr("peer.system.runtime.time", lambda: now_s[0])
    hub.limited, hub.limit_headers = {1}, headers
    for now_s[0] in (0, pause_s - 1):
        with pytest.raises(SourceUnavailable, match="rate limit"):
            hub_files(HubDataset("a/plain"))
    assert hub.requests == {"api": 2, "datasets": 1}
    now_s[0] = pause_s
    assert hub_files(HubDataset("a/plain"))


@pytest.mark.parametrize("mode", ["truncating", "portal", "no-cdn"])
def test_a_bad_response_is_an_outage_and_skips_no_rows(hub: FakeHub, mode: str) -> None:
    documents = open_documents(hub_files(HubDataset("a/set", "tables")))
    hub.set_mode(mode)
    with pytest.raises(SourceUnavailable):
        read_epoch(documents)


@pytest.mark.parametrize("unit_bytes", [1500, 5000])
def test_units_derived_from_file_sizes_cover_every_row_once(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, unit_bytes: int
) -> None:
    monkeypatch.setattr("peer.lm.data.formats.TABLE_BYTES_OPENED", 0)
    monkeypatch.setattr("peer.lm.data.formats.TABLE_UNIT_BYTES", unit_bytes)
    documents = open_documents(hub_files(HubDataset("a/set", "tables")))
    texts = [text for shard in range(SHARDS) for text in read_epoch(documents, shard)]
    assert sorted(texts) == sorted(text for text in TEXTS if not held_out(text))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["failing", "hanging"])
def test_while_the_hub_is_unreachable_other_data_is_read_and_no_window_is_lost_or_repeated(
    hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    monkeypatch.setattr(huggingface, "DOWNLOAD_BYTES", 0)
    monkeypatch.setattr(loader, "IDLE_TIMEOUT_S", 1.0)
    monkeypatch.setattr(prefetch, "MIN_AHEAD_TOKENS", 0)
    monkeypatch.setattr(loader, "REMOTE_AHEAD_S", 0.0)
    (tmp_path / "a.txt").write_text("x" * 5000)
    documents = open_documents(hub_files(HubDataset("a/set", "lines")))
    expected = (window.tokens for window in documents.windows(2, DataCursor()))
    messages = collect_messages()
    reader = source_loader(cache=tmp_path / "cache").open([f"{tmp_path}/a.txt", "hf:a/set:lines"])
    cursor, from_hub = Cursor(2), 0

    def read_until(condition: Callable[[], bool]) -> None:
        nonlocal cursor, from_hub
        while not condition():
            rows, cursor = reader.read(cursor, 2)
            for row in rows:
                if not set(row) <= {ord("x"), TOKENIZER.end_of_text}:
                    np.testing.assert_array_equal(row, next(expected))
                    from_hub += 1

    read_until(lambda: from_hub >= 20)
    messages.clear()
    hub.set_mode(mode)
    read_until(lambda: bool(messages))
    assert "data 'hf:a/set:lines' cannot be reached (" in messages[0]
    before, steps = from_hub, itertools.count()
    read_until(lambda: next(steps) == 20)
    assert from_hub == before
    hub.set_mode("up")
    read_until(lambda: from_hub >= before + 20)
    assert messages[1] == "data 'hf:a/set:lines' is available again"
    reader.close()


def test_temporarily_missing_file_is_read_later(hub: FakeHub, tmp_path: Path, folder: Path) -> None:
    now_s = [0.0]
    restart_client(lambda: now_s[0])
    (file, *_) = hub_files(HubDataset("a/set", "lines"))
    path = folder / "a/set/lines/a.jsonl"
    path.rename(path.with_suffix(".away"))
    with file.open() as raw, pytest.raises(SourceUnavailable, match="404"):
        raw.readline()
    path.with_suffix(".away").rename(path)
    now_s[0] += BROKEN_S
    with file.open() as raw:
        assert raw.readline().startswith(b'{"id"')


# ------------------------------------------------------------------ processes


@pytest.mark.slow
def test_hub_libraries_are_not_imported_for_local_data(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_bytes(json_lines(TEXTS))
    code = f"""
import sys, torch
before = set(sys.modules)
from peer.lm.data.sampler import Cursor
from peer.lm.data.loader import SourceLoader
from peer.lm.models import tokenizer
loader = SourceLoader(tokenizer.load_tokenizer("bytes"), 32, 1, 0, None)
loader.open(["moby-dick", "{tmp_path}/a.jsonl"]).read(Cursor(), 4)
assert not {{"datasets", "fsspec"}} & (set(sys.modules) - before)
"""
    subprocess.run([sys.executable, "-P", "-c", code], check=True)
