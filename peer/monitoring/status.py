"""Status of a daemon, derived from its event log.

The status is used by `peer status`, `peer top`, `peer swarm` and the Prometheus exporter.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, replace
from datetime import datetime
from functools import reduce
from statistics import median
from typing import Any

from peer.errors import REASONS, ConfigError
from peer.events import Evaluation, EventRecord, Improvement
from peer.monitoring.upload import Upload, merge_uploads
from peer.run.forecast import Forecast
from peer.system import event_log, files, runtime
from peer.system.event_log import EventLog
from peer.system.home import Home
from peer.system.lease import LockHolder
from peer.system.traffic import MonthlyTraffic
lazy from peer.net.dht import KNOWN_FILE, read_known

RECENT_EXCHANGES = 8
"""Number of recent exchanges over which the median divergence is computed.

The median is used because individual estimates are noisy.
"""

UNRESPONSIVE_S = 30.0
"""A process is unresponsive if it has not renewed its lock for this many seconds."""

ISOLATED_S = 120.0
ISOLATED_ROUNDS = 2
"""An exchange is recent if it completed within the last `ISOLATED_S` seconds or the last `ISOLATED_ROUNDS` rounds."""

TRAINING_STATES = ("training", "connecting", "isolated", "alone")
"""The states in which the peer takes inner steps."""

AVERAGING_STATES = ("training", "finishing")
"""The states in which the peer completes exchanges."""

OFFLINE_STATES = ("stopped", "finished", "unresponsive", "paused")
"""The states in which the peer is not in contact with other peers."""

DEGRADED = "the final model is far worse than an earlier one. Choose another from: peer status --checkpoints"

UNCONFIRMED = (
    "the run is over, but this peer's model was not confirmed to be the swarm's. Start the peer again while others are "
    "online"
)


@dataclass(frozen=True)
class Incident:
    """A pause, shutdown or failed exchange, with its reason and ISO 8601 timestamp."""

    reason: str
    detail: str
    time: str
    partner: str | None = None


@dataclass
class Status:
    """Status of a daemon since its last `start` event.

    Attributes that are not listed here have the same meaning as the event field of the same name.

    Attributes:
        state: What the peer is doing, as determined by `assess`. docs/metrics.md lists the states.
        state_s: How long the evidence for the state has lasted, in seconds, or None if that is not known.
        running: Whether a daemon holds the lock on the home directory.
        renewed: Unix time at which the running daemon last renewed its lock.
        pid: Process ID of the daemon, or None if it is not running.
        host: Name of the machine on which the daemon is running, or an empty string if it is not running.
        uptime_s: Time since the daemon started, in seconds, or None if the daemon is not running.
        is_library: Whether the peer is a custom training script. The `peer join` and `peer export` commands cannot be
            used with such a peer.
        is_bootstrap: Whether the process is a bootstrap node. If True, `bootstraps` contains the node's address.
        round_s: Duration of the last round in seconds.
        left_s: Time until the end of the run at that pace, or None unless the peer is training.
        round_tokens: Number of training tokens processed in the last round.
        tokens_per_s: Training throughput in the last round, in tokens per second, or 0 if the peer is not training.
        work_share: This peer's share of the swarm's work in the last round, or None if it is alone or was alone
            in that round.
        total_tokens: Number of training tokens processed.
        loss: Training loss of the last round, or None if no round has completed or the loss was not finite.
        validation: The latest `validation` event, or None before the first evaluation and after a rollback.
        improvement: The `improvement` event of the final model, or None if there is none.
        up_bits_per_s: Estimated upload capacity of the connection in bits per second. It can exceed `max_upload`.
        upload: What exchanges have sent in the current and the previous round, or None before the first exchange. If
            the peer is no longer averaging, this is the last period in which it was.
        round_upload: The part of `upload` that belongs to the current round.
        was_alone: Whether the peer has been paused or without other peers since its last exchange.
        sent_bits_per_s: Mean rate of `upload` in bits per second, or None unless the peer is averaging.
        allowance_bits_per_s: Rate at which exchanges may upload, in bits per second.
        sweep_s: Measured time in which the whole model is exchanged once, in seconds.
        gain: Gain of the outer momentum, or None before the first round.
        lr_scale: Factor by which the swarm scales the inner learning rate, or None before the first round.
        max_step_scale: The product of `gain` and `lr_scale` when the divergence does not hold it down.
        target_divergence: The divergence at which `lr_scale` stays constant.
        forecast: What the swarm is estimated to be worth, or None unless the peer is training with others.
        rtt_s: Most recently measured round-trip time in seconds.
        divergence: Median divergence over the last `RECENT_EXCHANGES` exchanges.
        alarms: Maps the kind of each active alarm to its description.
        skipped: Number of declined or failed exchanges and downloads, keyed by reason.
        reachability: Human-readable description of how other peers connect to this peer.
        month_bytes: Bytes sent and received in this calendar month.
        has_checkpoint: Whether the home directory contains a checkpoint. The log does not show whether it was deleted.
        has_download: Whether the home directory contains a partial download of the state.
        preparation: The progress of what precedes joining, such as the download of a pretrained model, in words.
        is_one_model: Whether the run has ended, and most peers were measured to hold this peer's model.
        state_syncs: Number of state downloads from other peers since training began.
        paused: Details of the current pause, or None if the daemon is not paused.
        stopped: Details of the shutdown, or None if the daemon is still running or was killed.
        started: ISO 8601 timestamp of the `start` event.
        last_event: ISO 8601 timestamp of the most recent event.
        last_exchange: ISO 8601 timestamp of the most recent completed exchange.
        phase_began: ISO 8601 timestamp at which `phase` began, or at which the peer last stopped training alone.
    """

    home: str = ""
    state: str = "stopped"
    state_s: float | None = None
    running: bool = False
    renewed: float | None = None
    is_bootstrap: bool = False
    is_library: bool = False
    is_auxiliary: bool = False
    pid: int | None = None
    host: str = ""
    uptime_s: float | None = None
    started: str = ""
    last_event: str = ""
    last_exchange: str = ""
    phase: str = "training"
    phase_began: str = ""
    paused: Incident | None = None
    stopped: Incident | None = None
    alarms: dict[str, str] = field(default_factory=dict)

    run_id: str = ""
    name: str = ""
    model: str = ""
    unit: str = "tokens"
    parameters: int = 0
    peer_id: str = ""
    device: str = ""
    dtype: str = ""
    how: str = ""
    version: str = ""
    reachability: str = ""
    addresses: list[str] = field(default_factory=list)
    bootstraps: list[str] = field(default_factory=list)
    link: str = ""
    max_upload: float | None = None
    max_download: float | None = None
    quota: int | None = None
    month_bytes: int = 0

    round: int = 0
    rounds: int = 0
    loss: float | None = None
    epoch: float | None = None
    swarm_tokens: int = 0
    validation: Evaluation | None = None
    improvement: Improvement | None = None
    local_update_norm: float | None = None
    round_s: float | None = None
    left_s: float | None = None
    round_tokens: int = 0
    tokens_per_s: float | None = None
    work_share: float | None = None
    total_tokens: int = 0
    stall_s: float = 0.0
    data_wait_s: float = 0.0
    bad_rows: int = 0
    has_checkpoint: bool = False
    checkpoint_round: int | None = None
    checkpoint_time: str | None = None
    has_download: bool = False
    is_one_model: bool = False
    state_syncs: int = 0
    downloaded: float | None = None
    preparation: str = ""
    final_averaging: str = ""
    readers: int = 0
    served_bytes: int = 0

    peers: int = 0
    auxiliaries: int = 0
    exchanges: int = 0
    declined: int = 0
    failed: int = 0
    skipped: dict[str, int] = field(default_factory=dict)
    last_failure: Incident | None = None
    bytes_sent: int = 0
    bytes_received: int = 0
    relayed_bytes: int = 0
    up_bits_per_s: float | None = None
    rtt_s: float | None = None
    delta_norm: float | None = None
    divergence: float | None = None
    divergences: list[float] = field(default_factory=list)
    upload: Upload | None = None
    round_upload: Upload | None = None
    was_alone: bool = False
    sent_bits_per_s: float | None = None
    allowance_bits_per_s: float | None = None
    sweep_s: float | None = None
    gain: float | None = None
    lr_scale: float | None = None
    max_step_scale: float = 1.0
    target_divergence: float | None = None
    forecast: Forecast | None = None

    @property
    def invitation(self) -> str:
        """The command that other users can run to join the swarm.

        If the peer is a custom training script, only the join link is returned.
        """
        if not self.link:
            return "a personal link from the organizer (peer run invite NAME)"
        return self.link if self.is_library else f"peer join {self.link}"


_COPIED_EVENTS = ("start", "round", "state-decision", "resume")
"""Events whose fields are copied to the `Status` fields of the same name. Fields in `_COUNTS` are not copied."""

_COUNTS = ("exchanges", "declined", "failed", "bytes_sent", "bytes_received")

_NESTED: dict[str, Callable[..., object]] = {
    "paused": Incident,
    "stopped": Incident,
    "last_failure": Incident,
    "validation": Evaluation,
    "improvement": Improvement,
    "upload": Upload,
    "round_upload": Upload,
    "forecast": Forecast,
}
"""The types of the `Status` fields that a snapshot stores as objects."""


def open_log(home: Home, on_record: Callable[[EventRecord], None] | None = None) -> EventLog:
    """Return the writer of a home's event log, which adds the snapshots from which `read_status` continues."""
    return EventLog(home.events, on_record, summarize=summarize)


def summarize(records: Iterable[EventRecord]) -> dict[str, Any]:
    """Return the content of a snapshot that can take the place of the given events."""
    return asdict(fold(records))


def _restore(saved: Mapping[str, Any]) -> Status:
    """Return the status in a snapshot, without the fields that another version has written differently."""
    status = Status()
    for name in saved.keys() & vars(status).keys():
        with suppress(TypeError):
            setattr(status, name, _NESTED[name](**saved[name]) if name in _NESTED else saved[name])
    return status


def fold(records: Iterable[EventRecord]) -> Status:
    """Compute the status from a chronologically ordered sequence of events."""
    return reduce(update, records, Status())


def update(status: Status, record: EventRecord) -> Status:
    """Apply an event to a status and return the updated status.

    A `start` event resets the status, and a snapshot replaces it. Unknown events are ignored.
    """
    kind = record["event"]
    if kind == "snapshot":
        return _restore(record["status"])
    if kind == "start":
        status = Status(
            checkpoint_round=status.checkpoint_round,
            checkpoint_time=status.checkpoint_time,
            validation=status.validation,
            improvement=status.improvement,
            started=record["time"],
            phase_began=record["time"],
        )
    if kind in _COPIED_EVENTS:
        for name in (record.keys() & vars(status).keys()) - set(_COUNTS):
            if name != "rounds" or record[name]:  # A value of 0 means that the number of rounds is unknown.
                setattr(status, name, record[name])
    if kind in ("activity", "stop"):
        status.is_one_model = record.get("is_one_model") or record.get("verdict") == "one-model"
    _apply(status, record)
    status.last_event = record["time"]
    return status


def _apply(status: Status, record: EventRecord) -> None:
    """Make the changes that are specific to one kind of event."""
    match record["event"]:
        case "round":
            _add_round(status, record)
        case "validation" if None not in (record["loss"], record["best_loss"]):
            status.validation = Evaluation(**{each.name: record[each.name] for each in fields(Evaluation)})
            status.epoch = record["epoch"]
        case "start" | "state-decision" if status.validation and status.validation.round > status.round:
            status.validation = None
        case "improvement":
            names = {each.name for each in fields(Improvement)} & record.keys()  # Older logs have no general loss.
            status.improvement = Improvement(**{name: record[name] for name in names})
        case "amendment":
            status.rounds = record["rounds"]
            status.link = record["link"]
        case "exchange":
            _add_exchange(status, record)
        case "activity":
            _set_activity(status, record["phase"], record["peers"], record["time"])
            status.preparation = ""
            status.downloaded = record["downloaded"]
            status.final_averaging = record.get("final_averaging", "")
            status.readers = record["readers"]
            status.auxiliaries = record.get("auxiliaries", 0)
            status.served_bytes = record["served_bytes"]
        case "preparation":
            status.preparation = record["detail"]
            status.downloaded = None  # An earlier daemon may have been killed during a download.
        case "skip":
            _add_skip(status, record)
        case "reachability":
            status.reachability = record["detail"]
            status.addresses = record["addresses"]
            status.alarms.pop("reachability", None)
            if record["route"] == "none":
                status.alarms["reachability"] = record["detail"]
        case "alarm" if record["on"]:
            status.alarms[record["what"]] = record["detail"]
        case "alarm":
            status.alarms.pop(record["what"], None)
        case "checkpoint":
            status.checkpoint_round = record["round"]
            status.checkpoint_time = record["time"]
        case "state-sync":
            status.state_syncs += 1
        case "pause":
            status.paused = _incident(record)
            _set_activity(status, "paused", 0, record["time"])
        case "resume":
            status.paused = None
            _set_activity(status, "training", status.peers, record["time"])
        case "stop":
            status.stopped = _incident(record | _explain_stop(status, record))


def _set_activity(status: Status, phase: str, peers: int, time: str) -> None:
    has_found_peers = phase == "training" and peers and not status.peers
    if phase != status.phase or has_found_peers:
        status.phase_began = time
    status.phase = phase
    status.peers = peers
    if not peers:
        status.was_alone = True
        status.work_share = None


def _explain_stop(status: Status, stop: EventRecord) -> EventRecord:
    """Return the fields of a `stop` event that are shown differently from how they were logged."""
    if not stop.get("saved", True):
        return {"reason": "error", "detail": f"it stopped {stop['detail']}"}
    if stop.get("verdict") == "unconfirmed" and stop["reason"] != "error":
        return {"reason": "error", "detail": UNCONFIRMED}
    if stop.get("verdict") == "degraded" and stop["reason"] != "error":
        return {"reason": "error", "detail": DEGRADED}
    if stop["reason"] == "finished" and _has_left_early(status, stop):
        return {"reason": "rounds"}
    return {}


def _has_left_early(status: Status, stop: EventRecord) -> bool:
    """Return whether a peer has trained only some of the rounds, as with --rounds."""
    return stop.get("verdict") == "unfinished" and stop["round"] < (status.rounds or math.inf)


def _add_round(status: Status, record: EventRecord) -> None:
    seconds = status.round_s = record["seconds"]
    status.tokens_per_s = record["tokens"] / seconds if seconds else None
    status.improvement = None  # The run has been extended.
    status.round_tokens = record["tokens"]
    status.forecast = Forecast(*(record[each.name] for each in fields(Forecast))) if record.get("speedup") else None
    status.total_tokens += record["tokens"]
    if not record["peers"]:
        status.work_share = None
    if status.round_upload and status.round_upload.sent_bytes:
        status.upload = status.round_upload
        now_s = _unix_time(record["time"])
        status.round_upload = Upload(now_s, now_s, 0)
    # The counters in a `round` event also include exchanges whose events are missing from the log.
    for name in _COUNTS:
        setattr(status, name, max(getattr(status, name), record[name]))


def _add_exchange(status: Status, record: EventRecord) -> None:
    status.exchanges += 1
    status.last_exchange = record["time"]
    _add_bytes(status, record)
    _add_upload(status, record)
    if not status.auxiliaries:
        status.peers = max(status.peers, 1)  # The partner may not be in the member list yet.
    for name in ("up_bits_per_s", "allowance_bits_per_s", "rtt_s", "delta_norm"):
        if record.get(name) is not None:
            setattr(status, name, record[name])
    if record["divergence"] is not None:
        status.divergences = [*status.divergences, record["divergence"]][-RECENT_EXCHANGES:]
        status.divergence = median(status.divergences)


def _add_skip(status: Status, record: EventRecord) -> None:
    # A partner can send an arbitrary string as the reason, so unknown reasons are grouped together.
    reason = record["reason"] if record["reason"] in REASONS else "other"
    status.skipped[reason] = status.skipped.get(reason, 0) + 1
    _add_bytes(status, record)
    if record["outcome"] == "failed":
        status.last_failure = _incident(record)
    if record["partner"] is not None and reason != "state-sync":
        status.failed += record["outcome"] == "failed"
        status.declined += record["outcome"] == "declined"
        if status.upload and not status.was_alone and (record["bytes_sent"] or reason == "budget"):
            _add_upload(status, record)


def _add_upload(status: Status, record: EventRecord) -> None:
    ended_s = _unix_time(record["time"])
    is_refusal = record.get("reason") == "budget"
    new = Upload(ended_s - record.get("seconds", 0.0), ended_s, record["bytes_sent"], int(is_refusal))
    # Time spent alone or paused does not count toward the rate.
    if status.upload is None or status.was_alone:
        status.upload = new
        status.round_upload = new
        status.was_alone = False
        return
    status.upload = merge_uploads([status.upload, new])
    status.round_upload = merge_uploads([status.round_upload, new]) if status.round_upload else new


def _add_bytes(status: Status, record: EventRecord) -> None:
    status.bytes_sent += record["bytes_sent"]
    status.bytes_received += record["bytes_received"]


def _incident(record: EventRecord) -> Incident:
    return Incident(record["reason"], record["detail"], record["time"], record.get("partner"))


def assess(status: Status, now_s: float) -> Status:
    """Return a copy of a status with its `state` at Unix time `now_s`, and without figures that no longer apply."""
    state, since_s = _find_state(status, now_s)
    status = replace(status, state=state, state_s=None if since_s is None else max(0.0, now_s - since_s))
    if state == "starting":
        status.phase = state
    if state not in TRAINING_STATES:
        status.tokens_per_s = 0.0
    is_advancing = state in TRAINING_STATES and (status.peers or not status.is_auxiliary)
    status.left_s = None
    if is_advancing and status.round_s and status.rounds > status.round:
        status.left_s = (status.rounds - status.round) * status.round_s
    if state in AVERAGING_STATES and status.upload:
        status.upload = replace(status.upload, ended_s=max(now_s, status.upload.ended_s))
        status.sent_bits_per_s = status.upload.bits_per_s
    else:
        status.sent_bits_per_s = None
    if state != "training":
        status.sweep_s = None
        status.forecast = None
    if state in OFFLINE_STATES:
        status.peers = 0
        status.readers = 0
        status.downloaded = None
        status.preparation = ""
        status.final_averaging = ""
    return status


def _find_state(status: Status, now_s: float) -> tuple[str, float | None]:
    """Return the first state whose evidence applies, and the Unix time since which it has applied."""
    if not status.running:
        return "finished" if status.stopped and status.stopped.reason == "finished" else "stopped", None
    if status.renewed is not None and now_s - status.renewed > UNRESPONSIVE_S:
        return "unresponsive", status.renewed
    if status.is_bootstrap:
        return "running", None
    if status.paused and status.phase not in ("starting", "searching", "syncing", "stalled"):
        return "paused", _unix_time(status.paused.time)
    if not status.started and status.phase not in ("stalled", "searching"):
        return "starting", None
    began_s = _unix_time(status.phase_began)
    if status.phase != "training":
        return status.phase, began_s
    if not status.peers:
        return "alone", None
    recent_s = now_s - max(ISOLATED_S, ISOLATED_ROUNDS * (status.round_s or 0.0))
    exchanged_s = _unix_time(status.last_exchange or status.started)
    if status.last_exchange and exchanged_s >= recent_s:
        return "training", None
    return ("connecting", began_s) if began_s >= recent_s else ("isolated", exchanged_s)


def _unix_time(stamp: str) -> float:
    return datetime.fromisoformat(stamp).timestamp()


def read_status(home: Home, now_s: float | None = None, logged: Status | None = None) -> Status:
    """Return the status of the peer in a home directory, whether or not the peer is running.

    Args:
        home: The peer's home directory.
        now_s: The current Unix time. Defaults to the system clock.
        logged: Status derived from the event log, if already available. If None, the status is computed by reading the
            log.

    Raises:
        ConfigError: If no peer has ever run in this home directory.
    """
    now_s = runtime.time() if now_s is None else now_s
    holder = home.holder()
    status = fold(event_log.read_recent(home.events)) if logged is None else replace(logged)
    address = "" if status.last_event else home.read_address()
    if not ((holder and (holder.live or holder.run_id)) or status.last_event or address):
        raise ConfigError(
            f"no daemon has run in home '{home.path}' yet; start one with: peer join, or use another --home"
        )
    if holder is not None and holder.live:
        # Daemons in containers can have the same process id, so the start time in the lock is also compared.
        if status.pid != holder.pid or _is_before(status.started, holder):
            status = _status_before_start(status, holder)
        status = replace(status, running=True, pid=holder.pid, run_id=holder.run_id, peer_id=holder.peer_id)
        status.uptime_s = max(0.0, now_s - holder.started)
        status.host = holder.host
        status.renewed = holder.renewed
        if status.paused is None and (asked_s := home.paused_s) is not None:
            asked = datetime.fromtimestamp(asked_s).astimezone().isoformat(timespec="seconds")
            status.paused = Incident("paused", "a pause was requested, and the peer is leaving the swarm", asked)
        # Check the disk directly, because a disk error may prevent the daemon from logging the alarm.
        if error := files.disk_error(home.path):
            status.alarms = {"saving": f"cannot save checkpoints: {error}", **status.alarms}
    else:
        status.pid = None
    if address:
        status.is_bootstrap = True
        status.bootstraps = [address]
    status.has_checkpoint = any(home.checkpoints.glob("[!.]*/*"))
    status.has_download = home.download.exists()
    month_bytes = MonthlyTraffic(home.traffic).used_bytes(runtime.local_time().date())
    return assess(replace(status, home=str(home.path), is_library=home.is_library, month_bytes=month_bytes), now_s)


def _status_before_start(logged: Status, holder: LockHolder) -> Status:
    """Return the status of a daemon that has not logged a `start` event, omitting what earlier daemons have logged."""
    if logged.phase == "paused" and logged.paused and not _is_before(logged.paused.time, holder):
        return Status(paused=logged.paused)
    if (
        logged.phase in ("stalled", "searching")
        and logged.downloaded is None
        and not _is_before(logged.phase_began, holder)
    ):
        return Status(phase=logged.phase, phase_began=logged.phase_began)
    if logged.last_event and not _is_before(logged.last_event, holder):
        return Status(downloaded=logged.downloaded, preparation=logged.preparation)
    return Status()


def _is_before(time: str, holder: LockHolder) -> bool:
    """Return whether an event was logged before the running daemon started, with a tolerance of 1 ms."""
    return _unix_time(time) + 0.001 < holder.started


def known_bootstraps(home: Home, given: Sequence[str]) -> list[str]:
    """Return the bootstrap multiaddrs from `given`, from the running daemon, and from the home directory."""
    running = read_status(home).bootstraps if home.is_running else []
    return list(dict.fromkeys([*given, *running, *read_known(home.path / KNOWN_FILE)]))
