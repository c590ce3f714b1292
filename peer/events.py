"""Types of events that the daemon logs. Each event is written as one JSON object.

Each record contains the fields of its event and two additional keys. The "time" key holds an ISO 8601 timestamp in UTC
with millisecond precision, and the "event" key holds the event type. Non-finite numbers are written as null.
`make docs` generates docs/events.md from the docstrings in this module.
"""

import math
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from typing import Any, ClassVar

EventRecord = dict[str, Any]
"""An event as written to the log."""


@dataclass
class TaskInfo:
    """Information about the model and the data, supplied by the training loop.

    All attributes are optional. Most of them are copied to the `Start` or `Round` event.

    Attributes:
        data_wait_s: Time spent waiting for data, in seconds. This value is accumulated by the training loop and reset
            after each round.
        dataset_size: Size of the dataset, measured in `Run.unit`. This value is used to compute the number of epochs.
        join_command: The command shown to other users, with {} as a placeholder for the join link.
        install_command: The command with which other users install this peer's version, if they need nothing else.
        memory_bytes: Estimated peak CPU memory of this peer, in bytes.
        has_own_data: Whether the peer trains on other data than the run's, which `peer run show` lists.
    """

    model: str = ""
    parameters: int = 0
    dtype: str = "float32"
    processes: int = 1
    micro_batch: int = 0
    data_wait_s: float = 0.0
    bad_rows: int = 0
    dataset_size: int | None = None
    join_command: str = "{}"
    install_command: str = ""
    memory_bytes: int = 0
    has_own_data: bool | None = None

    def epoch(self, work: int) -> float | None:
        """Convert `work` (measured in `Run.unit`) to epochs, or return None if the dataset size is unknown."""
        return round(work / self.dataset_size, 3) if self.dataset_size else None


@dataclass(frozen=True)
class Event:
    """Base class of all events. `kind` is written to the "event" field of the record."""

    kind: ClassVar[str]


@dataclass(frozen=True)
class Start(Event):
    """The daemon has loaded its initial state and is starting to train.

    peer_id: this peer's id
    run_id: hash of the run's manifest
    name: name of the run
    model: name of the preset, or the model type of a custom config, such as "llama"
    parameters: number of model parameters
    device: torch device
    dtype: torch dtype used for the forward and backward passes
    round: number of completed rounds
    rounds: total number of rounds; an estimate if the run has a token budget, or 0 if unknown
    how: source of the initial state: "fresh" (the run's initial weights), "resumed" (a checkpoint), "caught-up"
        (another peer), "fresh-alone" (initial weights, because no other peer was found)
    addresses: this peer's "host:port" addresses in order of preference
    bootstraps: multiaddrs of this peer's DHT node, in the format accepted by `--bootstrap`
    pid: process id
    version: version of peerloom
    processes: number of training processes that this peer runs (one per GPU)
    link: join link of the run, which can be passed to `peer join`; empty if this peer has no link to share
    max_upload: upload limit in bits per second, null if unlimited
    max_download: download limit in bits per second, null if unlimited
    quota: monthly traffic limit in bytes (sent and received), null if unlimited
    unit: unit of the `tokens` and `swarm_tokens` fields of later events, such as "tokens" or "images"
    is_auxiliary: whether this is an auxiliary peer, which averages but does not train
    """

    kind = "start"
    peer_id: str
    run_id: str
    name: str
    model: str
    parameters: int
    device: str
    dtype: str
    round: int
    rounds: int
    how: str
    addresses: tuple[str, ...]
    bootstraps: tuple[str, ...]
    pid: int
    version: str
    processes: int = 1
    link: str = ""
    max_upload: float | None = None
    max_download: float | None = None
    quota: int | None = None
    unit: str = "tokens"
    is_auxiliary: bool = False


@dataclass(frozen=True)
class Round(Event):
    """A round has completed. The exchange and byte counts are cumulative.

    round: number of completed rounds
    steps: number of inner steps in this round
    loss: mean training loss of the round, in nats per token
    lr: inner learning rate at the end of the round
    tokens: number of tokens processed in this round
    seconds: wall time of the round
    local_update_norm: L2 norm of the local update (weights minus anchor)
    peers: number of known live peers, excluding this peer
    exchanges: number of completed exchanges
    declined: number of exchanges declined by either side
    failed: number of failed exchanges
    bytes_sent: bytes sent in exchanges
    bytes_received: bytes received in exchanges
    stall_s: time spent waiting for exchanges in this round, in seconds
    micro_batch: number of sequences per forward pass (smaller than the batch size when memory is low)
    optimizer_bytes: size of the inner optimizer's state in bytes
    data_wait_s: time spent waiting for data in this round, in seconds
    bad_rows: number of invalid data rows skipped since the daemon started
    relayed_bytes: number of bytes relayed for other peers since the daemon started
    others_loss: median loss reported by the other live peers, or null if no loss was reported
    others_round: median round of these losses, which is often the one before, or null if no loss was reported
    epoch: estimated number of passes over the corpus by all peers combined, null if the corpus size is unknown
    swarm_tokens: the work of all peers that has reached this model
    rounds: total number of rounds, as in the `start` event
    work_share: this peer's fraction of the work that all peers do, from 0 to 1
    gain: factor by which the outer momentum multiplies a steady movement of the weights (1 for a peer alone)
    lr_scale: factor by which the swarm's size and divergence scale the inner learning rate (1 for a peer alone)
    max_step_scale: the product of `gain` and `lr_scale` when the divergence does not hold it down
    target_divergence: divergence above which `lr_scale` falls, and below which it rises
    sweep_s: measured time in which this peer exchanges the whole model once, in seconds, or null for a peer alone
    sent_bits_per_s: rate at which exchanges uploaded during this round
    allowance_bits_per_s: rate at which exchanges may upload, given the idle bandwidth and the user's limits
    speedup: estimated worth of the swarm over the whole run, in units of its fastest machine, or null for a peer alone
    speedup_with_more_peers: the same estimate for twice as many peers
    speedup_with_more_upload: the same estimate if each peer could upload twice as much
    """

    kind = "round"
    round: int
    steps: int
    loss: float
    lr: float
    tokens: int
    seconds: float
    local_update_norm: float
    peers: int
    exchanges: int
    declined: int
    failed: int
    bytes_sent: int
    bytes_received: int
    stall_s: float
    micro_batch: int
    optimizer_bytes: int
    data_wait_s: float
    bad_rows: int
    relayed_bytes: int = 0
    others_loss: float | None = None
    others_round: int | None = None
    epoch: float | None = None
    swarm_tokens: int = 0
    rounds: int = 0
    work_share: float = 1.0
    gain: float = 1.0
    lr_scale: float = 1.0
    max_step_scale: float = 1.0
    target_divergence: float | None = None
    sweep_s: float | None = None
    sent_bits_per_s: float = 0.0
    allowance_bits_per_s: float | None = None
    speedup: float | None = None
    speedup_with_more_peers: float | None = None
    speedup_with_more_upload: float | None = None


@dataclass(frozen=True)
class Evaluation(Event):
    """The loss on the validation set was measured.

    round: number of completed rounds
    epoch: estimated number of passes over the corpus, as in the `round` event
    loss: validation loss, in nats per token
    best_loss: lowest validation loss so far
    best_round: round in which the lowest validation loss was measured
    seconds: wall time taken to compute the validation loss
    """

    kind = "validation"
    round: int
    epoch: float | None
    loss: float
    best_loss: float
    best_round: int
    seconds: float


@dataclass(frozen=True)
class Improvement(Event):
    """A fine-tuning run has ended, and its model was measured on this peer's own data and on general text.

    round: number of completed rounds
    since_round: round of the first model that this peer measured, or null if that model had the run's initial weights
    training_before: loss of the first model on a fixed sample of this peer's training data, in nats per token
    training_after: loss of the final model on that sample
    training_tokens: number of predicted tokens in that sample
    heldout_before: loss of the first model on this peer's held-out data
    heldout_after: loss of the final model on that data
    heldout_tokens: number of predicted tokens in that data
    general_before: loss of the first model on passages of the bundled novel, or null if it was not measured
    general_after: loss of the final model on those passages, which is higher if the model has forgotten
    general_tokens: number of predicted tokens in those passages
    """

    kind = "improvement"
    round: int
    since_round: int | None
    training_before: float
    training_after: float
    training_tokens: int
    heldout_before: float
    heldout_after: float
    heldout_tokens: int
    general_before: float | None = None
    general_after: float | None = None
    general_tokens: int = 0


@dataclass(frozen=True)
class ExchangeDone(Event):
    """An exchange has completed. Both peers apply the resulting delta between two inner steps.

    partner: peer id of the partner
    role: this peer's role, "initiator" or "responder"
    round: rounds completed by this peer
    partner_round: rounds completed by the partner
    slices: number of slices of the model that were averaged (a model has up to 16)
    weight: fraction of the way that this peer moves toward its partner, which follows from their work weights
    bytes_sent: bytes sent in this exchange
    bytes_received: bytes received in this exchange
    seconds: wall time of the exchange, measured from the offer
    rtt_s: round-trip time of the offer in seconds, null for the responder
    up_bits_per_s: estimated upload bandwidth in bits per second, null until it has been measured
    delta_norm: L2 norm of the delta of the parameters
    divergence: distance of the peers' parameters from their mean before the exchange, relative to the norm of the
        mean, or null if it was not measured
    exchange_id: identifier of the exchange (32 hexadecimal digits), shared by both peers
    allowance_bits_per_s: rate at which exchanges may upload, as in the `round` event
    is_relayed: whether the traffic passed through a relay, null for the responder
    projections: number of groups of matrices that were also exchanged in a low-rank basis
    is_local: whether the traffic stayed on the local network
    work: amount by which the exchange raises the count of the work in this peer's model, in the run's unit
    """

    kind = "exchange"
    partner: str
    role: str
    round: int
    partner_round: int
    slices: int
    weight: float
    bytes_sent: int
    bytes_received: int
    seconds: float
    rtt_s: float | None
    up_bits_per_s: float | None
    delta_norm: float
    divergence: float | None = None
    exchange_id: str = ""
    allowance_bits_per_s: float | None = None
    is_relayed: bool | None = None
    projections: int = 0
    is_local: bool = False
    work: int = 0


@dataclass(frozen=True)
class Skip(Event):
    """An exchange or a state download failed or was declined. This peer's weights are unchanged.

    partner: peer id of the partner, null if no partner was available
    outcome: "declined" or "failed"
    reason: one of the reasons listed at the end of docs/events.md
    detail: explanation and suggested action
    bytes_sent: bytes sent before the attempt ended
    bytes_received: bytes received before the attempt ended
    exchange_id: id of the exchange, or null if the exchange never started
    """

    kind = "skip"
    partner: str | None
    outcome: str
    reason: str
    detail: str
    bytes_sent: int = 0
    bytes_received: int = 0
    exchange_id: str | None = None


@dataclass(frozen=True)
class ReachabilityChange(Event):
    """The peer's reachability has changed or has been determined for the first time.

    route: "direct" (reachable directly), "mapped" (through a port mapping on the router), "relayed" (through a
        relay), "unknown" (no other peer was available to test the route) or "none" (unreachable)
    detail: explanation and suggested action
    addresses: this peer's "host:port" addresses in order of preference; relayed addresses end in "/RELAY-KEY"
    """

    kind = "reachability"
    route: str
    detail: str
    addresses: tuple[str, ...]


@dataclass(frozen=True)
class Activity(Event):
    """One of the following fields has changed.

    phase: "starting" (before the `start` event), "searching" (for a member that has the run's model),
            "waiting" (for more peers), "training", "stalled" (the training thread
        is long overdue), "syncing" (catching up after a pause, or replacing non-finite weights), "finishing" (final
        averaging), "serving" (the final model) or "leaving" (saving a checkpoint before a pause or an exit)
    peers: number of known live peers, excluding this peer
    downloaded: fraction of the state that has arrived, in steps of 0.01, or null unless the peer is downloading it
    readers: number of peers that are downloading this peer's state
    served_bytes: bytes sent in downloads of this peer's state that have ended since the daemon started
    auxiliaries: number of live auxiliary peers, which `peers` does not include
    is_one_model: whether the peer serves a final model that most peers were measured to hold
    final_averaging: its progress and the time left in words, updated every minute, or an empty string
    """

    kind = "activity"
    phase: str
    peers: int
    downloaded: float | None = None
    readers: int = 0
    served_bytes: int = 0
    auxiliaries: int = 0
    is_one_model: bool = False
    final_averaging: str = ""


@dataclass(frozen=True)
class Alarm(Event):
    """A persistent problem has begun or ended.

    what: "further-model-offline" (a member that is offline has a model with more work),
        "divergence" (the peers' weights are too far apart), "saving" (no checkpoint can be written),
        "model-replaced" (this peer has given up work for another model, or has adopted a model with a higher loss),
        "slow-upload" (a slow upload limits this peer's contribution), "waiting" (too few
        peers to start), "overfitting" (validation loss rises while training loss falls), "loss-spike" (validation
        loss has jumped), "loss-explosion" (training loss has more than doubled),
        "distrust" (partners are refused as faulty), "no-exchanges" (none for several
        rounds, although other peers are online), "error" (an unexpected exception has ended an exchange or a request),
        "relay" (the public node cannot carry the traffic of peers behind NAT),
        "overloaded" (an auxiliary peer has too little upload or CPU time for its members),
        "disk-full" (a download cannot be stored), "awaiting-rollback" (the weights of a rollback have not arrived),
        "stale-link" (the addresses in the join link no longer lead to the swarm)
        or "bootstrap" (a bootstrap address answers with another identity)
    on: true when the problem begins, false when it ends
    detail: explanation and suggested action
    value: median divergence from recent partners, or null for alarms other than "divergence"
    threshold: value at which the "divergence" alarm is raised (the alarm is cleared when the divergence falls below 0.8
        times this threshold)
    """

    kind = "alarm"
    what: str
    on: bool
    detail: str
    value: float | None = None
    threshold: float | None = None


@dataclass(frozen=True)
class Checkpoint(Event):
    """The training state was written to disk.

    round: number of completed rounds
    path: folder of the checkpoint
    size_bytes: size of the checkpoint's tensors in bytes
    seconds: wall time taken to write the checkpoint
    """

    kind = "checkpoint"
    round: int
    path: str
    size_bytes: int
    seconds: float


@dataclass(frozen=True)
class StateDownload(Event):
    """The training state was downloaded from other peers.

    donor: peer id of the first donor
    round: rounds completed by that donor when the download began
    size_bytes: bytes downloaded, without those of an earlier attempt that was resumed
    seconds: wall time of the download
    donors: number of donors that contributed to the state
    """

    kind = "state-sync"
    donor: str
    round: int
    size_bytes: int
    seconds: float
    donors: int = 1


@dataclass(frozen=True)
class StateDecision(Event):
    """The peer decided whether to replace its training state.

    round: number of completed rounds after the decision is applied
    source: origin of the candidate state: a donor's peer id, "anchor" or "checkpoint"
    replaced: whether the peer adopted the candidate state's weights
    reason: a short code, such as those under "Replacing state" in docs/protocol.md
    detail: explanation of the decision, including the measured losses
    """

    kind = "state-decision"
    round: int
    source: str
    replaced: bool
    reason: str
    detail: str


@dataclass(frozen=True)
class Amended(Event):
    """The peer applied an organizer's amendment. If it changes the training, it is also logged before `start`.

    version: version of the amendment
    rounds: new total number of rounds
    detail: summary of the amendment
    link: the join link, or an empty string if this peer has none that others can use
    """

    kind = "amendment"
    version: int
    rounds: int
    detail: str
    link: str = ""


@dataclass(frozen=True)
class Pause(Event):
    """The peer saved its state and left the swarm temporarily.

    round: number of completed rounds
    reason: "paused" (requested with `peer pause`), "hours" (outside the allowed hours), "quota" (the monthly traffic
        limit was reached), "gpu" (another program is using the GPU), "blocked" or "uninvited" (not admitted by the
        run's organizer), "version" (an auxiliary peer has to be upgraded)
    detail: explanation, including when or how the peer will resume
    """

    kind = "pause"
    round: int
    reason: str
    detail: str


@dataclass(frozen=True)
class Resume(Event):
    """The peer rejoined the swarm after a pause.

    round: number of completed rounds
    seconds: duration of the pause
    """

    kind = "resume"
    round: int
    seconds: float


@dataclass(frozen=True)
class Stop(Event):
    """The daemon is exiting. This event is not logged if the daemon is killed.

    round: number of completed rounds
    reason: "finished" (all rounds were completed), "signal" (a shutdown was requested) or "error"
    detail: explanation
    saved: false if the final checkpoint could not be written
    verdict: "one-model" (most peers were measured to hold this peer's final model), "unconfirmed" (training has ended,
        but this was not measured), "degraded" (the final model is far worse than an earlier one) or "unfinished"
        (the peer has left before the end of the run)
    """

    kind = "stop"
    round: int
    reason: str
    detail: str
    saved: bool = True
    verdict: str = "unfinished"


@dataclass(frozen=True)
class Preparation(Event):
    """The daemon is downloading or waiting for what it needs to join, such as a pretrained model.

    detail: the progress in words
    """

    kind = "preparation"
    detail: str


@dataclass(frozen=True)
class Snapshot(Event):
    """A summary of all earlier events, from which readers continue. `peer join --json` does not print it.

    status: the fields of `peer status --json` that are derived from the log; the others have their default values
    """

    kind = "snapshot"
    status: dict[str, Any]


def record(event: Event, time_s: float) -> EventRecord:
    """Convert an event to a log record, using the Unix timestamp `time_s` as the record's time."""
    stamp = datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    values = {field.name: _json_value(getattr(event, field.name)) for field in fields(event)}
    return {"time": stamp, "event": event.kind, **values}


def _json_value(value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return list(value) if isinstance(value, tuple) else value
