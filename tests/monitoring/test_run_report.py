"""The report on a run, from virtual swarms and from given evidence."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest

from peer.errors import ProtocolError
from peer.events import Alarm
from peer.membership.member_list import MemberList
from peer.monitoring.run_report import MAX_IDLE_S, Evidence, RunReport, build_report, gather_evidence
from peer.monitoring.run_screen import MAX_MEMBERS, describe_run, format_screen
from peer.net.base import IncomingStream
from peer.net.memory_network import MemoryNetwork
from peer.net.records.alarm_mask import KINDS, decode_alarms, encode_alarms
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary
from peer.net.version import Version
from peer.net.wire.peer_pb2 import Message, Report
from peer.node.report import MAX_REPORT_BYTES, PeerReport, ServerResources, fetch_report
from peer.progress.validation import Validation
from peer.replica.checkpoints.history import CurvePoint, RunHistory
from peer.run.access import AccessList
from peer.run.amendment import Amendment, Fork, Rollback
from peer.run.definition import Run
from peer.system import runtime
from tests.node.auxiliary_swarm import RUN, SERVERS, STEP_S, AuxiliarySwarm
from tests.screens import assert_screen
from tests.statesync.fake_donor import start_client
from tests.support.markdown import rows
from tests.support.memory_swarm import MemorySwarm, tiny_run

# ---------------------------------------------------------------- swarms


async def show(swarm: MemorySwarm) -> RunReport:
    members = MemberList(await start_client(swarm.hub, "client"), swarm.run, is_client=True)
    evidence = await gather_evidence(members)
    await members.network.close()
    return build_report(swarm.run, members.amendment, evidence)


@pytest.mark.virtual
async def test_a_server_tells_the_progress_the_work_and_the_end_of_a_run(tmp_path: Path) -> None:
    swarm = AuxiliarySwarm(tmp_path, replace(RUN, rounds=20))
    names = swarm.start_members(3)
    swarm.start_server()
    await swarm.train(5, *names)
    await swarm.peers[names[2]].stop()
    await swarm.train(3, *names[:2])
    swarm.peers[SERVERS[0]].swarm.node.events.write(Alarm("saving", True, "the disk of /home/ann is full"))
    report = await show(swarm)
    asked_s = runtime.monotonic()
    assert report.state == "training" and report.round == pytest.approx(swarm.peers[names[0]].round, abs=1)
    assert {each.peer_id: each.status for each in report.members} == dict(
        zip(names, ("online", "online", "offline"), strict=True)
    )
    for member in report.members:
        steps = sum(each["steps"] for each in swarm.events(member.peer_id, "round"))
        assert member.work == pytest.approx(steps, abs=2 * 20 / STEP_S)
    assert report.work_per_s == pytest.approx(2 / STEP_S, rel=0.2)
    first, second = report.servers
    assert (first.status, first.alarms, second.status) == ("online", ("saving",), "offline") and first.machine
    assert len(report.attention) == 2 and "/home/ann" not in str(report)

    await swarm.peers[names[0]].reach(20)
    assert report.left_s == pytest.approx(runtime.monotonic() - asked_s, abs=2 * 20)
    await asyncio.gather(*(swarm.peers[name].result for name in names))
    await swarm.until(lambda: swarm.peers[SERVERS[0]].phase == "serving")
    report = await show(swarm)
    assert (report.state, report.round, report.history_of) == ("finished", 20, SERVERS[0])
    assert report.history.checkpoints[-1].round == 20
    await swarm.stop()


@pytest.mark.virtual
async def test_without_a_server_a_member_answers_and_a_members_alarm_is_seen(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=1000))
    await swarm.join_and_exchange("ann", "ben")
    await swarm.train(2, "ann", "ben")
    report = await show(swarm)
    assert (report.state, report.attention) == ("training", ()) and report.history_of in ("ann", "ben")
    assert all(each.work and each.has_own_data is False for each in report.members)
    for is_on in (True, False):
        swarm.peers["ben"].swarm.node.events.write(Alarm("distrust", is_on, ""))
        await swarm.train(2, "ben")
        report = await show(swarm)
        assert ["ben" in each for each in report.attention] == [True] * is_on
    await swarm.stop()
    report = await show(swarm)
    assert (report.state, report.round) == ("offline", max(each.round for each in swarm.peers.values()))
    assert report.attention


@pytest.mark.virtual
async def test_a_caller_without_the_link_gets_no_report(tmp_path: Path) -> None:
    swarm = AuxiliarySwarm(tmp_path)
    (name,) = swarm.start_members(1)
    await swarm.train(1, name)
    stranger = MemberList(await start_client(swarm.hub, "stranger"), replace(swarm.run, secret="22" * 16))
    with pytest.raises(ProtocolError) as refused:
        await fetch_report(stranger, swarm.hub.records[swarm.run.run_id, name])
    assert refused.value.reason == "ticket"
    await swarm.stop()


@pytest.mark.virtual
@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"[]",
        json.dumps({"work": {"\x1b[2J": 1}}).encode(),
        json.dumps({"work": {"ann": -1}}).encode(),
        json.dumps({"inactive": "<b>"}).encode(),
        b"{}".ljust(MAX_REPORT_BYTES + 1),
    ],
    ids=["empty", "list", "control", "negative", "markup", "large"],
)
async def test_an_invalid_report_is_refused(tmp_path: Path, content: bytes) -> None:
    async def serve(stream: IncomingStream) -> None:
        await stream.receive(10)
        await stream.send(Message(report=Report(content=content)), 10)

    hub = MemorySwarm(tmp_path, RUN).hub
    await (network := MemoryNetwork(hub, "eve")).start(serve)
    members = MemberList(await start_client(hub, "client"), RUN)
    with pytest.raises(ProtocolError):
        await fetch_report(members, Member(RUN.run_id, "eve", network.addresses, 0, 0, 0.0))


# ---------------------------------------------------------------- given evidence

NOW_S = 1e9
ANN, SERVER = "n" * 32, SERVERS[0]
ACCESS = AccessList(invited={ANN: "Ann", SERVER: "auxiliary"}, auxiliaries={SERVER: "/dns/example.org/tcp/7700/p2p/K"})
TRAINING = Claims(tokens_per_s=5.0, state=StateSummary(tokens=500), has_own_data=False)
MACHINE = ServerResources(free_bytes=10**10, disk_bytes=10**11, checkpoint_bytes=10**9, load=1.0, cores=4)


def record(peer_id: str, claims: Claims = TRAINING, age_s: float = 0.0, version: Version | None = None) -> Member:
    return Member(
        "run", peer_id, ("a:1",), 10, 0, NOW_S + LIFE_S - age_s, claims, version=version or Version(release="1.2.3")
    )


def report_of(
    *members: Member, server: PeerReport | None = None, amendment: Amendment | None = None, run: Run = RUN
) -> RunReport:
    amendment = amendment or Amendment(access=ACCESS)
    records = {each.peer_id: each for each in (*members, record(SERVER, replace(TRAINING, tokens_per_s=0.0)))}
    current = [each for each in records.values() if each.summary.generation == amendment.generation]
    models = {each.peer_id: each.summary for each in current if each.version.is_compatible}
    reports = {SERVER: server or PeerReport(machine=MACHINE)}
    return build_report(run, amendment, Evidence(NOW_S, records, models, reports))


def test_only_what_concerns_the_run_needs_attention() -> None:
    own_data = record(ANN, replace(TRAINING, has_own_data=True))
    rolled_back = Amendment(access=ACCESS, rollback=Rollback(7, 3, "0" * 64))
    harmless = {
        "training": report_of(record(ANN)),
        "a night": report_of(record(ANN, age_s=8 * 3600)),
        "a slow uplink": report_of(record(ANN, replace(TRAINING, alarms=encode_alarms(["slow-upload"])))),
        "an old alarm": report_of(record(ANN, replace(TRAINING, alarms=encode_alarms(["distrust"])), age_s=600)),
        "intended data": report_of(own_data, run=replace(RUN, exchange=replace(RUN.exchange, non_iid=True))),
    }
    serious = {
        "deserted": report_of(record(ANN, age_s=MAX_IDLE_S + 1)),
        "a spike": report_of(record(ANN, replace(TRAINING, alarms=encode_alarms(["loss-spike"])))),
        "other data": report_of(own_data),
        "another protocol": report_of(record(ANN, version=Version(1, "0.1.0"))),
        "an upgrade": report_of(record(ANN), amendment=Amendment(access=ACCESS, release="99.0.0")),
        "a rollback": report_of(record(ANN), amendment=rolled_back),
        "a full disk": report_of(record(ANN), server=PeerReport(machine=replace(MACHINE, free_bytes=10**9))),
        "a download": report_of(record(ANN), server=PeerReport(inactive="starting")),
        "a quota": report_of(record(ANN), server=PeerReport(inactive="quota")),
    }
    counts = {name: len(each.attention) for name, each in (harmless | serious).items()}
    assert counts == dict.fromkeys(harmless, 0) | dict.fromkeys(serious, 1)


def test_the_curve_omits_other_data_and_what_was_rolled_back() -> None:
    losses = [(0, 1, 1.0, "old"), (0, 2, 5.0, "new"), (0, 4, 2.0, "new"), (7, 3, 4.0, "new"), (7, 4, 3.0, "new")]
    curve = tuple(CurvePoint(NOW_S, at, 0, ANN, Validation(loss, round, data)) for at, round, loss, data in losses)
    amendment = Amendment(access=ACCESS, rollback=Rollback(7, 2, "0" * 64))
    screen = describe_run(report_of(server=PeerReport(RunHistory(curve=curve)), amendment=amendment), ACCESS)
    assert [each.validation.loss for each in screen.curve] == [5.0, 4.0, 3.0]


@pytest.mark.parametrize(
    ("fork", "losses", "has_risen"),
    [(Fork(9, 0, 64), [2.9], False), (Fork(9, 7, 100), [2.9, 2.4], False), (Fork(9, 0, 209), [2.9, 5.4], True)],
    ids=["before the damage", "within the repair", "back to the damage"],
)
def test_the_curve_is_that_of_the_models_ancestors(fork: Fork, losses: list[float], has_risen: bool) -> None:
    points = [(0, 30, 2.9), (0, 187, 5.4), (7, 80, 2.4), (7, 172, 2.3)]
    curve = tuple(CurvePoint(NOW_S, at, 0, ANN, Validation(loss, round, "d")) for at, round, loss in points)
    amendment = Amendment(access=ACCESS, rollback=Rollback(9, fork.round, "0" * 64, forks=(Fork(7, 0, 64), fork)))
    report = report_of(server=PeerReport(RunHistory(curve=curve)), amendment=amendment)
    assert [each.validation.loss for each in describe_run(report, ACCESS).curve] == losses
    assert any("5.4" in each for each in report.attention) == has_risen


def test_without_an_answer_the_loss_and_the_members_are_not_known() -> None:
    silent = build_report(RUN, Amendment(access=ACCESS), Evidence(NOW_S))
    assert [[each.status for each in report.members] for report in (silent, report_of())] == [["unknown"], ["invited"]]
    lines = dict(describe_run(silent, ACCESS).lines)
    assert lines["validation"] == lines["progress"] != dict(describe_run(report_of(), ACCESS).lines)["validation"]


def test_the_screen_shows_the_run_its_members_its_servers_and_what_needs_attention() -> None:
    curve = tuple(CurvePoint(NOW_S, 0, 0, ANN, Validation(6.0 - round, round, "d")) for round in (1, 2, 3))
    ann = record(ANN, replace(TRAINING, alarms=encode_alarms(["loss-spike"])))
    report = report_of(ann, server=PeerReport(RunHistory(curve=curve), machine=MACHINE))
    assert_screen("run_show", "\n".join(format_screen(describe_run(report, ACCESS))))


def test_two_thousand_members_fit_on_a_screen() -> None:
    invited = {f"{number:032}": f"member {number}" for number in range(2000)}
    access = replace(ACCESS, invited=invited)
    report = report_of(*map(record, list(invited)[:1000]), amendment=Amendment(access=access))
    lines = list(format_screen(describe_run(report, access)))
    assert len(report.members) == 2000 and len(lines) < MAX_MEMBERS + 15 and max(map(len, lines)) < 160


def test_every_documented_alarm_has_its_own_bit() -> None:
    documented = {row[0].strip("`") for row in rows("joining.md", "Alarms")}
    assert set(KINDS) - {"other"} == documented - {"reachability"}  # That one shows in the record's addresses.
    assert decode_alarms(encode_alarms(["saving", "unheard-of", "other"])) == ("other", "saving")
