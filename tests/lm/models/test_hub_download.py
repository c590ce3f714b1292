"""Model downloads from a fake Hub survive faults, obey the user's limits, and fill the standard cache."""

import json
import logging
import os
import random
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import date, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import huggingface_hub
import pytest
from huggingface_hub import constants

from peer.errors import ConfigError, Unreachable
from peer.lm.manifest import Manifest
from peer.lm.models import hub, hub_download
from peer.monitoring.dashboard.overview import lines
from peer.monitoring.status import Status, read_status
from peer.node import download_limits
from peer.node.config import SwarmConfig
from peer.node.download_limits import DownloadLimits
from peer.system.home import Home
from peer.system.traffic import MonthlyTraffic
from tests.lm.fake_huggingface_hub import COMMIT, FakeHub
from tests.lm.join_command import start
from tests.support.process_swarm import DEADLINE_S, Processes, tiny_config
from tests.support.small_disk import limit_file_size

MODEL = Path("hf:some/model")
FILES = {"config.json": b"{}", "chat_template.jinja": b"", "model.safetensors": random.Random(0).randbytes(1_000_000)}
TOTAL_BYTES = sum(map(len, FILES.values()))
CUT_BYTES = 400_000
CHUNK_BYTES = 50_000


@pytest.fixture
def server(fake_hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> FakeHub:
    """A Hub with one model, whose clients retry without delay."""
    for name, content in (FILES | {"pytorch_model.bin": b"pickle", "onnx/config.json": b"other"}).items():
        path = fake_hub.folder / "some/model" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    monkeypatch.setattr(hub_download, "RETRY_S", 0.001)
    monkeypatch.setattr(hub_download, "MAX_RETRY_S", 0.01)
    monkeypatch.setattr(download_limits, "CHECK_S", 0.001)
    monkeypatch.setattr(constants, "DOWNLOAD_CHUNK_SIZE", CHUNK_BYTES)
    return fake_hub


def download(wait: bool = True) -> Path:
    """Download the model as a new process would, and check its content and that no partial file remains."""
    hub.local_folder.cache_clear()
    folder = hub.local_folder(MODEL, wait)
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == FILES
    assert {path.suffix for path in Path(constants.HF_HUB_CACHE).glob("*/blobs/*")} == {""}
    return folder


@contextmanager
def on_message(words: str, react: Callable[[], object], times: int = 1) -> Iterator[None]:
    """Call `react` when a message with these words has been logged `times` times, and require that this happens."""
    seen = []

    class Reaction(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if words in record.getMessage():
                seen.append(record)
                if len(seen) == times:
                    react()

    logging.getLogger("peer").addHandler(handler := Reaction())
    try:
        yield
    finally:
        logging.getLogger("peer").removeHandler(handler)
    assert len(seen) >= times


def interrupt() -> None:
    signal.raise_signal(signal.SIGINT)


# ---------------------------------------------------------------- the cache


def test_huggingface_hub_finds_the_files_and_nothing_is_downloaded_twice(server: FakeHub) -> None:
    folder = download()
    assert huggingface_hub.try_to_load_from_cache("some/model", "config.json") == str(folder / "config.json")
    cache = huggingface_hub.scan_cache_dir(constants.HF_HUB_CACHE)
    assert (cache.size_on_disk, cache.warnings) == (TOTAL_BYTES, [])
    assert folder.name == COMMIT and download() == folder
    server.commit = "f" * 40
    assert download().name == server.commit
    server.set_mode("failing")
    assert download().name == server.commit
    assert server.sent_bytes == TOTAL_BYTES


def test_the_partial_file_of_a_killed_process_is_removed(server: FakeHub) -> None:
    stale = download().parents[1] / "blobs" / "abc.123.incomplete"
    stale.touch()
    os.utime(stale, (0, 0))
    download()


def test_concurrent_downloads_share_one_transfer(server: FakeHub) -> None:
    with ThreadPoolExecutor(3) as pool:
        assert len(set(pool.map(lambda _: download(), range(3)))) == 1
    assert server.sent_bytes == TOTAL_BYTES


def test_the_token_is_sent_only_to_the_hub(server: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    download()
    assert server.tokens == {("api", "Bearer hf_secret"), ("some", "Bearer hf_secret"), ("cdn", "")}


def test_a_revoked_token_blocks_no_public_model_and_is_named_for_a_gated_one(
    server: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_old")
    server.revoked.add("hf_old")
    server.set_mode("gated")
    with pytest.raises(ConfigError, match="unset HF_TOKEN"):
        download()
    server.set_mode("up")
    download()


def test_a_download_waits_as_long_as_the_rate_limit_asks(server: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    sleeps_s = [0.0]
    monkeypatch.setattr("tenacity.nap.time", SimpleNamespace(sleep=sleeps_s.append))
    server.clock = lambda: sum(sleeps_s)
    server.limited_until_s = 280
    download()
    assert sleeps_s == [0, 280]


def test_progress_shows_bytes_and_time_left(
    server: FakeHub, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(hub_download, "PROGRESS_S", 0.0)
    download()
    assert any("kB of 1.0 MB" in line and line.endswith(" left") for line in caplog.messages)


def test_a_new_peer_is_shown_while_it_downloads_its_model(
    server: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub_download, "PROGRESS_S", 0.0)
    (server.folder / "some/model/config.json").write_text(tiny_config(128))
    home = Home(tmp_path / "ann")
    seen = list[Status]()

    def look_and_stop() -> None:
        seen.append(read_status(home))
        raise KeyboardInterrupt

    with on_message("kB of 1.0 MB", look_and_stop, times=3), pytest.raises(KeyboardInterrupt):
        start(str(home.path), f"--init {MODEL} --data moby-dick --device cpu")
    assert (seen[0].running, seen[0].state) == (True, "starting")
    assert "of 1.0 MB" in dict(lines(seen[0]))["progress"]
    stopped = read_status(home)
    assert not stopped.running and "progress" not in dict(lines(stopped))


# ---------------------------------------------------------------- faults


def test_a_cut_connection_costs_no_byte(server: FakeHub) -> None:
    server.fault = CUT_BYTES, "up"
    download(wait=False)
    assert server.sent_bytes == TOTAL_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["failing", "portal", "no-cdn"])
def test_an_outage_during_the_download_is_waited_out(server: FakeHub, mode: str) -> None:
    server.fault = CUT_BYTES, mode
    with on_message("retrying", lambda: server.set_mode("up"), times=2):
        download(wait=False)


@pytest.mark.parametrize("mode", ["failing", "portal"])
def test_an_outage_at_the_start_is_waited_out_unless_there_is_another_source(server: FakeHub, mode: str) -> None:
    server.set_mode(mode)
    with pytest.raises(Unreachable):
        download(wait=False)
    with on_message("retrying", lambda: server.set_mode("up"), times=3):
        download()
    assert server.sent_bytes == TOTAL_BYTES


def test_a_silent_hub_is_reported(server: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_download, "IDLE_TIMEOUT_S", 0.3)
    server.set_mode("hanging")
    with on_message("silent", lambda: server.set_mode("up")):
        download()


def test_a_restart_continues_after_an_endless_outage(server: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_download, "MAX_OUTAGE_S", 0.01)
    server.fault = CUT_BYTES, "failing"
    for _ in range(2):  # the second attempt must not mistake the partial download for a cached model
        with pytest.raises(Unreachable, match="HTTP 503"):
            download()
    server.set_mode("up")
    download()


def test_a_server_that_ignores_ranges_still_completes_the_file(server: FakeHub) -> None:
    server.fault = CUT_BYTES, "no-range"
    download()
    assert server.sent_bytes == TOTAL_BYTES + CUT_BYTES


def test_a_full_disk_is_not_mistaken_for_an_outage(server: FakeHub) -> None:
    with limit_file_size(CUT_BYTES), pytest.raises(ConfigError, match="set HF_HOME"):
        download()
    download()


def test_errors_that_a_retry_cannot_fix_are_raised_at_once(server: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="the Hub has no model 'no/model'"):
        hub.local_folder(Path("hf:no/model"))
    for name in ("hf:a/b/c", "hf:a/b--c"):
        with pytest.raises(ConfigError, match="is not a valid Hub model"):
            hub.local_folder(Path(name))
    server.set_mode("gated")
    with pytest.raises(ConfigError, match="hf auth login"):
        download()
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(Unreachable, match="HF_HUB_OFFLINE"):
        download()


# ---------------------------------------------------------------- limits


@contextmanager
def limits(home: Home, **settings: Any) -> Iterator[None]:
    home.create()
    with hub_download.limited(DownloadLimits(SwarmConfig.of(settings), home)):
        yield


def test_the_download_limit_paces_the_transfer(server: FakeHub, tmp_path: Path) -> None:
    began_s = time.monotonic()
    with limits(Home(tmp_path / "home"), max_download="16Mbit"):
        download()
    assert 8 * (TOTAL_BYTES - 65_536) / (time.monotonic() - began_s) <= 16e6  # a slow machine only lowers the rate


def test_a_model_is_downloaded_only_if_it_fits_the_quota_and_counts_toward_it(server: FakeHub, tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with pytest.raises(ConfigError, match=r"takes 1\.0 MB, but only 400.* kB"), limits(home, quota="400kB"):
        download()
    assert server.sent_bytes == 0
    with limits(home, quota="1GB"):
        download()
    assert MonthlyTraffic(home.traffic).used_bytes(date.today()) == TOTAL_BYTES


def test_nothing_is_downloaded_outside_the_hours(server: FakeHub, tmp_path: Path) -> None:
    hours = "-".join(f"{datetime.now() + timedelta(hours=ahead):%H:%M}" for ahead in (2, 3))
    with pytest.raises(KeyboardInterrupt), limits(Home(tmp_path / "home"), hours=hours), on_message(hours, interrupt):
        download()
    assert server.sent_bytes == 0


def test_a_pause_suspends_the_download_and_shows_in_the_status(server: FakeHub, tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    server.fault = CUT_BYTES, "failing"

    def pause() -> None:
        server.set_mode("up")
        home.pause()

    def resume() -> None:
        home.resume()
        assert read_status(home).state == "paused"

    with limits(home), home.lock("run", "peer"), on_message("retrying", pause), on_message("suspended", resume):
        download()
        assert read_status(home).state == "starting"


@pytest.mark.realtime
def test_peer_join_stops_on_the_first_interrupt_and_obeys_its_quota(server: FakeHub, processes: Processes) -> None:
    home = Home(processes.folder / "home")
    join = ("join", "--init", str(MODEL), "--home", home.path, "--device", "cpu")
    config = json.dumps(Manifest.preset("gpt-nano").config)  # It is checked before the weights are downloaded.
    (server.folder / "some/model/config.json").write_text(config)
    server.fault = CUT_BYTES, "hanging"
    processes.start("first", *join)
    processes.until(lambda: server.sent_bytes >= CUT_BYTES)
    processes.stop("first", signal.SIGINT, status=130)
    assert "Traceback" not in processes.log("first") and "silent" not in processes.log("first")
    server.set_mode("up")
    assert processes.start("second", *join, "--quota", "600kB").wait(DEADLINE_S) == 1
    assert "raise --quota" in processes.log("second")
