"""Put a `RunReport` into words and tables, for the terminal and for the dashboard."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from peer.monitoring.run_report import MemberReport, RefusedMember, RunReport, ServerReport, list_names
from peer.replica.checkpoints.choice import CHECKPOINT_COLUMNS, checkpoint_rows
from peer.replica.checkpoints.history import CurvePoint
from peer.run.access import ORGANIZER, AccessList
from peer.system.units import align, counted, duration, percent, quantity, size, throughput

MAX_MEMBERS = 50
"""Number of members in the table. They are ordered by presence and by work."""

BARS = "▁▂▃▄▅▆▇█"
MAX_BARS = 40

_STATES = {
    "training": "Members are training.",
    "idle": "No member is training. The run continues when one comes online.",
    "rolling back": "The peers are waiting for the weights of the rollback.",
    "finishing": "Training has ended, and the members are averaging their models.",
    "unconfirmed": "Training has ended without a confirmed model.",
    "finished": "The run has ended on one model.",
    "offline": "No peer has answered, so these figures may be outdated.",
}

_REASONS = {
    "far": "its weights are far from the others'",
    "frozen": "its weights do not change",
    "harmful": "its deltas raise the loss",
    "invalid": "it sends invalid data",
}


@dataclass(frozen=True)
class Table:
    """A table of plain text."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True)
class Screen:
    """Everything that is shown of a run.

    Attributes:
        lines: Pairs of a label and a text.
        curve: The validation losses that can be compared with the latest one.
    """

    attention: Sequence[str]
    lines: Sequence[tuple[str, str]]
    tables: Sequence[Table]
    curve: Sequence[CurvePoint]


def describe_run(report: RunReport, access: AccessList) -> Screen:
    """Return the screen of a report."""
    curve = report.curve
    seen = [each for each in report.members if each.status not in ("invited", "unknown")]
    lines = {
        "state": f"{report.state}. {_STATES[report.state]}",
        "progress": _describe_progress(report),
        "terms": report.terms,
        "validation": "not known" if report.history_of is None else _describe_curve(curve),
        "members": _count_members(report.members),
    }
    total = sum(each.work for each in seen)
    columns = ("member", "status", "round", "version", "data", report.unit, "of total", f"{report.unit}/s", "alarms")
    more = f" (the first {MAX_MEMBERS} of {len(seen):,})" if len(seen) > MAX_MEMBERS else ""
    source = report.history_of or ""
    holder = access.invited.get(source, source[:8] or "this home")
    tables = [
        Table(f"Members{more}", columns, [_member_row(each, total) for each in seen[:MAX_MEMBERS]]),
        Table(
            "Servers",
            ("server", "address", "status", "round", "version", "free disk", "load", "alarms"),
            list(map(_server_row, report.servers)),
        ),
        Table(
            "Refused exchanges",
            ("with", "refused by", "from round", "to round", "reason"),
            list(map(_refused_row, report.refused[:MAX_MEMBERS])),
        ),
        Table(f"Checkpoints of {holder}", CHECKPOINT_COLUMNS, checkpoint_rows(report.history, access)),
    ]
    return Screen(report.attention, list(lines.items()), [each for each in tables if each.rows], curve)


def format_screen(screen: Screen) -> Iterator[str]:
    """Yield the lines of a screen for a terminal."""
    for label, text in screen.lines:
        yield f"  {label:<11} {text}"
        if label == "validation" and len(screen.curve) > 1:
            yield f"  {'':<11} {_draw_curve(screen.curve)}"
    for text in screen.attention:
        yield f"  {'ATTENTION':<11} {text}"
    for table in screen.tables:
        yield f"\n{table.title}"
        for line in align([table.columns, *table.rows]):
            yield f"  {line}"


def _describe_progress(report: RunReport) -> str:
    if report.round is None:
        return "not known"
    text = f"round {report.round:,} of {report.rounds:,}, {quantity(report.work)} {report.unit}"
    if report.left_s is None:
        return text
    return f"{text}; {duration(report.left_s)} left at {throughput(report.work_per_s)} {report.unit}/s"


def _describe_curve(curve: Sequence[CurvePoint]) -> str:
    if not curve:
        return "not measured yet"
    last = curve[-1].validation
    best = min((each.validation for each in curve), key=lambda each: each.loss)
    return f"loss {last.loss:.4f} at round {last.round:,}, best {best.loss:.4f} at round {best.round:,}"


def _draw_curve(curve: Sequence[CurvePoint]) -> str:
    """Return a bar for the highest loss in each part of the curve, so that no spike is hidden."""
    losses = [each.validation.loss for each in curve]
    count = min(MAX_BARS, len(losses))
    peaks = [max(losses[at * len(losses) // count : (at + 1) * len(losses) // count]) for at in range(count)]
    low = min(peaks)
    span = max(peaks) - low or 1.0
    bars = "".join(BARS[round((len(BARS) - 1) * ((each - low) / span))] for each in peaks)
    return f"{losses[0]:.2f} {bars} {losses[-1]:.2f} since round {curve[0].validation.round:,}"


def _count_members(members: Sequence[MemberReport]) -> str:
    online, offline = (sum(each.status == status for each in members) for status in ("online", "offline"))
    unseen = [each.name for each in members if each.status == "invited" and each.name != ORGANIZER]
    unknown = [each.label for each in members if each.status == "unknown" and each.name != ORGANIZER]
    lists = {"not seen yet": unseen, "not known": unknown}
    notes = [f"{label}: {list_names(names)}" for label, names in lists.items() if names]
    return "; ".join([f"{online:,} online, {offline:,} offline", *notes])


def _member_row(member: MemberReport, total: int) -> tuple[str, ...]:
    is_away = member.status == "offline" and member.absent_s is not None
    return (
        member.label,
        f"offline for {duration(member.absent_s or 0.0)}" if is_away else member.status,
        "-" if member.round is None else f"{member.round:,}",
        member.version or "-",
        {None: "-", False: "the run's", True: "its own"}[member.has_own_data],
        quantity(member.work) if member.work else "-",
        percent(member.work / total) if member.work else "-",
        throughput(member.work_per_s) if member.work_per_s else "-",
        ", ".join(member.alarms) or "-",
    )


def _refused_row(member: RefusedMember) -> tuple[str, ...]:
    reasons = ", ".join(_REASONS.get(each, each) for each in member.reasons)
    return member.name, list_names(list(member.by)), f"{member.first_round:,}", f"{member.last_round:,}", reasons


def _server_row(server: ServerReport) -> tuple[str, ...]:
    machine = server.machine
    return (
        server.name,
        server.address,
        server.status,
        "-" if server.round is None else f"{server.round:,}",
        server.version or "-",
        f"{size(machine.free_bytes)} of {size(machine.disk_bytes)}" if machine else "-",
        f"{machine.load:.1f} on {counted(machine.cores, 'core')}" if machine else "-",
        ", ".join(server.alarms) or "-",
    )
