"""Prometheus exporter for the daemon's status."""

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

METRICS = {
    "peer_info": ("info", "peer metadata in the labels peer_id, run_id, name, model, device, dtype and version"),
    "state": ("gauge", "1, labeled by the current `state`"),
    "round": ("gauge", "number of completed rounds (decreases if the peer reverts to an earlier state)"),
    "loss_nats": ("gauge", "mean training loss of the last round, in nats per token"),
    "epoch": ("gauge", "number of epochs completed by all peers combined"),
    "validation_loss_nats": ("gauge", "latest validation loss, in nats per token"),
    "best_validation_loss_nats": ("gauge", "lowest validation loss so far, in nats per token"),
    "best_validation_round": ("gauge", "round in which the lowest validation loss was measured"),
    "tokens_total": ("counter", "number of training tokens processed"),
    "tokens_per_second": ("gauge", "training speed in the last round, or 0 if the peer is not training"),
    "stall_ratio": ("gauge", "fraction of the last round spent waiting for exchanges"),
    "local_update_norm": ("gauge", "L2 norm of the last local update (weights minus anchor)"),
    "peers": ("gauge", "number of other live peers (estimated in large swarms)"),
    "state_syncs_total": ("counter", "number of state downloads, including rejected states"),
    "checkpoint_timestamp_seconds": ("gauge", "Unix time of the last checkpoint"),
    "exchanges_total": ("counter", "exchanges, labeled by `outcome`: done, declined (by either side) or failed"),
    "skips_total": ("counter", "declined or failed exchanges and downloads, labeled by a known `reason` or by other"),
    "exchange_seconds": ("histogram", "duration of exchanges, measured from the offer"),
    "sent_bytes_total": ("counter", "number of bytes sent in exchanges"),
    "received_bytes_total": ("counter", "number of bytes received in exchanges"),
    "uplink_bytes_per_second": ("gauge", "estimated upload bandwidth"),
    "rtt_seconds": ("gauge", "last round-trip time to a partner"),
    "delta_norm": ("gauge", "L2 norm of the delta of the last exchange"),
    "divergence_ratio": (
        "gauge",
        "distance of two peers' parameters from their mean, relative to its norm (median of 8 exchanges)",
    ),
    "allowance_bytes_per_second": ("gauge", "rate at which exchanges may upload"),
    "sweep_seconds": ("gauge", "time in which this peer exchanges the whole model once"),
    "outer_gain": ("gauge", "factor by which the outer momentum multiplies a steady movement of the weights"),
    "lr_scale": ("gauge", "factor by which the swarm scales the inner learning rate"),
    "alarm": ("gauge", "1 while an alarm is active, labeled by its name in `alarm`"),
    "paused": ("gauge", "1 while the peer is paused, labeled by the `reason` of the pause event"),
}
"""The type and the help text of each metric, by its name without the prefix."""


def _metric(name: str, value: float | Mapping[str, float] | None, label: str = "") -> Family:
    """Return a gauge or a counter of `METRICS`.

    `value` is a number, a mapping from label values to numbers, or None if unknown.
    """
    type_name, text = METRICS[name]
    kind = CounterMetricFamily if type_name == "counter" else GaugeMetricFamily
    if not isinstance(value, Mapping):
        return kind(f"peerloom_{name}", text, value)
    family = kind(f"peerloom_{name}", text, labels=[label])
    for key, number in value.items():
        family.add_metric([key], number)
    return family


def _training_metrics(status: Status) -> Iterator[Family]:
    yield _metric("state", {status.state: 1}, "state")
    if status.started:
        labels = {name: getattr(status, name) for name in INFO}
        yield InfoMetricFamily("peerloom_peer", METRICS["peer_info"][1], labels)
        yield _metric("round", status.round)
        yield _metric("peers", status.peers)
    if status.round_s:
        yield _metric("loss_nats", status.loss)
        yield _metric("epoch", status.epoch)
        yield _metric("tokens_per_second", status.tokens_per_s)
        yield _metric("stall_ratio", status.stall_s / status.round_s)
        yield _metric("local_update_norm", status.local_update_norm)
    if validation := status.validation:
        yield _metric("validation_loss_nats", validation.loss)
        yield _metric("best_validation_loss_nats", validation.best_loss)
        yield _metric("best_validation_round", validation.best_round)
    if status.checkpoint_time:
        saved_s = datetime.fromisoformat(status.checkpoint_time).timestamp()
        yield _metric("checkpoint_timestamp_seconds", saved_s)
    if status.paused and status.state == "paused":
        yield _metric("paused", {status.paused.reason: 1}, "reason")
    yield _metric("tokens_total", status.total_tokens)
    yield _metric("alarm", dict.fromkeys(status.alarms, 1), "alarm")


def _exchange_metrics(status: Status) -> Iterator[Family]:
    outcomes = {"done": status.exchanges, "declined": status.declined, "failed": status.failed}
    yield _metric("exchanges_total", outcomes, "outcome")
    yield _metric("skips_total", status.skipped, "reason")
    yield _metric("state_syncs_total", status.state_syncs)
    yield _metric("sent_bytes_total", status.bytes_sent)
    yield _metric("received_bytes_total", status.bytes_received)
    yield _metric("rtt_seconds", status.rtt_s)
    yield _metric("delta_norm", status.delta_norm)
    yield _metric("divergence_ratio", status.divergence)
    if status.up_bits_per_s:
        yield _metric("uplink_bytes_per_second", status.up_bits_per_s / 8)
    if status.allowance_bits_per_s:
        allowance = status.allowance_bits_per_s / 8
        yield _metric("allowance_bytes_per_second", allowance)
    yield _metric("sweep_seconds", status.sweep_s)
    yield _metric("outer_gain", status.gain)
    yield _metric("lr_scale", status.lr_scale)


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
            METRICS["exchange_seconds"][1],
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
