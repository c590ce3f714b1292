"""Prometheus exporter for the daemon's status. See docs/metrics.md for the list of metrics."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime

from prometheus_client import CollectorRegistry, Histogram, ProcessCollector, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.core import Metric as Family
from prometheus_client.registry import Collector

from peer.errors import ConfigError
from peer.events import EventRecord
from peer.monitoring.status import Status, assess, update
from peer.net.addresses import format_address
from peer.system.home import Home

INFO = ("peer_id", "run_id", "name", "model", "device", "dtype", "version")
EXCHANGE_SECONDS = (0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0)


def _metric(name: str, text: str, value: float | Mapping[str, float] | None, label: str = "") -> Family:
    """Return a gauge, or a counter if the name ends in `_total`.

    `value` is a number, a mapping from label values to numbers, or None if unknown.
    """
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    if not isinstance(value, Mapping):
        return kind(f"peerloom_{name}", text, value)
    family = kind(f"peerloom_{name}", text, labels=[label])
    for key, number in value.items():
        family.add_metric([key], number)
    return family


def _training_metrics(status: Status) -> Iterator[Family]:
    yield _metric("state", "1 for the current state of the peer", {status.state: 1}, "state")
    if status.started:
        yield InfoMetricFamily("peerloom_peer", "peer metadata", {name: getattr(status, name) for name in INFO})
        yield _metric("round", "completed rounds", status.round)
        yield _metric("peers", "number of other live peers (estimated in large swarms)", status.peers)
    if status.round_s:
        yield _metric("loss_nats", "mean training loss of the last round in nats per token", status.loss)
        yield _metric("epoch", "number of epochs completed by all peers combined", status.epoch)
        yield _metric(
            "tokens_per_second", "training speed in the last round, or 0 if not training", status.tokens_per_s
        )
        yield _metric("stall_ratio", "fraction of the last round stalled by exchanges", status.stall_s / status.round_s)
        yield _metric("local_update_norm", "L2 norm of the last local update", status.local_update_norm)
    if validation := status.validation:
        yield _metric("validation_loss_nats", "latest validation loss in nats per token", validation.loss)
        yield _metric("best_validation_loss_nats", "lowest validation loss in nats per token", validation.best_loss)
        yield _metric("best_validation_round", "round with the lowest validation loss", validation.best_round)
    if status.checkpoint_time:
        saved_s = datetime.fromisoformat(status.checkpoint_time).timestamp()
        yield _metric("checkpoint_timestamp_seconds", "Unix time of the last checkpoint", saved_s)
    if status.paused and status.state == "paused":
        yield _metric("paused", "1 while the peer is paused", {status.paused.reason: 1}, "reason")
    yield _metric("tokens_total", "number of training tokens processed", status.total_tokens)
    yield _metric("alarm", "1 while an alarm is active", dict.fromkeys(status.alarms, 1), "alarm")


def _exchange_metrics(status: Status) -> Iterator[Family]:
    outcomes = {"done": status.exchanges, "declined": status.declined, "failed": status.failed}
    yield _metric("exchanges_total", "exchanges by outcome", outcomes, "outcome")
    yield _metric("skips_total", "number of declined or failed exchanges and state downloads", status.skipped, "reason")
    yield _metric("state_syncs_total", "number of state downloads, including rejected states", status.state_syncs)
    yield _metric("sent_bytes_total", "bytes sent in exchanges", status.bytes_sent)
    yield _metric("received_bytes_total", "bytes received in exchanges", status.bytes_received)
    yield _metric("rtt_seconds", "last round-trip time to a partner", status.rtt_s)
    yield _metric("delta_norm", "L2 norm of the last exchange's delta", status.delta_norm)
    yield _metric("divergence_ratio", "relative distance between two peers' weights", status.divergence)
    if status.up_bits_per_s:
        yield _metric("uplink_bytes_per_second", "estimated upload bandwidth", status.up_bits_per_s / 8)
    if status.allowance_bits_per_s:
        allowance = status.allowance_bits_per_s / 8
        yield _metric("allowance_bytes_per_second", "rate at which exchanges may upload", allowance)
    yield _metric("sweep_seconds", "time in which the whole model is exchanged once", status.sweep_s)
    yield _metric("outer_gain", "factor by which the outer momentum multiplies a steady movement", status.gain)
    yield _metric("lr_scale", "factor by which the swarm scales the inner learning rate", status.lr_scale)


class StatusCollector(Collector):
    """Prometheus collector that derives metrics from the daemon's events. Counters reset when the daemon restarts.

    Args:
        home: The daemon's home folder, whose lock shows whether the daemon's event loop is responsive.
    """

    def __init__(self, home: Home) -> None:
        self._home = home
        self._status = Status()
        self._lock = threading.Lock()
        self.registry = CollectorRegistry()
        self.registry.register(self)
        ProcessCollector(registry=self.registry)
        self._exchange_seconds = Histogram(
            "peerloom_exchange_seconds",
            "duration of exchanges, measured from the offer",
            registry=self.registry,
            buckets=EXCHANGE_SECONDS,
        )

    def update(self, record: EventRecord) -> None:
        """Update the metrics with a logged event."""
        with self._lock:
            self._status = update(self._status, record)
        if record["event"] == "exchange":
            self._exchange_seconds.observe(record["seconds"])

    def collect(self) -> list[Family]:
        """Return all metrics. This method is called from an HTTP server thread on every scrape."""
        holder = self._home.holder()
        renewed = holder.renewed if holder else None
        with self._lock:
            status = assess(replace(self._status, running=True, renewed=renewed), time.time())
            return [*_training_metrics(status), *_exchange_metrics(status)]


@contextmanager
def serve_metrics(collector: StatusCollector, host: str, port: int) -> Iterator[str]:
    """Serve metrics over HTTP and yield the URL of the endpoint. If `port` is 0, a free port is selected.

    Raises:
        ConfigError: If the server cannot listen on the given address.
    """
    try:
        server, thread = start_http_server(port, host, collector.registry)
    except OSError as error:
        raise ConfigError(
            f"--metrics cannot listen on {format_address(host, port)} ({error.strerror}); "
            "use another port, or HOST:PORT with an address of this machine"
        ) from error
    try:
        yield f"http://{format_address(host, server.server_port)}/metrics"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
