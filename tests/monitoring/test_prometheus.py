"""`peer.monitoring.prometheus`: metrics as read by the Prometheus parser, and docs/metrics.md."""

import os
import re
import socket
import threading
import time
import urllib.request
from dataclasses import replace
from pathlib import Path

import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from peer import events
from peer.errors import REASONS, ConfigError
from peer.events import Event
from peer.lm.daemon.config import Config
from peer.monitoring.prometheus import StatusCollector, serve_metrics
from peer.system.home import Home
from tests.support.sample_events import (
    ALARM,
    BUSY,
    EXCHANGE,
    ROUND,
    SAVED,
    SILENT,
    STALLED,
    START,
    SYNCED,
    VALIDATED,
    WAITING,
)

UNUSED_HOME = Home("/nonexistent")


def scrape(url: str) -> dict[str, float]:
    """Return our samples, by name and labels."""
    with urllib.request.urlopen(url, timeout=30) as response:
        return parse(response.read())


def parse(text: bytes) -> dict[str, float]:
    families = text_string_to_metric_families(text.decode())
    samples = [sample for family in families for sample in family.samples if sample.name.startswith("peerloom_")]
    return {" ".join([sample.name, *sample.labels.values()]): sample.value for sample in samples}


def scrape_after(*several: Event) -> dict[str, float]:
    """Return the scraped samples after the given events."""
    collector = StatusCollector(UNUSED_HOME)
    for event in several:
        collector.update(events.record(event, time.time()))
    return parse(generate_latest(collector.registry))


def test_the_documentation_lists_all_metrics_and_no_others() -> None:
    page = (Path(__file__).parents[2] / "docs" / "metrics.md").read_text()
    documented = set(re.findall(r"^\| `(peerloom_\w+)`", page, re.M))
    exchange = replace(EXCHANGE, divergence=0.01)
    last = replace(ROUND, allowance_bits_per_s=1e7, sweep_s=30.0)
    found = scrape_after(START, exchange, BUSY, SILENT, last, SAVED, SYNCED, VALIDATED, ALARM) | scrape_after(WAITING)
    names = {key.partition(" ")[0] for key in found}
    scraped = {re.sub(r"(peerloom_exchange_seconds)_\w+", r"\1", name) for name in names}
    assert scraped == documented


def test_only_counters_exist_before_the_first_event() -> None:
    found = scrape_after()
    assert found.pop("peerloom_state starting") == 1
    assert not any(found[key] for key in found if not key.endswith("_created"))
    assert "peerloom_loss_nats" not in found and "peerloom_round" not in found


def test_a_round_sets_gauges_and_adds_to_counters() -> None:
    found = scrape_after(START, ROUND, replace(ROUND, round=5, loss=2.0, seconds=4.0, stall_s=1.0))
    assert (found["peerloom_round"], found["peerloom_loss_nats"], found["peerloom_tokens_total"]) == (5, 2.0, 8192)
    assert (found["peerloom_tokens_per_second"], found["peerloom_stall_ratio"]) == (1024.0, 0.25)


def test_a_stalled_peer_or_a_blocked_event_loop_reports_no_speed(tmp_path: Path) -> None:
    assert (
        scrape_after(START, ROUND, STALLED).items()
        >= {"peerloom_state stalled": 1, "peerloom_tokens_per_second": 0, "peerloom_peers": 3}.items()
    )
    home = Home(tmp_path)
    collector = StatusCollector(home)
    with home.lock("9f3a", "12D3"):
        for event in (START, EXCHANGE, ROUND):
            collector.update(events.record(event, time.time()))
        assert "peerloom_state training" in parse(generate_latest(collector.registry))
        os.utime(home.lock_file, (0, 0))
        found = parse(generate_latest(collector.registry))
    assert [found[f"peerloom_{name}"] for name in ("state unresponsive", "tokens_per_second", "peers")] == [1, 0, 0]


def test_exchanges_are_counted_by_outcome_and_skips_by_reason() -> None:
    lost = replace(SILENT, bytes_sent=50, bytes_received=7)
    failed_download = events.Skip("gh", "failed", "state-sync", "it left")
    found = scrape_after(START, EXCHANGE, EXCHANGE, BUSY, lost, failed_download)
    counts = {key: value for key, value in found.items() if key.startswith(("peerloom_exchanges", "peerloom_skips"))}
    assert counts == {
        "peerloom_exchanges_total done": 2,
        "peerloom_exchanges_total declined": 1,
        "peerloom_exchanges_total failed": 1,
        "peerloom_skips_total busy": 1,
        "peerloom_skips_total silent": 1,
        "peerloom_skips_total state-sync": 1,
    }
    assert (found["peerloom_sent_bytes_total"], found["peerloom_received_bytes_total"]) == (2050, 4007)
    assert (found["peerloom_exchange_seconds_count"], found["peerloom_uplink_bytes_per_second"]) == (2, 2.5e6)


def test_an_alarm_and_a_pause_last_until_they_end() -> None:
    assert (
        scrape_after(START, ALARM, WAITING).items()
        >= {"peerloom_alarm divergence": 1, "peerloom_paused hours": 1}.items()
    )
    found = scrape_after(START, ALARM, WAITING, replace(ALARM, on=False), events.Resume(4, 60.0))
    assert not [key for key in found if key.startswith(("peerloom_alarm", "peerloom_paused"))]


def test_arbitrary_reasons_of_partners_share_one_series() -> None:
    sent = [replace(BUSY, reason=f"word-{number}") for number in range(100)]
    found = scrape_after(START, *sent, *(replace(SILENT, reason=word) for word in REASONS))
    skips = {key.partition(" ")[2]: value for key, value in found.items() if key.startswith("peerloom_skips")}
    assert skips == {"other": 100, **dict.fromkeys(REASONS, 1)}


def test_an_address_that_cannot_be_used_is_a_config_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        for host, port in (("127.0.0.1", other.getsockname()[1]), ("203.0.113.9", 0)):
            with pytest.raises(ConfigError, match=f"{host}:{port} .*HOST:PORT"):
                serve_metrics(StatusCollector(UNUSED_HOME), host, port).__enter__()


def test_scrapes_see_counters_grow_while_events_are_logged() -> None:
    collector, stop = StatusCollector(UNUSED_HOME), threading.Event()
    records = [events.record(event, 0.0) for event in (EXCHANGE, ROUND, replace(BUSY, reason="other-word"))]

    def train() -> None:
        while not stop.is_set():
            for record in records:
                collector.update(record)

    training = threading.Thread(target=train)
    training.start()
    try:
        with serve_metrics(collector, "127.0.0.1", 0) as url:
            seen = [scrape(url)["peerloom_tokens_total"]]
            while len(seen) < 6 or seen[-1] == seen[0]:
                seen.append(scrape(url)["peerloom_tokens_total"])
    finally:
        stop.set()
        training.join()
    assert seen == sorted(seen)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("0", ("127.0.0.1", 0)),
        ("0.0.0.0:9464", ("0.0.0.0", 9464)),
        ("[::1]:9464", ("::1", 9464)),
    ],
)
def test_address_is_a_port_or_host_and_port(tmp_path: Path, text: str, address: tuple[str, int]) -> None:
    (tmp_path / "config.toml").write_text(f'metrics = "{text}"\n')
    assert Config.load({"home": str(tmp_path)}).metrics == address


@pytest.mark.parametrize("text", ["0.0.0.0", ":9464", "70000", "²"])
def test_invalid_address_error_shows_the_expected_format(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match=r"metrics: .*9464"):
        Config.load({"home": str(tmp_path), "metrics": text})


@pytest.mark.parametrize("alarm", ["overfitting", "loss-spike"])
def test_validation_and_its_alarms_are_gauges(alarm: str) -> None:
    found = scrape_after(START, ROUND, VALIDATED, events.Alarm(alarm, True, "why"))
    names = ("validation_loss_nats", "best_validation_loss_nats", "best_validation_round", "epoch", f"alarm {alarm}")
    assert [found[f"peerloom_{name}"] for name in names] == [2.75, 2.5, 2, 7, 1]
