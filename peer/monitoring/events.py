"""The kinds of events that a daemon logs, one JSON object each.

A record is {"time": ISO-8601 in UTC with milliseconds, "event": kind, ...the fields below}. Numbers that are not finite
become null. docs/events.md shows the same tables as the docstrings here.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from typing import Any, ClassVar

Record = dict[str, Any]
"""An event as written to the log."""


@dataclass
class TaskInfo:
    """Details supplied by the training loop. All attributes are optional; most are fields of `Start` or `Round`.

    Attributes:
        data_wait_s: Seconds spent waiting for data. Accumulated by the loop and reset after each round.
        dataset_size: Size of the run's data in `Run.unit`, for counting epochs.
        join_command: The command shown to other users, with {} for the join link.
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

    def epoch(self, work: int) -> float | None:
        """Convert an amount of work to epochs; return None if the dataset's size is unknown."""
        return round(work / self.dataset_size, 3) if self.dataset_size else None


@dataclass(frozen=True)
class Event:
    """Base class of all events; `kind` is the field "event" of the record."""

    kind: ClassVar[str]


@dataclass(frozen=True)
class Start(Event):
    """The daemon has its initial state and begins to train.

    peer_id: this peer's id
    run_id: hash of the run's manifest
    name: name of the run
    model: preset, or the model type of a custom config, such as "llama"
    parameters: number of the model's parameters
    device: torch device
    dtype: torch dtype of the forward and backward pass
    round: completed outer steps
    rounds: total number of outer steps; estimated if there is a token budget, and 0 if unknown
    how: source of the initial state: "fresh" (the run's initial weights), "resumed" (a checkpoint), "caught-up"
        (another peer), "fresh-alone" (initial weights, because no other peer was found)
    addresses: "host:port" at which other peers reach this one, best first
    bootstraps: multiaddrs of this peer's DHT node, in the format of --bootstrap
    pid: process id
    version: version of peerloom
    processes: number of this peer's processes, one for each GPU
    link: join link of the run, for `peer join`
    max_upload: upload limit in bits per second, null if unlimited
    max_download: download limit in bits per second, null if unlimited
    quota: limit of bytes sent and received in a calendar month, null if unlimited
    unit: unit of the `tokens` and `swarm_tokens` fields of later events, such as "tokens" or "images"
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


@dataclass(frozen=True)
class Round(Event):
    """An outer step has completed. Counts of exchanges and their bytes are cumulative.

    round: completed outer steps
    steps: inner steps of this round
    loss: mean training loss of the round, nats per token
    lr: inner learning rate at the end of the round
    tokens: tokens trained on in this round
    seconds: wall time of the round
    local_update_norm: L2 norm of the local update, weights minus anchor
    peers: live peers known, excluding this one
    exchanges: exchanges done
    declined: exchanges declined, by either side
    failed: exchanges failed
    bytes_sent: bytes sent in exchanges
    bytes_received: bytes received in exchanges
    stall_s: seconds that training waited for exchanges in this round
    micro_batch: sequences per forward pass; smaller than the batch when memory is low
    optimizer_bytes: memory of the inner optimizer's state
    data_wait_s: seconds that training waited for data in this round
    bad_rows: unusable rows of the data that were skipped since the start
    relayed_bytes: bytes that this peer has relayed for others since the start
    others_loss: median loss reported by the other live peers, null if there is none
    epoch: estimated passes over the run's corpus by all peers combined, null if its size is unknown
    swarm_tokens: estimated total of training tokens across all peers
    rounds: as in the `start` event
    work_share: this peer's fraction of the swarm's total work weight, from 0 to 1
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
    epoch: float | None = None
    swarm_tokens: int = 0
    rounds: int = 0
    work_share: float = 1.0


@dataclass(frozen=True)
class Evaluation(Event):
    """The loss on the validation set was measured.

    round: completed outer steps
    epoch: as in the `round` event
    loss: validation loss, nats per token
    best_loss: lowest validation loss so far
    best_round: round in which that loss was measured
    seconds: wall time of the measurement
    """

    kind = "validation"
    round: int
    epoch: float | None
    loss: float
    best_loss: float
    best_round: int
    seconds: float


@dataclass(frozen=True)
class ExchangeDone(Event):
    """An exchange has completed: both peers agreed on the delta, and apply it between two inner steps.

    partner: peer id of the partner
    role: this peer's role, "initiator" or "responder"
    round: outer steps completed by this peer
    partner_round: outer steps completed by the partner
    codec: compression of the delta that both sides agreed on, such as "rank-int4"
    budget_bytes: byte budget that both sides agreed on, sent and received together
    weight: factor by which this peer applies the delta; reduced when the delta is unusually large
    bytes_sent: bytes sent in this exchange
    bytes_received: bytes received in this exchange
    seconds: wall time from the offer to the end
    rtt_s: round-trip time of the offer in seconds, null for the responder
    up_bits_per_s: highest measured upload rate in bits per second, null if it could not be measured
    delta_norm: L2 norm of the delta
    divergence: distance of the two peers' weights from their mean before the exchange, relative to its norm; null
        if it was not measured
    exchange_id: 32 hexadecimal digits, the same on both sides
    """

    kind = "exchange"
    partner: str
    role: str
    round: int
    partner_round: int
    codec: str
    budget_bytes: int
    weight: float
    bytes_sent: int
    bytes_received: int
    seconds: float
    rtt_s: float | None
    up_bits_per_s: float | None
    delta_norm: float
    divergence: float | None = None
    exchange_id: str = ""


@dataclass(frozen=True)
class Skip(Event):
    """An exchange or a download of state was declined or failed; this peer's weights did not change.

    partner: peer id, null if no partner was available
    outcome: "declined" or "failed"
    reason: one word, listed in docs/protocol.md
    detail: explanation and suggested action
    bytes_sent: bytes sent before it ended
    bytes_received: bytes received before it ended
    exchange_id: id of an exchange that failed after it had begun, else null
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
class Plan(Event):
    """The planned number or size of exchanges has changed.

    round: completed outer steps
    exchanges: exchanges per round; may be less than 1
    codec: codec to offer; `detail` names any more accurate one
    budget_bytes: byte budget to offer for an exchange, sent and received together
    up_bits_per_s: estimated upload rate in bits per second
    rtt_s: median round-trip time to partners in seconds
    detail: reason for this plan
    """

    kind = "plan"
    round: int
    exchanges: float
    codec: str
    budget_bytes: int
    up_bits_per_s: float
    rtt_s: float
    detail: str


@dataclass(frozen=True)
class ReachabilityChange(Event):
    """The route by which other peers connect to this one was determined or has changed.

    route: "direct" (they dial it), "mapped" (they dial a port that the router forwards on request), "relayed" (they
        connect through a relay), "unknown" (no other peer could be asked yet) or "none"
    detail: explanation and suggested action
    addresses: "host:port" at which other peers reach this one, best first; relayed addresses end in "/RELAY-KEY"
    """

    kind = "reachability"
    route: str
    detail: str
    addresses: tuple[str, ...]


@dataclass(frozen=True)
class Alarm(Event):
    """A persistent problem has begun or ended.

    what: "divergence" (the peers' weights are too far apart), "saving" (no checkpoint can be written),
        "slow-device" and "slow-upload" (this peer contributes little), "waiting" (too few peers to start),
        "overfitting" (validation loss rises while training loss falls) or "loss-spike" (validation loss has jumped)
    on: true when the problem begins, false when it ends
    detail: explanation and suggested action
    value: median of the last 8 exchanges for "divergence", otherwise null
    threshold: value at which the "divergence" alarm begins; it ends below 0.8 times that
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

    round: completed outer steps
    path: folder of the checkpoint
    size_bytes: size of its tensors
    seconds: wall time of the write
    """

    kind = "checkpoint"
    round: int
    path: str
    size_bytes: int
    seconds: float


@dataclass(frozen=True)
class StateDownload(Event):
    """The training state was downloaded from another peer.

    donor: peer id of the donor
    round: outer steps completed by the donor
    size_bytes: bytes downloaded
    seconds: wall time of the download
    """

    kind = "state-sync"
    donor: str
    round: int
    size_bytes: int
    seconds: float


@dataclass(frozen=True)
class StateDecision(Event):
    """The peer decided whether to replace its training state.

    round: completed outer steps, after the decision
    source: origin of the other state: a donor's peer id, "anchor" or "checkpoint"
    replaced: whether the peer continues from the other state's weights
    reason: one word, listed in docs/protocol.md
    detail: explanation, with the measured losses
    """

    kind = "state-decision"
    round: int
    source: str
    replaced: bool
    reason: str
    detail: str


@dataclass(frozen=True)
class Amended(Event):
    """The peer follows a new amendment by the run's organizer. Also logged before `start` in an amended run.

    version: version of the amendment
    rounds: new total number of outer steps
    detail: summary of the amendment
    """

    kind = "amendment"
    version: int
    rounds: int
    detail: str


@dataclass(frozen=True)
class Pause(Event):
    """The peer saved its state and left the swarm temporarily.

    round: completed outer steps
    reason: "paused" (peer pause), "hours", "quota", "gpu" (another program uses the GPU), "blocked" or "uninvited"
        (not admitted by the run's organizer)
    detail: explanation, and when or how it resumes
    """

    kind = "pause"
    round: int
    reason: str
    detail: str


@dataclass(frozen=True)
class Resume(Event):
    """The peer rejoined the swarm after a pause.

    round: completed outer steps
    seconds: wall time of the pause
    """

    kind = "resume"
    round: int
    seconds: float


@dataclass(frozen=True)
class Stop(Event):
    """The daemon is exiting. A killed daemon logs no such event.

    round: completed outer steps
    reason: "finished" (all rounds done), "signal" (asked to stop) or "error"
    detail: explanation
    """

    kind = "stop"
    round: int
    reason: str
    detail: str


def record(event: Event, time_s: float) -> Record:
    """Return the event's record for the log; time_s is Unix time."""
    stamp = datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    values = {field.name: _json_value(getattr(event, field.name)) for field in fields(event)}
    return {"time": stamp, "event": event.kind, **values}


def _json_value(value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return list(value) if isinstance(value, tuple) else value
