"""Build the status text, peer table and training curves used by `peer status`, `peer top` and the web page."""

import socket
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import datetime

from peer.errors import printable
from peer.monitoring.status import AVERAGING_STATES, OFFLINE_STATES, TRAINING_STATES, Status, fold, read_status, update
from peer.monitoring.upload import limiting_option
from peer.monitoring.wording import describe_improvement, describe_reason, describe_reasons
from peer.net.dht_keys import KEYS_PER_READ, number_of_keys
from peer.net.link_scope import shareable
from peer.net.records.liveness import LIFE_S, is_fresh
from peer.net.records.member import Claims, Member
from peer.system.event_log import EventRecord, Tail, read_history
from peer.system.home import Home
from peer.system.units import counted, describe_epoch, duration, exact_size, percent, rate, size, throughput
lazy from peer.membership.member_list import PeerList

Point = tuple[float, float, float]
"""A point on a curve, as (Unix time, round, value)."""

MAX_POINTS = 400
MIN_RATE_S = 5.0
FULL_STEP_SHARE = 0.95

# ------------------------------------------------------------------ status text


def headline(status: Status) -> str:
    """Return a line that states whether the process is running, paused, stuck or stopped."""
    who = "the bootstrap node" if status.is_bootstrap else f"peer {status.peer_id}".strip()
    if status.running:
        state = status.state if status.state in ("paused", "unresponsive", "stalled") else "running"
        if state == "paused" and status.paused and status.paused.reason in ("blocked", "uninvited"):
            state = "excluded from the run"
        where = "" if status.host in ("", socket.gethostname()) else f" on {status.host}"
        return f"{who} is {state}{where} (PID {status.pid}, uptime {duration(status.uptime_s or 0.0)})"
    return f"{who} is stopped" + (f"; last event {_local_time(status.last_event)}" if status.last_event else "")


def describe_activity(status: Status) -> tuple[str, str]:
    """Return an explanation of `status.state`, and a suggested command, which may be empty."""
    home = Home(status.home).option if status.home else ""
    lasted = duration(status.state_s or 0.0)
    if status.state == "unresponsive":
        advice = "If it is not suspended (Ctrl-Z), it has hung and must be restarted."
        return f"The process has not responded for {lasted}. {advice}", ""
    if status.is_bootstrap:
        return "A bootstrap node provides peer discovery.", ""
    if status.state == "paused" and status.paused:
        return f"Not training: {status.paused.detail}.", ""
    if not status.running:
        return _describe_end(status, home)
    others = other_peers(status.peers)
    if status.is_auxiliary and status.state in TRAINING_STATES:
        return _describe_auxiliary(status), ""
    if "awaiting-rollback" in status.alarms:
        return "Not training: waiting for the weights of the organizer's rollback.", ""
    stalled = "It is loading, evaluating, saving, waiting for data, or hung. If this persists, restart the peer."
    return {
        "starting": ("Loading the model, after finding the swarm and downloading what is missing.", ""),
        "searching": ("Waiting for a member that has the run's model. To train from round 0, add:", "--start-over"),
        "waiting": ("Waiting for more peers to join with:", status.invitation),
        "syncing": (f"Not training: catching up with the swarm for {lasted}.", ""),
        "stalled": (f"Not training: the training loop has been overdue for {lasted}. {stalled}", ""),
        "alone": ("Training alone until others join with:", status.invitation),
        "connecting": (f"Training, and trying to reach {others} for an exchange.", ""),
        "isolated": (
            f"Training, but no exchange with {others} has completed for {lasted}. Check the connection with:",
            f"peer doctor{home}",
        ),
        "training": ("Training and averaging with other peers.", ""),
        "finishing": (f"This peer has finished training, and its final exchanges have been running for {lasted}.", ""),
        "leaving": (f"Not training: saving a checkpoint and leaving the swarm for {lasted}.", ""),
        "serving": ("All rounds are complete. Serving the final model to other peers.", ""),
    }.get(status.state, ("", ""))


def _describe_auxiliary(status: Status) -> str:
    if status.state == "alone":
        return "An auxiliary peer, keeping the model until members come online."
    if status.state == "training":
        return "An auxiliary peer, averaging with the members."
    return "An auxiliary peer, but no member is exchanging with it. Check that its TCP port is open."


def _describe_end(status: Status, home: str) -> tuple[str, str]:
    if status.stopped and status.stopped.reason == "error":
        return f"The peer exited with an error: {status.stopped.detail}", ""
    if status.stopped and status.stopped.reason == "rounds":
        if status.is_library:
            return "The peer has trained the rounds that it was asked for. Run your script again to continue.", ""
        return "The peer has trained the rounds that it was asked for. Continue with:", f"peer join{home}"
    if status.stopped and status.stopped.reason == "finished":
        if status.is_library:
            return "All rounds are done. List the checkpoints with:", f"peer status --checkpoints{home}"
        return "All rounds are done. Export the model for transformers with:", f"peer export OUT{home}"
    why = "The peer was asked to stop." if status.stopped else "The peer was killed, or its machine was shut down."
    if not (status.started or status.stopped):
        why = "The peer stopped before it began to train."
    if status.is_auxiliary:
        return f"{why} Start it with:", f"peer auxiliary{home}"
    if not status.has_checkpoint:
        plan = "continue its download of" if status.has_download else "ask for"
        why += f" It has no checkpoint, so it will {plan} the model from other peers."
        if status.is_library:
            return f"{why} Run your training script to start it.", ""
        return f"{why} Start it with:", f"peer join{home}"
    if status.is_library:
        return f"{why} Start your training script again to resume from the checkpoint.", ""
    return f"{why} Resume from the checkpoint with:", f"peer join{home}"


def lines(status: Status) -> list[tuple[str, str]]:
    """Format a status as (label, text) rows without control characters."""
    rows = [("now", " ".join(describe_activity(status))), ("run", f"{status.name} {status.run_id}")]
    if status.preparation:
        rows.append(("progress", status.preparation))
    if status.downloaded is not None:
        rows.append(("download", f"{status.downloaded:.0%} of the state has arrived"))
    if status.final_averaging:
        rows.append(("finishing", status.final_averaging))
    if status.readers:
        rows.append(("serving", f"sending the state to {counted(status.readers, 'peer')}"))
    if status.started:
        rows += _training_lines(status)
    if status.state == "waiting":
        rows.append(("start", status.alarms.get("waiting", "")))
    rows += [("alarm", detail) for detail in problems(status)]
    if failure := status.last_failure:
        partner = f" (peer {failure.partner})" if failure.partner else ""
        what = describe_reason(failure.reason) + partner
        rows.append(("last failure", f"{what}, {_local_time(failure.time)}: {failure.detail}"))
    if status.checkpoint_time:
        rows.append(("checkpoint", f"round {status.checkpoint_round}, {_local_time(status.checkpoint_time)}"))
    return [(label, printable(text.strip(), None)) for label, text in rows if text.strip()]


def problems(status: Status) -> list[str]:
    """Return the descriptions of the active alarms. Waiting for peers before the start is not a problem."""
    return [detail for what, detail in status.alarms.items() if what != "waiting"]


def network_lines(status: Status) -> list[tuple[str, str]]:
    """Return rows with the addresses of a running peer, and with the measurements of its most recent exchanges."""
    rows = []
    measured = [f"estimated upload capacity {rate(status.up_bits_per_s)}"] if status.up_bits_per_s else []
    if status.rtt_s is not None:
        measured.append(f"round-trip time {1000 * status.rtt_s:.0f} ms")
    if status.last_exchange:
        rows.append(("network", ", ".join([*measured, f"last exchange {_local_time(status.last_exchange)}"])))
    if status.running:
        rows += [("address", printable(address, None)) for address in status.addresses]
        rows += [("bootstrap", address) for address in shareable(status.bootstraps)]
    return rows


def _training_lines(status: Status) -> Iterator[tuple[str, str]]:
    yield "model", f"{status.model}, {status.parameters:,} parameters, {status.dtype} on {status.device}"
    yield "round", f"{status.round} of {status.rounds or '?'}, loss {_loss(status)}{describe_epoch(status.epoch)}"
    if status.left_s:
        yield "time left", f"about {duration(status.left_s)}"
    if last := status.validation:
        best = f"best {last.best_loss:.4f} at round {last.best_round}"
        yield "validation", f"loss {last.loss:.4f} at round {last.round}, {best}"
    if status.improvement:
        yield "own data", describe_improvement(vars(status.improvement))
    if (round_s := status.round_s) and not status.is_auxiliary:
        waits = f"waited {status.stall_s / round_s:.1%} for exchanges, {status.data_wait_s / round_s:.1%} for data"
        speed = f"{throughput(status.round_tokens / round_s)} {status.unit}/s, {round_s:.3g} s per round, {waits}"
        yield "speed" if status.state in TRAINING_STATES else "last speed", speed
    if status.state in TRAINING_STATES:
        share = f"; this peer did {percent(status.work_share)} of the last round's work" if status.work_share else ""
        servers = f" and {counted(status.auxiliaries, 'auxiliary peer')}" if status.auxiliaries else ""
        yield "swarm", other_peers(status.peers) + servers + share
    if status.forecast:
        yield "forecast", f"{status.forecast}{status.forecast.advice}"
    if status.bad_rows:
        yield "data", f"{counted(status.bad_rows, 'bad row')} skipped"
    yield "exchanges", _exchanges(status)
    yield "traffic", ", ".join(f"{label} {text}" for label, text in traffic(status).items())
    if status.state not in OFFLINE_STATES:
        yield "reachable", status.reachability
    elif status.state in TRAINING_STATES:
        yield "reachable", "not checked, because no node with a public address is known"
    yield "upload", _upload(status)
    yield "upload limit", _upload_limit(status)
    yield "divergence", "not known yet" if status.divergence is None else percent(status.divergence)
    if step_size := describe_step_size(status):
        yield "step size", " ".join(step_size)


def describe_step_size(status: Status) -> tuple[str, str] | None:
    """Return the size of the swarm's steps and an explanation, or None unless this peer is training with others."""
    if status.state != "training" or status.max_step_scale == 1 or not (status.gain and status.lr_scale):
        return None
    scale = status.gain * status.lr_scale
    note = f"that of one peer (learning rate × {status.lr_scale:.2f}, outer gain {status.gain:.1f})"
    if scale < FULL_STEP_SHARE * status.max_step_scale and status.target_divergence:
        note += f"; lowered from {status.max_step_scale:.1f} × for a divergence of {percent(status.target_divergence)}"
    return f"{scale:.1f} ×", note


def other_peers(count: int) -> str:
    """Format a peer count as "3 other peers", or as "about 9,800 other peers" if the count is an estimate."""
    if number_of_keys(count + 1) <= KEYS_PER_READ:
        return counted(count, "other peer")
    unit = 10 ** (len(str(count)) - 2)
    return f"about {round(count / unit) * unit:,} other peers"


def _loss(status: Status) -> str:
    if status.loss is not None:
        return f"{status.loss:.4f}"
    if status.is_auxiliary:
        return "not measured by an auxiliary peer"
    if status.is_library and status.round_s:
        return "not reported (pass loss= to Optimizer.step)"
    return "unknown until a round completes" if status.round_s is None else "not finite: training has diverged"


def _exchanges(status: Status) -> str:
    counts = f"{status.exchanges} done, {status.declined} declined, {status.failed} failed"
    # Being alone is a state of the peer, not the outcome of an exchange.
    reasons = describe_reasons({reason: count for reason, count in status.skipped.items() if reason != "alone"})
    return f"{counts} ({reasons})" if reasons else counts


def _upload(status: Status) -> str:
    """Describe what the most recent exchanges actually sent."""
    if (upload := status.upload) is None:
        return ""
    # The rate limit allows bursts, so the rate of a short period says little about the connection.
    sent = rate(upload.bits_per_s) if upload.seconds >= MIN_RATE_S else size(upload.sent_bytes)
    text = f"sent {sent} in the last {duration(upload.seconds)}"
    if status.state not in AVERAGING_STATES:
        return f"nothing now; {text} of averaging"
    if status.sweep_s:
        often = f"once every {duration(status.sweep_s)}" if status.sweep_s >= 1 else "more than once per second"
        text += f"; the whole model is averaged {often}"
    return text


def _upload_limit(status: Status) -> str:
    """Name the option that determines the allowance, and say whether that limit or the partners set the rate."""
    allowance = status.allowance_bits_per_s
    if status.upload is None or not allowance:
        return ""
    if status.is_auxiliary and not (status.max_upload or status.max_download):
        return f"{rate(allowance)}; if the connection is slower, set --max-upload"
    text = f"{rate(allowance)}, set by {limiting_option(allowance, status.max_upload, status.max_download)}"
    if status.state not in AVERAGING_STATES:
        return text
    return {
        "allowance": f"{text}; this is what limits the upload",
        "partners": f"{text}; not reached, because partners have less bandwidth to spare",
        "other": f"{text}; not reached",
    }[status.upload.find_bottleneck(allowance)]


def traffic(status: Status) -> dict[str, str]:
    """Return the traffic counters with their limits, keyed by label."""
    up, down = (f" (limit {rate(limit)})" if limit else "" for limit in (status.max_upload, status.max_download))
    return {
        "sent": size(status.bytes_sent) + up,
        "received": size(status.bytes_received) + down,
        **({"served to joiners": size(status.served_bytes)} if status.served_bytes else {}),
        "relayed": size(status.relayed_bytes),
        "this month": size(status.month_bytes) + (f" of {exact_size(status.quota)}" if status.quota else ""),
    }


def _local_time(stamp: str) -> str:
    return f"{datetime.fromisoformat(stamp).astimezone():%Y-%m-%d %H:%M:%S}"


# ------------------------------------------------------------------ peer table


SHORT_ID = 8


def columns(unit: str) -> tuple[str, ...]:
    """Return the column headings of the peer table.

    The "of total" column shows each peer's fraction of the total throughput, and "capacity" shows the estimated upload
    capacity of its connection.
    """
    return "peer", "round", "loss", f"{unit}/s", "of total", "capacity", "state"


def peer_rows(known: PeerList, now_s: float, own: Status | None = None) -> list[tuple[str, ...]]:
    """Return one table row per peer at Unix time `now_s`, with the cells in the same order as `columns`.

    The local peer is listed first, followed by the other peers, sorted by round number in descending order.
    The statistics of the other peers are self-reported. Rates and partners are shown only if the report is recent.
    """
    me = own.peer_id if own else ""
    names = known.names | {me: "you"}
    total = tokens_per_s(known, now_s) + ((own and own.tokens_per_s) or 0.0)
    rows = []
    partners = []
    for member in sorted(known.peers, key=lambda member: (-member.round, member.peer_id)):
        if _is_current(member, known, now_s):
            rows.append(_row(member, _describe_claims(member.claims, names), names, total))
            partners += [_name(member.peer_id, names)] if me in member.claims.partners else []
        else:
            state = f"last seen {duration(now_s + LIFE_S - member.expires_s)} ago"
            rows.append(_row(replace(member, claims=Claims(member.claims.loss)), state, names, total))
    if own is not None:
        state = f"exchanging with {', '.join(partners)}" if partners and own.state == "training" else own.state
        claims = Claims(own.loss, own.tokens_per_s, own.up_bits_per_s)
        rows.insert(0, _row(Member(own.run_id, me, (), own.round, 0, now_s, claims), state, names, total))
    return rows


def tokens_per_s(known: PeerList, now_s: float) -> float:
    """Estimate the swarm's total throughput at Unix time `now_s` from the recent reports of the known peers."""
    speeds = [(_is_current(member, known, now_s) and member.claims.tokens_per_s) or 0.0 for member in known.peers]
    return known.count * sum(speeds) / max(1, len(speeds) - known.auxiliaries)


def _is_current(member: Member, known: PeerList, now_s: float) -> bool:
    """Return whether a record was fresh when the list was written, and the list is still being updated."""
    return is_fresh(member, known.time_s) and now_s - known.time_s <= LIFE_S


def _describe_claims(claims: Claims, names: Mapping[str, str]) -> str:
    if claims.partners:
        return f"exchanging with {', '.join(_name(each, names) for each in claims.partners)}"
    if claims.tokens_per_s is None:
        return "first round"
    return "training" if claims.tokens_per_s else "not training"


def _row(member: Member, state: str, names: Mapping[str, str], total: float) -> tuple[str, ...]:
    claims = member.claims
    return (
        _name(member.peer_id, names),
        str(member.round),
        "-" if claims.loss is None else f"{claims.loss:.3f}",
        "-" if claims.tokens_per_s is None else throughput(claims.tokens_per_s),
        percent(claims.tokens_per_s / total) if claims.tokens_per_s else "-",
        "-" if claims.up_bits_per_s is None else rate(claims.up_bits_per_s),
        state,
    )


def _name(peer_id: str, names: Mapping[str, str]) -> str:
    return names.get(peer_id, peer_id[:SHORT_ID])


# ------------------------------------------------------------------ curves


class Curve:
    """A curve that is downsampled to at most `MAX_POINTS` points.

    Rounds are grouped into intervals of equal size, and only the latest value in each interval is kept.
    """

    def __init__(self) -> None:
        self.points: list[Point] = []
        self._interval = 1

    def rewind(self, round: float) -> None:
        """Discard all points after the given round, for example after a rollback."""
        self.points = [point for point in self.points if point[1] <= round]

    def add(self, time_s: float, round: float, value: float) -> None:
        """Append a value after discarding any existing points in the same interval or a later one."""
        while self.points and self.points[-1][1] // self._interval >= round // self._interval:
            self.points.pop()
        if len(self.points) == MAX_POINTS:
            self.points = self.points[::2]
            self._interval = 2 * self._interval
        self.points.append((time_s, round, value))


class HomeReader:
    """Tracks a peer's status and training curves by incrementally reading the event log in its home folder.

    Attributes:
        loss: Training loss of this peer.
        others_loss: Median training loss of the other peers.
        divergence: Distance between this peer's weights and its partner's weights. Before the reader was created, it
            is known only for the exchanges that precede a snapshot or follow the last one.
        validation: Validation loss.
    """

    def __init__(self, home: Home) -> None:
        self._home = home
        self._log = Tail(home.events)
        snapshot = self._log.skip_to_snapshot()
        self._logged = fold(snapshot)
        self.loss = Curve()
        self.others_loss = Curve()
        self.divergence = Curve()
        self.validation = Curve()
        if snapshot:
            for record in read_history(home.events):  # The last rounds are added again by `read`, which replaces them.
                self._add(record)

    def read(self) -> Status:
        """Read any new events and return the current status.

        Raises:
            ConfigError: If no daemon has ever used this home folder.
        """
        for record in self._log.new():
            self._logged = update(self._logged, record)
            self._add(record)
        return read_status(self._home, logged=self._logged)

    def _add(self, record: EventRecord) -> None:
        if record["event"] in ("start", "state-decision"):
            for curve in (self.loss, self.others_loss, self.divergence, self.validation):
                curve.rewind(record["round"])
        if record["event"] == "snapshot" and not (saved := fold([record])).was_alone and saved.divergences:
            self.divergence.add(datetime.fromisoformat(record["time"]).timestamp(), saved.round, saved.divergences[-1])
        curves = {
            "validation": {"loss": self.validation},
            "round": {"loss": self.loss, "others_loss": self.others_loss},
            "exchange": {"divergence": self.divergence},
        }
        for name, curve in curves.get(record["event"], {}).items():
            if (value := record.get(name)) is not None:
                round = (name == "others_loss" and record.get("others_round")) or record["round"]
                curve.add(datetime.fromisoformat(record["time"]).timestamp(), round, value)
