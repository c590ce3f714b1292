"""Presets stream their data from a server with FineWeb-Edu's layout, and wait while it cannot be reached."""

import gzip
import itertools
import json
import logging
import random
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pytest
from pyarrow import parquet

from peer.errors import ConfigError
from peer.lm.daemon import hub_wait
from peer.lm.daemon.config import Config
from peer.lm.daemon.run_data import select_data
from peer.lm.daemon.startup import open_run
from peer.lm.data import huggingface
from peer.lm.data.loader import SourceLoader, estimate_tokens
from peer.lm.data.sampler import DataCursor, ShardPartition
from peer.lm.data.source import HubDataset, Source, find_files
from peer.lm.data.token_files import load_corpus
from peer.lm.manifest import Manifest
from peer.lm.models.configs import preset_names
from peer.net.limits import BURST_BYTES, RateLimits
from peer.system.home import Home
from tests.lm.fake_huggingface_hub import COMMIT, FakeHub, restart_client
from tests.lm.text_samples import TOKENIZER, open_documents
from tests.support.process_swarm import Processes

FINEWEB = "HuggingFaceFW/fineweb-edu"
RUN = Manifest.preset("gpt-125m")
DOCUMENTS, DOCUMENT_TOKENS, FILES = 24_000, 1000, 100
CARD = """---
license: odc-by
configs:
- {config_name: default, data_files: [{split: train, path: data/*/*}]}
- {config_name: sample-10BT, data_files: [{split: train, path: sample/10BT/*}]}
---
"""


@pytest.fixture(scope="module")
def table(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Parquet file with realistic document and row group sizes, but fewer of them."""
    novel = gzip.decompress(find_files("moby-dick")[0].read_bytes()).decode("ascii", "ignore")
    starts = random.Random(0).sample(range(len(novel) - 4300), DOCUMENTS)
    columns = {"text": [novel[at : at + 4300] for at in starts], "url": [f"https://example.org/{at}" for at in starts]}
    path = tmp_path_factory.mktemp("fineweb") / "table.parquet"
    parquet.write_table(pyarrow.table(columns), path, row_group_size=1000)
    return path


@pytest.fixture
def hub(fake_hub: FakeHub, table: Path) -> FakeHub:
    root = fake_hub.folder / FINEWEB
    names = [f"data/CC-MAIN-2013-{n // 2}/train-{n % 2:05}-of-00002.parquet" for n in range(FILES)]
    for name in (*names, *(f"sample/10BT/{n:03}_00000.parquet" for n in range(FILES))):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).symlink_to(table)
    (root / "README.md").write_text(CARD)
    return fake_hub


def start(folder: Path, **flags: Any) -> tuple[Config, Manifest]:
    """Run the startup of a new `peer join` process, until it creates the daemon."""
    restart_client()
    Home(folder).create()
    config = Config.load({"home": str(folder), **flags})
    hub_wait.wait_for_datasets(config)
    with open_run(config, Home(config.home), {}, lambda: True) as run:
        return config, run


def test_peers_that_share_a_dataset_do_not_multiply_its_epochs(fake_hub: FakeHub, tmp_path: Path) -> None:
    file = fake_hub.folder / "a/set/train.jsonl"
    file.parent.mkdir(parents=True)
    file.write_text("".join(f'{{"text": "{f"Row {row}. " * 50}"}}\n' for row in range(500)))

    def budget(name: str, data: str, peers: int) -> int:
        return start(tmp_path / name, model="gpt-nano", data=[data], epochs=2, peers=peers)[1].tokens or 0

    assert budget("ann", "hf:a/set", 4) == budget("ben", "hf:a/set", 1) > 0
    assert budget("cat", str(file), 4) == pytest.approx(4 * budget("dan", str(file), 1), rel=0.02)


def test_every_preset_but_the_smallest_pins_a_dataset_commit() -> None:
    for name in {*preset_names()} - {"gpt-nano"}:
        dataset = Source.parse(Manifest.preset(name).data.corpus[0]).dataset
        assert dataset and dataset.commit, name


@pytest.mark.realtime
def test_long_rate_limit_is_waited_out(hub: FakeHub, tmp_path: Path) -> None:
    hub.limited, hub.limit_headers = {1}, {"RateLimit": '"resolvers";r=0;t=6'}
    assert start(tmp_path / "home", model="gpt-125m")[1].name == "gpt-125m"


@pytest.mark.slow
def test_five_minutes_of_a_fast_gpu_take_few_requests_and_count_against_the_limits(hub: FakeHub) -> None:
    tokens, limits, waits = 150_000 * 300, RateLimits(max_download=8), list[float]()
    with huggingface.client.metered(lambda size_bytes: limits.throttle_download(size_bytes, waits.append)):
        documents = open_documents(huggingface.hub_files(HubDataset(FINEWEB)), FILES)
        next(itertools.islice(documents.texts(7, DataCursor()), tokens // DOCUMENT_TOKENS, None))
    assert hub.requests["api"] == 2 and hub.requests["cdn"] == hub.requests["datasets"] < 100
    assert hub.sent_bytes / tokens == pytest.approx(3, rel=0.2)
    assert limits.received_bytes == pytest.approx(hub.sent_bytes, rel=0.001)
    assert waits[-1] == pytest.approx(limits.received_bytes - BURST_BYTES, rel=0.001)  # at one byte per second


def test_thousands_of_shards_are_disjoint_and_a_long_run_repeats_little() -> None:
    sampler = ShardPartition(130_000, RUN.shards, RUN.seed)
    shards = random.Random(0).sample(range(RUN.shards), 3000)
    read = np.concatenate([sampler.order(shard, 0) for shard in shards])
    assert len(set(read)) == len(read) >= len(shards)
    groups = [sampler.group(shard, epoch) for shard in shards[:20] for epoch in range(RUN.shards // 100)]
    assert len(set(groups)) > 0.9 * len(groups)


@pytest.mark.slow
def test_the_validation_set_is_small_equal_on_all_peers_and_cached(hub: FakeHub, tmp_path: Path) -> None:
    def read(name: str) -> list[int]:
        loader = SourceLoader(RUN.load_tokenizer(), 1024, RUN.shards, RUN.seed, tmp_path / name)
        return list(loader.open(RUN.data.corpus).heldout(16_385, 1025))

    expected = read("ann")
    assert hub.sent_bytes < 10e6 and hub.requests["datasets"] < 10
    assert read("ben") == expected
    hub.set_mode("failing")
    assert read("ann") == expected


@pytest.mark.slow
def test_the_size_of_a_corpus_is_estimated_without_downloading_it(hub: FakeHub) -> None:
    tokens = estimate_tokens(RUN.data.corpus, RUN.load_tokenizer(), None, 1024)
    assert tokens == pytest.approx(FILES * DOCUMENTS * DOCUMENT_TOKENS, rel=0.2) and hub.sent_bytes < 100
    assert estimate_tokens(["moby-dick@2"], TOKENIZER, None, 1024) == len(load_corpus(None, TOKENIZER, None).train)


def test_an_update_of_the_dataset_changes_neither_a_preset_nor_an_existing_run(hub: FakeHub, tmp_path: Path) -> None:
    flags = {"model": "gpt-125m", "data": (f"hf:{FINEWEB}:sample-10BT",)}
    preset, own = start(tmp_path / "ann")[1], start(tmp_path / "ben", **flags)[1]
    assert own.data.corpus == (f"hf:{FINEWEB}@{COMMIT}:sample-10BT",)
    hub.commit = "f" * 40
    assert start(tmp_path / "cat")[1].run_id == preset.run_id
    for mode in ("up", "failing"):
        hub.set_mode(mode)
        assert select_data(*start(tmp_path / "ben", **flags)).train == own.data.corpus
        assert start(tmp_path / "ann", model="gpt-125m")[1].run_id == preset.run_id


def test_a_mistyped_dataset_is_an_error(hub: FakeHub, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="check its name"):
        start(tmp_path / "ann", data=("hf:no/such",))


def test_a_gated_dataset_is_an_error(hub: FakeHub, tmp_path: Path) -> None:
    hub.set_mode("gated")
    with pytest.raises(ConfigError, match="hf auth login"):
        start(tmp_path / "ann", model="gpt-125m")


@pytest.mark.parametrize("mode", ["failing", "portal", "no-cdn"])
def test_a_new_peer_waits_for_the_hub(hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    class RestoreHub(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            hub.set_mode("up")

    monkeypatch.setattr(hub_wait, "RETRY_S", 0.0)
    hub.set_mode(mode)
    logging.getLogger("peer").addHandler(RestoreHub(logging.WARNING))
    assert start(tmp_path / "ann", model="gpt-125m")[1].run_id == RUN.run_id
    assert hub.mode == "up"


@pytest.fixture
def default_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.setenv("HOME", str(tmp_path))
    home = Home(tmp_path / ".peerloom")
    home.create()
    home.config.write_text("lan = false")
    return home


@pytest.mark.realtime
@pytest.mark.release
def test_default_join_command_streams_fineweb_edu(hub: FakeHub, default_home: Home, processes: Processes) -> None:
    hub.limited = {1}
    processes.start("ann", "join", "--model", "gpt-125m")
    processes.until(lambda: processes.events(".peerloom", "start") and list(default_home.cache.glob("tokens-*.npy")))
    # More than the validation set, so training reads its shard. A whole step would take minutes on a CPU.
    traffic = default_home.traffic
    processes.until(lambda: traffic.exists() and json.loads(traffic.read_text())["bytes"] > 10e6)
    processes.kill("ann")
    assert Manifest.load(default_home.manifest).data.corpus == RUN.data.corpus
    assert hub.requests["api"] == 2  # the card, and one page of files
