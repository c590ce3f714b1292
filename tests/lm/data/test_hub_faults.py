"""Streaming outlasts the faults of a fake Hub, and reads the same data as without them."""

import hashlib
import itertools
import json
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from huggingface_hub import constants

from peer.errors import ConfigError, Unreachable
from peer.lm.data import huggingface, retries
from peer.lm.data.hub_listing import cache_folder
from peer.lm.data.hub_requests import BROKEN_S
from peer.lm.data.huggingface import hub_files, list_files
from peer.lm.data.retries import Outage, SourceUnavailable, waiting
from peer.lm.data.sampler import Cursor, DataCursor
from peer.lm.data.source import HubDataset, Source
from peer.lm.data.streaming import held_out
from peer.lm.models.hub_client import requested_pause_s
from tests.lm.fake_huggingface_hub import COMMIT, FakeHub, restart_client
from tests.lm.text_samples import (
    SHARDS,
    json_lines,
    open_documents,
    random_texts,
    read_epoch,
    source_loader,
    write_parquet,
)
from tests.support.messages import collect_messages

TEXTS = random_texts(4200)
DATASETS = {"few": (3, "parquet"), "many": (70, "parquet"), "lines": (5, "jsonl")}
"""The units of the first dataset are row groups, and those of the others follow from the sizes of the files."""

FEW, MANY = HubDataset("a/few", commit=COMMIT), HubDataset("a/many", commit=COMMIT)


@pytest.fixture(scope="module")
def datasets(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("datasets")
    for name, (files, extension) in DATASETS.items():
        (folder / "a" / name).mkdir(parents=True)
        for number in range(files):
            path = folder / "a" / name / f"{number}.{extension}"
            if extension == "parquet":
                write_parquet(path, TEXTS[number::files], group=200)
            else:
                path.write_bytes(json_lines(TEXTS[number::files]))
    return folder


@pytest.fixture
def hub(fake_hub: FakeHub, datasets: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHub:
    monkeypatch.setattr(huggingface, "DOWNLOAD_BYTES", 0)
    monkeypatch.setattr(retries, "MAX_RETRY_S", 0.01)
    fake_hub.folder = datasets
    fake_hub.page_size = 16
    return fake_hub


def digest(tokens: Any) -> str:
    return hashlib.sha256(tokens.astype("<i8").tobytes()).hexdigest()[:12]


def read_texts(name: str, shard: int) -> list[str]:
    """Return a shard's first epoch, as the loader of a new process finds it.

    This is as patient as a `Prefetcher`, because the random file by which a failing one is judged may be broken too.
    """
    documents = source_loader()._documents(Source.parse(f"hf:a/{name}@{COMMIT}"), [])
    for _ in range(100):
        with suppress(SourceUnavailable):
            documents.units()
            break
    with waiting(lambda outage: None):
        return read_epoch(documents, shard)


# ---------------------------------------------------------------- the listing


@pytest.mark.parametrize(
    ("name", "place", "following", "validation"),
    [
        ("few", DataCursor(0, 1, 52, 61), "8c4494300378", "f286f89280bf"),
        ("many", DataCursor(0, 4, 12, 4), "bf1829831699", "d445aa489d83"),
        ("lines", DataCursor(0, 0, 255, 2), "b044803b37e6", "705e5b7179e0"),
    ],
)
def test_a_position_of_0_9_0_continues_with_the_same_data_and_validation_set(
    hub: FakeHub, name: str, place: DataCursor, following: str, validation: str
) -> None:
    source = f"hf:a/{name}@{COMMIT}"
    with closing(source_loader().open([source])) as reader:
        assert digest(reader.read(Cursor(3, {source: place}), 2000)[0]) == following
        assert digest(reader.heldout(500, 33)) == validation


def test_all_pages_are_listed_once_even_if_the_hub_fails_between_them(hub: FakeHub) -> None:
    def fail_after_three(size_bytes: int) -> None:
        if hub.requests["api"] == 3:
            hub.set_mode("failing")

    with huggingface.client.metered(fail_after_three), pytest.raises(SourceUnavailable):
        list_files(MANY)
    hub.set_mode("up")
    assert [Path(file.name).name for file in list_files(MANY)] == sorted(f"{n}.parquet" for n in range(70))
    assert hub.statuses[200] == 1 + 5  # the card, and the pages


def test_the_listing_of_a_commit_is_kept_but_a_branch_is_looked_up_again(hub: FakeHub) -> None:
    expected = [(file.name, file.size_bytes) for file in list_files(HubDataset("a/many"))]
    restart_client()
    hub.requests.clear()
    assert [(file.name, file.size_bytes) for file in list_files(MANY)] == expected and not hub.requests
    hub.commit = "f" * 40
    assert hub.commit in list_files(HubDataset("a/many"))[0].name


@pytest.mark.parametrize(
    ("stored", "is_used"),
    [
        (json.dumps({"version": 1, "commit": COMMIT, "subsets": [], "sizes": {"kept.parquet": 5}}), True),
        (json.dumps({"version": 2, "commit": COMMIT, "subsets": [], "sizes": {"kept.parquet": 5}}), False),
        ('{"version": 1, "comm', False),
    ],
)
def test_a_stored_listing_is_used_unless_it_is_damaged_or_newer(hub: FakeHub, stored: str, is_used: bool) -> None:
    (cache_folder() / "listings").mkdir(parents=True)
    (cache_folder() / f"listings/a--few@{COMMIT}.json").write_text(stored)
    assert len(list_files(FEW)) == (1 if is_used else 3)


def test_a_cache_that_cannot_be_written_does_not_stop_streaming(hub: FakeHub) -> None:
    Path(constants.HF_ASSETS_CACHE).touch()
    assert len(hub_files(FEW)) == 3


# ---------------------------------------------------------------- failed requests


@pytest.mark.parametrize(("mode", "failures"), [("failing", 1), ("truncating", 1), ("failing", 40), ("no-cdn", 40)])
def test_a_failed_request_is_repeated_alone_and_an_outage_passes_over_nothing(
    hub: FakeHub, mode: str, failures: int
) -> None:
    documents = open_documents(hub_files(FEW))
    hub.statuses.clear()
    expected, served = read_epoch(documents), hub.statuses[206]
    outages = list[Outage]()

    def wait(outage: Outage) -> None:
        outages.append(outage)
        if len(outages) == failures:
            hub.set_mode("up")

    hub.statuses.clear()
    texts = (
        text for place, text in itertools.takewhile(lambda each: not each[0].epoch, documents.texts(0, DataCursor()))
    )
    found = [next(texts)]
    hub.set_mode(mode)
    with waiting(wait):
        found += texts
    assert found == expected and len(outages) == failures
    assert hub.statuses[206] - served == (mode == "truncating") + (failures > 1)  # the cut response; another file


def test_a_connection_that_carries_only_small_responses_is_an_outage(hub: FakeHub) -> None:
    def cut(size_bytes: int) -> None:
        if size_bytes > 100:
            raise ConnectionResetError

    def wait(outage: Outage) -> None:
        if outage.attempts > 4 * retries.STRIKES:
            raise TimeoutError

    with hub_files(FEW)[0].open() as raw, huggingface.client.metered(cut), waiting(wait), pytest.raises(TimeoutError):
        raw.read(1000)


def test_the_last_request_that_a_rate_limit_allows_starts_the_pause() -> None:
    def response(status: int, limit: str, *history: Any) -> Any:
        return SimpleNamespace(status_code=status, headers={"ratelimit": limit}, history=history)

    assert requested_pause_s(response(206, "", response(302, '"resolvers";r=0;t=70'))) == 70
    assert requested_pause_s(response(206, "", response(302, '"resolvers";r=10;t=70'))) == 0


# ---------------------------------------------------------------- broken files


@pytest.mark.parametrize(
    ("name", "broken", "status"),
    [
        ("many", [0], 403),
        ("many", range(0, 70, 7), 404),
        ("few", [0], 503),
        ("few", [1, 2], 401),
        ("lines", [0, 3], 403),
    ],
)
def test_broken_files_are_passed_over_and_the_shards_stay_the_same(
    hub: FakeHub, name: str, broken: Sequence[int], status: int
) -> None:
    files, extension = DATASETS[name]
    lost = {text for number in broken for text in TEXTS[number::files]}
    expected = [text for text in read_texts(name, 2) if text not in lost]
    restart_client()
    hub.broken = {f"/{number}.{extension}": status for number in broken}
    assert read_texts(name, 2) == expected


@pytest.mark.parametrize("name", DATASETS)
def test_a_new_peer_reads_everything_but_a_broken_first_file_and_names_it(hub: FakeHub, name: str) -> None:
    files, extension = DATASETS[name]
    hub.broken = {f"/0.{extension}": 403}
    messages = collect_messages()
    texts = [text for shard in range(SHARDS) for text in read_texts(name, shard)]
    assert sorted(texts) == sorted(text for text in {*TEXTS} - {*TEXTS[::files]} if not held_out(text))
    assert any(f"/0.{extension}' keeps failing (HTTP 403" in each for each in messages)


@pytest.mark.parametrize("is_known", [True, False])
def test_a_file_that_was_broken_at_the_start_is_read_once_it_works_again(hub: FakeHub, is_known: bool) -> None:
    expected = [read_texts("few", shard) for shard in range(SHARDS)] if is_known else None
    now_s = [0.0]
    restart_client(lambda: now_s[0])
    hub.broken = {"/1.parquet": 403}
    documents = source_loader()._documents(Source.parse(str(FEW)), [])
    documents.units()
    hub.broken.clear()
    now_s[0] += BROKEN_S
    found = [read_epoch(documents, shard) for shard in range(SHARDS)]
    assert sorted(itertools.chain(*found)) == sorted(text for text in TEXTS if not held_out(text))
    assert expected in (None, found)


@pytest.mark.parametrize("name", DATASETS)
def test_a_prefetcher_starts_although_the_first_two_files_are_broken(hub: FakeHub, name: str) -> None:
    hub.broken = {f"/{number}.{DATASETS[name][1]}": 403 for number in (0, 1)}
    with closing(source_loader().open([f"hf:a/{name}@{COMMIT}"])) as reader:
        assert len(reader.read(Cursor(), 100)[0]) == 100


def test_a_broken_file_never_changes_the_validation_set(hub: FakeHub) -> None:
    hub.broken = {"/0.parquet": 403}
    with closing(source_loader().open([str(MANY)])) as reader, pytest.raises(Unreachable, match="keeps failing"):
        reader.heldout(500, 33)


def test_a_small_dataset_with_a_broken_file_is_streamed(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(huggingface, "DOWNLOAD_BYTES", 1 << 30)
    hub.broken = {"/1.parquet": 403}
    with closing(source_loader().open([str(FEW)])) as reader:
        assert reader.tokens is None and len(reader.read(Cursor(), 100)[0]) == 100


def test_the_download_of_a_small_dataset_waits_out_a_rate_limit(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(huggingface, "DOWNLOAD_BYTES", 1 << 30)
    hub.limited, hub.limit_headers = set(range(2, 12)), {"Retry-After": "0"}
    folder = huggingface.local_copy(FEW)
    assert folder and len(list(folder.glob("*.parquet"))) == 3


# ---------------------------------------------------------------- tokens


def test_a_revoked_token_is_named_once_and_does_not_block_public_data(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_old")
    hub.revoked.add("hf_old")
    messages = collect_messages()
    assert read_texts("few", 0) and hub.statuses[401] == 1
    assert len([each for each in messages if "unset HF_TOKEN" in each]) == 1
    monkeypatch.setenv("HF_TOKEN", "hf_new")
    hub_files(FEW)
    assert ("datasets", "Bearer hf_new") in hub.tokens and ("cdn", "Bearer hf_new") not in hub.tokens


@pytest.mark.parametrize(("name", "mode"), [("a/private", "up"), ("a/few", "gated")])
@pytest.mark.parametrize("is_revoked", [True, False])
def test_a_token_is_blamed_for_a_denial_only_if_it_is_revoked(
    hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, mode: str, is_revoked: bool
) -> None:
    monkeypatch.delenv("HF_TOKEN", raising=False)
    monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(tmp_path / "token"))
    (tmp_path / "token").write_text("hf_saved")
    hub.revoked = {"hf_saved"} if is_revoked else set()
    hub.set_mode(mode)
    with pytest.raises(ConfigError) as raised:
        hub_files(HubDataset(name))
    assert ("was revoked" in str(raised.value) and "hf auth login" in str(raised.value)) == is_revoked
