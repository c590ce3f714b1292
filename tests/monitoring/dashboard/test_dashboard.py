"""peer/monitoring/dashboard/overview.py renders the status text, the peer table and the curves."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from peer.events import Activity, Event, Stop
from peer.membership.member_list import PeerList
from peer.monitoring.dashboard.overview import (
    MAX_POINTS,
    Curve,
    HomeReader,
    columns,
    describe_activity,
    lines,
    peer_rows,
)
from peer.monitoring.status import assess, fold
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Claims, Member
from peer.system.home import Home
from tests.support.sample_events import (
    EXCHANGE,
    NOON,
    ROLLED_BACK,
    ROUND,
    START,
    STOP,
    SYNCED,
    VALIDATED,
    WAITING,
    records,
    write_log,
)

LINKED = replace(START, link="peerloom:abc")
ANNA, BEN = "anna" * 8, "benb" * 8


@pytest.mark.parametrize(
    ("running", "logged", "state", "command"),
    [
        (True, (), "starting", ""),
        (True, (LINKED,), "alone", "peer join peerloom:abc"),
        (True, (LINKED, Activity("waiting", 1)), "waiting", "peer join peerloom:abc"),
        (True, (LINKED, ROUND), "isolated", "peer doctor"),
        (True, (LINKED, WAITING), "paused", ""),
        (False, (LINKED, Stop(200, "finished", "")), "finished", "peer export OUT"),
        (False, (LINKED, STOP), "stopped", "peer join"),
        (False, (LINKED, ROUND), "stopped", "peer join"),
        (False, (LINKED, Stop(4, "error", "the disk broke")), "stopped", ""),
    ],
)
def test_every_state_suggests_a_command_that_applies(
    running: bool, logged: tuple[Event, ...], state: str, command: str
) -> None:
    status = assess(replace(fold(records(*logged)), running=running), NOON + 3600)
    assert (status.state, describe_activity(status)[1]) == (state, command)
    named = describe_activity(replace(status, home="/some where"))[1]
    assert named in (command, f"{command} --home '/some where'") and (running or not command or named != command)
    assert not re.search("peer (join|export)", str(describe_activity(replace(status, is_library=True))))


def test_row_shows_the_contribution_and_activity_of_a_peer() -> None:
    claims = Claims(2.5, 1536.0, 2e7, (BEN,))
    entries = (
        Member("9f3a", ANNA, (), 5, 0, 99.0 + LIFE_S, claims),
        Member("9f3a", BEN, (), 9, 0, 40.0 + LIFE_S),
    )
    own = assess(replace(fold(records(START, EXCHANGE, ROUND)), running=True), NOON)
    rows = peer_rows(PeerList(100.0, 2, entries), 100.0, own)
    assert [dict(zip(columns("tokens"), row, strict=True)) for row in rows] == [
        dict(zip(columns("tokens"), cells, strict=True))
        for cells in [
            ("you", "4", "2.250", "512", "25 %", "20 Mbit/s", "training"),
            ("benbbenb", "9", "-", "-", "-", "-", "last seen 60 s ago"),
            ("annaanna", "5", "2.500", "1,536", "75 %", "20 Mbit/s", "exchanging with benbbenb"),
        ]
    ]


def test_an_outdated_member_list_shows_no_rates_and_no_partners() -> None:
    known = PeerList(100.0, 1, (Member("9f3a", ANNA, (), 5, 0, 100.0 + LIFE_S, Claims(2.5, 1536.0, 2e7, ("12D3",))),))
    own, other = peer_rows(known, 700.0, assess(fold(records(START, ROUND, STOP)), NOON))
    assert own[3:] == ("0", "-", "-", "stopped")
    assert other[3:] == ("-", "-", "-", "last seen 10 min ago")


@pytest.mark.parametrize("count", [1, 399, 400, 401, 5000])
def test_curve_of_any_length_is_downsampled_and_spans_all_rounds(count: int) -> None:
    curve = Curve()
    for number in range(count):
        curve.add(10.0 * number, number, float(number))
    assert min(count, MAX_POINTS // 2) <= len(curve.points) <= MAX_POINTS
    assert curve.points[0][1] <= count / MAX_POINTS * 2
    assert curve.points[-1][1] >= count - 1 - 2 * count / MAX_POINTS
    for time_s, round, value in curve.points:
        assert time_s == pytest.approx(10 * round) and value == pytest.approx(round)


def test_curve_rewinds_when_rounds_are_repeated() -> None:
    curve = Curve()
    for number, round in enumerate([1, 2, 3, 4, 3, 4]):
        curve.add(number, round, 0.0)
    assert [point[:2] for point in curve.points] == [(0, 1), (1, 2), (4, 3), (5, 4)]


def test_home_is_read_incrementally_across_restarts(tmp_path: Path) -> None:
    home = Home(tmp_path)
    first: list[Event] = [START, ROUND, replace(EXCHANGE, divergence=0.01)]
    write_log(home, *first)
    reader = HomeReader(home)
    assert reader.read().round == 4
    with home.events.open("a") as file:
        later = records(*first, replace(START, round=4), replace(ROUND, round=5, loss=2.0, others_loss=1.5))[3:]
        file.writelines(json.dumps(record) + "\n" for record in later)
    assert reader.read().round == 5
    curves = (reader.loss, reader.others_loss, reader.divergence)
    assert [[point[1:] for point in curve.points] for curve in curves] == [
        [(4, 2.25), (5, 2.0)],
        [(5, 1.5)],
        [(4, 0.01)],
    ]


def test_validation_loss_and_epoch_are_shown_and_a_download_alone_changes_no_round() -> None:
    shown = dict(lines(fold(records(START, ROUND, VALIDATED, SYNCED))))
    assert shown["validation"] == "loss 2.7500 at round 4, best 2.5000 at round 2"
    assert shown["round"].startswith("4 of") and shown["round"].endswith("epoch 7")


def test_a_rollback_rewinds_the_status_and_all_curves(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    history = [replace(event, round=round) for round in range(1, 6) for event in (ROUND, VALIDATED)]
    write_log(home, START, *history, ROLLED_BACK)
    reader = HomeReader(home)
    status = reader.read()
    assert (status.round, status.validation) == (2, None)
    for curve in (reader.loss, reader.validation):
        assert [round for _, round, _ in curve.points] == [1, 2]
