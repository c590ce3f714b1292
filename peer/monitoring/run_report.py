"""The state of a whole run, as `peer run show` and the dashboards show it.

`gather_evidence` reads the members' records and asks for reports. `build_report` draws the conclusions, without I/O.
"""

import asyncio
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median

from peer.errors import PeerError, ProtocolError, printable
from peer.membership.final_model import find_finishers, find_standing
from peer.membership.member_list import MemberList
from peer.net.addresses import parse_multiaddr
from peer.net.base import find_reachable
from peer.net.records.alarm_mask import decode_alarms
from peer.net.records.liveness import LIFE_S, is_fresh
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary
from peer.net.version import satisfies
from peer.net.version_skew import describe_skew
from peer.node.report import PeerReport, ServerResources, fetch_report
from peer.progress.fingerprint import SIZE
from peer.progress.stage import Standing
from peer.progress.validation import SPIKE, with_margin
from peer.replica.checkpoints.choice import describe_jumps
from peer.replica.checkpoints.history import CurvePoint, RefusedPartner, RunHistory, rank_servers
from peer.run.access import AccessList
from peer.run.amendment import Amendment
from peer.run.definition import Run
from peer.run.time_left import ProgressRate
from peer.system.units import duration, size

MAX_ASKED = 3
"""Number of members that are asked for their history if no server has one, or if somebody is being refused."""

REFUSED_S = 24 * 3600.0
"""Time after its last refusal for which a member needs attention, unless it is blocked or the run is rolled back."""

MAX_IDLE_S = 24 * 3600.0
"""Time without any member after which an unfinished run needs attention. Nights without members are normal."""

SPARE_CHECKPOINTS = 2
"""A server needs attention once its disk has no room for this many more checkpoints."""

MAX_FAILURE_LENGTH = 1000
"""Number of characters of the reason for which a server has not answered. It lists every route that was tried."""

THIS_HOME = ""
"""Takes the place of a peer id for what the home's own files say."""

OTHER_VERSION = "version"
"""The status of a server that awaits its upgrade, or that has another protocol than this machine."""

RUN_ALARMS = ("distrust", "divergence", "further-model-offline", "loss-explosion", "loss-spike", "overfitting")
"""The alarms of a member that concern the run's model. The others concern its own machine, and are only listed."""


@dataclass(frozen=True)
class Evidence:
    """What has been learned about a run. All mappings are keyed by peer id.

    Attributes:
        now_s: Unix time on the clock of the records.
        records: The latest record of each peer that has the link, whether or not it is online, admitted or compatible.
        models: The models that count: those of admitted peers that have the latest rollback and possible progress.
        reports: The answers of the peers that have been asked.
        failures: Why a server has not answered.
    """

    now_s: float
    records: Mapping[str, Member] = field(default_factory=dict)
    models: Mapping[str, StateSummary] = field(default_factory=dict)
    reports: Mapping[str, PeerReport] = field(default_factory=dict)
    failures: Mapping[str, str] = field(default_factory=dict)

    def is_online(self, peer_id: str) -> bool:
        """Return whether a peer's record is recent."""
        record = self.records.get(peer_id)
        return record is not None and bool(record.addresses) and is_fresh(record, self.now_s)


@dataclass(frozen=True)
class MemberReport:
    """A member that trains. What it has never published is None.

    Attributes:
        name: The name in its invitation, or an empty string.
        status: "online", "offline", "invited" (never seen), "unknown" (no peer has answered), or why it is excluded:
            "blocked" or "uninvited".
        absent_s: Time since its last record, if it is not online.
        version: Its release.
        has_own_data: Whether it trains on other data than the run's.
        work: Its work in the run's model, in `Run.unit`.
        work_per_s: Its speed, if it is online.
        alarms: The kinds of the alarms in its last record.
    """

    peer_id: str
    name: str
    status: str
    absent_s: float | None = None
    round: int | None = None
    version: str | None = None
    has_own_data: bool | None = None
    work: int = 0
    work_per_s: float | None = None
    alarms: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        """What `peer run block` accepts for this member."""
        return self.name or self.peer_id


@dataclass(frozen=True)
class ServerReport:
    """An auxiliary peer.

    Attributes:
        status: "online", "offline", or the reason for which it is inactive, such as "starting" or "quota".
        machine: Its disk and load, if it has answered.
    """

    peer_id: str
    name: str
    address: str
    status: str
    round: int | None
    version: str | None
    machine: ServerResources | None
    alarms: tuple[str, ...]


@dataclass(frozen=True)
class RefusedMember:
    """A member or a server whose exchanges the peers that were asked have kept refusing since the last rollback.

    Attributes:
        name: What `peer run block` accepts for it.
        by: The names of those peers.
        reasons: See `Gate.list_refused`.
        age_s: Time since the last refusal.
    """

    peer_id: str
    name: str
    by: tuple[str, ...]
    reasons: tuple[str, ...]
    first_round: int
    last_round: int
    age_s: float


@dataclass(frozen=True)
class RunReport:
    """A run at one moment. docs/operating.md describes the states.

    Attributes:
        attention: A sentence for each thing that the organizer should look into.
        terms: The present amendment in words.
        round: The round of the run's model, or None if no model is known.
        rounds: The round at which the run is expected to end.
        work: The count of that model, in `unit`.
        work_per_s: The speed of all members that are online.
        left_s: The time until the end at that speed, or None while nobody trains.
        refused: Those who keep being refused, starting with the earliest.
        history: The validation curve and the checkpoints of the peer `history_of`, if any has answered.
    """

    run_id: str
    name: str
    state: str
    attention: tuple[str, ...]
    terms: str
    unit: str
    round: int | None
    rounds: int
    work: int
    work_per_s: float
    left_s: float | None
    members: tuple[MemberReport, ...]
    servers: tuple[ServerReport, ...]
    refused: tuple[RefusedMember, ...]
    history_of: str | None
    history: RunHistory

    @property
    def curve(self) -> list[CurvePoint]:
        """The points on the latest validation set, ordered by their round."""
        points = self.history.curve
        comparable = [each for each in points if each.validation.dataset == points[-1].validation.dataset]
        return sorted(comparable, key=lambda each: each.validation.round)


# ---------------------------------------------------------------- asking


async def gather_evidence(members: MemberList) -> Evidence:
    """Update the amendment, read all records, and ask the servers for reports, and some members if necessary."""
    await members.refresh_amendment()
    run = members.definition
    network = members.network
    found = [*await network.last_records(run.run_id), *await network.members(run.run_id, everyone=True)]
    found = [each for each in found if run.check_ticket(each.peer_id, each.ticket) is None]
    records = {each.peer_id: each for each in sorted(found, key=lambda each: each.expires_s)}
    admitted = [each for each in records.values() if members.check_access(each.peer_id) is None]
    models = {
        each.peer_id: each.summary for each in admitted if each.version.is_compatible and members.is_current(each)
    }
    evidence = Evidence(members.now(), records, models)
    reports: dict[str, PeerReport] = {}
    failures: dict[str, str] = {}

    async def ask(peer_id: str) -> None:
        try:
            member = records[peer_id] if evidence.is_online(peer_id) else locate_server(members, peer_id)
            reports[peer_id] = await fetch_report(members, member)
        except PeerError as error:
            if isinstance(error, ProtocolError) and error.reason == "protocol":
                reports[peer_id] = PeerReport(inactive=OTHER_VERSION)
            else:
                failures[peer_id] = printable(str(error), MAX_FAILURE_LENGTH)

    await asyncio.gather(*map(ask, members.auxiliary_ids))
    online = [records[each] for each in models if evidence.is_online(each) and not members.is_auxiliary(each)]
    online.sort(key=lambda each: -each.claims.work)  # Who has trained the most has seen the most.
    has_distrust = any("distrust" in decode_alarms(each.claims.alarms) for each in online)
    has_doubts = has_distrust or _find_refused(members.amendment, replace(evidence, reports=reports))
    if has_doubts or not any(each.history.checkpoints for each in reports.values()):
        for member in await find_reachable(network, online, MAX_ASKED):
            await ask(member.peer_id)
    return replace(evidence, reports=reports, failures=failures)


def locate_server(members: MemberList, peer_id: str) -> Member:
    """Return an auxiliary peer at its appointed address, where it answers even while it has no record."""
    address = parse_multiaddr(members.amendment.access.auxiliaries[peer_id]).peer
    return Member(members.run_id, peer_id, (address,), 0, 0, 0.0, ticket=members.definition.ticket(peer_id))


# ---------------------------------------------------------------- concluding


def build_report(run: Run, amendment: Amendment, evidence: Evidence) -> RunReport:
    """Return the report on a run."""
    access = amendment.access
    reports = evidence.reports
    source = _choose_history(reports, access)
    report = reports.get(source, PeerReport())
    peer_ids = {*access.invited, *access.blocked, *evidence.records, *report.work} - access.auxiliaries.keys()
    members = [_describe_member(each, amendment, evidence, report) for each in peer_ids]
    members.sort(key=lambda each: (each.status != "online", -each.work, each.label))
    servers = [_describe_server(each, amendment, evidence) for each in access.auxiliaries if each not in access.blocked]
    trainers = [
        evidence.records[each.peer_id]
        for each in members
        if each.status == "online" and each.peer_id in evidence.models
    ]
    model = _find_model(run, amendment, evidence, trainers)
    state = _find_state(run, amendment, evidence, model, trainers)
    work_per_s = sum(each.claims.tokens_per_s or 0.0 for each in trainers) if state == "training" else 0.0
    progress = model or StateSummary()
    history = report.history.after_rollbacks(amendment)
    curve = tuple(each for each in history.curve if math.isfinite(each.validation.loss))
    found = RunReport(
        run_id=run.run_id,
        name=run.name,
        state=state,
        attention=(),
        terms=amendment.describe(run.rounds, run.tokens),
        unit=run.unit,
        round=model.round if model else None,
        rounds=run.expected_rounds(amendment, progress.round, progress.tokens),
        work=progress.tokens,
        work_per_s=work_per_s,
        left_s=_estimate_left_s(run, amendment, progress, trainers) if work_per_s else None,
        members=tuple(members),
        servers=tuple(servers),
        refused=_find_refused(amendment, evidence),
        history_of=source if reports else None,
        history=replace(history, curve=curve),
    )
    attention = (
        *_check_run(found),
        *_check_loss(found.curve),
        *_check_refused(found.refused, access),
        *describe_jumps(found.history, amendment),
        *_check_servers(found, evidence),
        *_check_members(found, run),
        *_check_versions(found, amendment, evidence),
    )
    return replace(found, attention=attention)


def _choose_history(reports: Mapping[str, PeerReport], access: AccessList) -> str:
    """Return the server with the most checkpoints, or else the first member that has any."""
    servers = rank_servers({name: each.history for name, each in reports.items() if name in access.auxiliaries})
    return max([*servers, *reports], key=lambda each: bool(reports[each].history.checkpoints), default="")


def _find_refused(amendment: Amendment, evidence: Evidence) -> tuple[RefusedMember, ...]:
    names = amendment.access.invited
    witnessed: dict[str, dict[str, RefusedPartner]] = {}
    for witness, report in evidence.reports.items():
        for each in report.history.refused:
            if each.generation == amendment.generation:
                witnessed.setdefault(each.peer_id, {})[names.get(witness) or witness[:8] or "this home"] = each
    found = [
        RefusedMember(
            peer_id=peer_id,
            name=names.get(peer_id) or peer_id,
            by=tuple(sorted(entries)),
            reasons=tuple(sorted({each.reason for each in entries.values()})),
            first_round=min(each.first_round for each in entries.values()),
            last_round=max(each.last_round for each in entries.values()),
            age_s=max(0.0, evidence.now_s - max(each.time_s for each in entries.values())),
        )
        for peer_id, entries in witnessed.items()
    ]
    return tuple(sorted(found, key=lambda each: (each.first_round, each.name)))


def _describe_member(peer_id: str, amendment: Amendment, evidence: Evidence, report: PeerReport) -> MemberReport:
    refusal = amendment.access.check(peer_id)
    record = evidence.records.get(peer_id)
    is_online = evidence.is_online(peer_id)
    work = report.work.get(peer_id, 0) if report.work or record is None else record.claims.work
    status = "invited" if evidence.reports.keys() - {THIS_HOME} else "unknown"
    status = "offline" if record or work else status
    status = "online" if is_online else status
    name = amendment.access.invited.get(peer_id, "")
    member = MemberReport(peer_id, name, refusal.reason if refusal else status, work=work)
    if record is None:
        return member
    return replace(
        member,
        absent_s=None if is_online else max(0.0, evidence.now_s + LIFE_S - record.expires_s),
        round=record.round if record.version.is_compatible else None,
        version=record.version.release or f"protocol {record.version.protocol}",
        has_own_data=record.claims.has_own_data,
        work_per_s=record.claims.tokens_per_s if is_online else None,
        alarms=decode_alarms(record.claims.alarms),
    )


def _describe_server(peer_id: str, amendment: Amendment, evidence: Evidence) -> ServerReport:
    record = evidence.records.get(peer_id)
    report = evidence.reports.get(peer_id)
    return ServerReport(
        peer_id=peer_id,
        name=amendment.access.invited.get(peer_id, peer_id),
        address=amendment.access.auxiliaries[peer_id].partition("/p2p/")[0],
        status=report.inactive or "online" if report else "offline",
        round=record.round if record and record.version.is_compatible else None,
        version=record.version.release if record else None,
        machine=report.machine if report else None,
        alarms=decode_alarms(report.alarms) if report else (),
    )


def _find_model(run: Run, amendment: Amendment, evidence: Evidence, trainers: list[Member]) -> StateSummary | None:
    """Return the final model, or else that of the median member that is online, or else the one with the most work."""
    models = evidence.models
    ended = {name: each for name, each in models.items() if find_standing(each, run, amendment) is Standing.FINAL}
    if finishers := find_finishers(ended, (0.0,) * SIZE) or ended:  # A home's checkpoint has no fingerprint.
        return next(iter(finishers.values()))
    if trainers:
        return sorted((each.summary for each in trainers), key=lambda each: each.tokens)[len(trainers) // 2]
    return max(models.values(), key=lambda each: each.tokens, default=None)


def _find_state(
    run: Run, amendment: Amendment, evidence: Evidence, model: StateSummary | None, trainers: list[Member]
) -> str:
    standing = find_standing(model, run, amendment) if model else Standing.INTERIM
    if standing is Standing.FINAL:
        return "finished"
    if standing is Standing.UNCONFIRMED:
        return "finishing" if trainers else "unconfirmed"
    if trainers:
        return "training"
    online = [each for each in evidence.records if evidence.is_online(each) and amendment.access.check(each) is None]
    if not online and evidence.reports.keys().isdisjoint(amendment.access.auxiliaries):
        return "offline"
    compatible = [each for each in online if evidence.records[each].version.is_compatible]
    lacks_weights = compatible and evidence.models.keys().isdisjoint(compatible)
    return "rolling back" if amendment.rollback and lacks_weights else "idle"


def _estimate_left_s(run: Run, amendment: Amendment, model: StateSummary, trainers: list[Member]) -> float:
    claims = [each.claims for each in trainers]
    steps_s = [each.step_work / each.tokens_per_s for each in claims if each.step_work and each.tokens_per_s]
    round_s = run.round_seconds or (run.inner_steps or 0) * median(steps_s or [0.0])
    rate = ProgressRate(model.round, model.tokens, round_s, sum(each.tokens_per_s or 0.0 for each in claims))
    return rate.seconds_left(amendment.last_round(run.rounds), amendment.budget(run.tokens))


def _check_run(report: RunReport) -> Iterator[str]:
    absences = [each.absent_s for each in report.members if each.absent_s is not None]
    if report.state == "offline":
        yield (
            "no peer of this run has answered. Members whose addresses this home does not know may still be training. "
            "Start the run's server or a peer, or pass a member's address with --bootstrap"
        )
    elif report.state == "unconfirmed":
        yield "training has ended, but the members have not confirmed one model; ask them to run: peer join --serve"
    elif report.state == "rolling back":
        yield "no peer that is online has the weights of the rollback yet"
    elif report.state == "idle" and min(absences, default=0.0) > MAX_IDLE_S:
        yield f"nobody has trained for {duration(min(absences))}"


def _check_loss(curve: Sequence[CurvePoint]) -> Iterator[str]:
    """Compare the losses themselves, because a member's alarm ends when it leaves or loads another model."""
    if losses := [each.validation for each in curve]:
        best = min(losses, key=lambda each: each.loss)
        if losses[-1].loss > with_margin(best.loss, SPIKE):
            yield f"the loss has risen from {best.loss:.4f} at round {best.round:,} to {losses[-1].loss:.4f}"


def _check_refused(refused: Sequence[RefusedMember], access: AccessList) -> Iterator[str]:
    """Name the earliest member first, because those whose weights it has damaged are then refused too."""
    if recent := [each for each in refused if each.age_s < REFUSED_S and each.peer_id not in access.blocked]:
        first, *others = recent
        later = f"; later also those with {list_names([each.name for each in others])}" if others else ""
        witnesses = list_names(list(first.by))
        yield f"exchanges with {first.name} have been refused by {witnesses} since round {first.first_round:,}{later}"


def _check_servers(report: RunReport, evidence: Evidence) -> Iterator[str]:
    for server in report.servers:
        who = f"the server '{server.name}' at {server.address}"
        if server.status == "offline" and report.state != "finished":
            yield f"{who} sent no report: {evidence.failures.get(server.peer_id, 'it was not asked')}"
        elif server.status == "starting" and report.state == "training":
            yield f"{who} does not have the model yet, so it could not keep it overnight"
        elif server.status == OTHER_VERSION and server.peer_id in evidence.records:
            pass  # See `_check_versions`.
        elif server.status not in ("online", "offline", "starting"):
            yield f"{who} does not take part ({server.status}); see peer status there"
        if server.alarms:
            yield f"{who} has the alarm {', '.join(server.alarms)}; see peer status there"
        if (machine := server.machine) and machine.free_bytes < SPARE_CHECKPOINTS * machine.checkpoint_bytes:
            yield f"{who} has {size(machine.free_bytes)} free, and a checkpoint takes {size(machine.checkpoint_bytes)}"


def _check_members(report: RunReport, run: Run) -> Iterator[str]:
    online = [each for each in report.members if each.status == "online"]
    for kind in RUN_ALARMS:
        if names := [each.label for each in online if kind in each.alarms]:
            yield f"the alarm {kind} is on for {list_names(names)}"
    if not run.exchange.non_iid and (names := [each.label for each in online if each.has_own_data]):
        yield f"other data than the run's is being trained on by {list_names(names)}"


def _check_versions(report: RunReport, amendment: Amendment, evidence: Evidence) -> Iterator[str]:
    labels = {each.peer_id: each.label for each in report.members if each.status == "online"}
    for server in report.servers:
        if server.status == OTHER_VERSION or evidence.is_online(server.peer_id):
            labels[server.peer_id] = f"the server '{server.name}'"
    versions = {label: evidence.records[each].version for each, label in labels.items() if each in evidence.records}
    needed = amendment.release
    if needed and (names := [label for label, each in versions.items() if not satisfies(each.release, needed)]):
        yield f"the run needs peerloom {needed}, which has yet to be installed by {list_names(names)}"
    elif others := {label: each for label, each in versions.items() if not each.is_compatible}:
        yield describe_skew(max(others.values()), f"some peers ({list_names(list(others))})")


def list_names(names: list[str], limit: int = 5) -> str:
    """Join some names, and count those beyond a limit."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit:,} more" if len(names) > limit else "")
