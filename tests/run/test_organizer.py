"""The organizer's amendments: their learning rate schedules, and daemons that follow them."""

import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from peer.errors import ConfigError
from peer.monitoring.status import Status, read_status
from peer.net.ports import PORT_FILE
from peer.net.records.member import Member
from peer.organizing.progress import present_round
from peer.run.access import AccessList
from peer.run.amendment import Amendment, next_version
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import OuterConfig
from peer.run.invitations import describe_limits
from peer.run.organizer import (
    create_run,
    draft_amendment,
    organizer_key,
    sign_and_save,
    start_or_resume,
    with_duration,
    with_finish,
    with_rounds,
)
from peer.run.schedule import Kind, ScheduleConfig, amended_lr_factor
from peer.system.home import Home
from tests.support.memory_swarm import MemorySwarm, tiny_run


@pytest.mark.parametrize("kind", ["cosine", "wsd", "constant"])
@pytest.mark.parametrize("present", [1, 10, 50, 80])
def test_early_finish_decays_linearly_from_the_current_rate_even_if_repeated(kind: Kind, present: int) -> None:
    run, old = tiny_run(rounds=100, schedule=ScheduleConfig(kind, 20, 30, 0.1)), Amendment()
    for start, length in ((present, 8), (present + 4, 10)):
        new, rate = with_finish(old, run, start, length), amended_lr_factor(run.schedule, 100, old, start)
        points = np.arange(start, start + length + 2, 0.5)
        expected = np.interp(points, [start, start + length], [rate, min(rate, 0.1)])
        assert [amended_lr_factor(run.schedule, 100, new, float(at)) for at in points] == pytest.approx(expected)
        assert amended_lr_factor(run.schedule, 100, new, start - 1) <= rate
        assert new.last_round(100) == start + length
        old = new


@pytest.mark.parametrize("kind", ["cosine", "wsd", "constant"])
@pytest.mark.parametrize("tokens", [None, 10**6])
@pytest.mark.parametrize("added", [1, 7, 500])
def test_any_run_can_be_extended_after_an_early_finish(kind: Kind, tokens: int | None, added: int) -> None:
    schedule = ScheduleConfig(kind, 20, 30)
    run = tiny_run(rounds=100, tokens=tokens, schedule=schedule, inner_steps=None, round_seconds=60.0)
    finished = with_finish(Amendment(), run, 5, 3, 50_000)
    assert run.has_ended(finished, 8, 80_000)
    extended = with_rounds(finished, run, 8, 8 + added)
    assert extended == with_duration(finished, run, 8, 80_000, 60.0 * added)
    assert [run.has_ended(extended, 8 + each, 10**9) for each in (added - 1, added)] == [False, True]
    assert run.lr_factor(extended, 8.5, 85_000) > 0


def test_a_duration_is_added_to_the_time_that_a_token_budget_takes() -> None:
    run = tiny_run(inner_steps=None, round_seconds=60.0).with_length(1000, None, None)
    assert with_duration(Amendment(), run, 10, 250, 3600.0).last_round(run.rounds) == 40 + 60
    for unknown in (run, tiny_run()):
        with pytest.raises(ConfigError, match="extend it with"):
            with_duration(Amendment(), unknown, 0, 0, 3600.0)


def test_the_organizer_is_told_of_a_limit_when_the_invitations_exceed_it() -> None:
    def count_limits(members: int, servers: int) -> int:
        invited = {str(each): "name" for each in range(members + servers)}
        access = AccessList(invited=invited, auxiliaries={str(each): "address" for each in range(servers)})
        return len(describe_limits(access, tiny_run(shards=1024)))

    assert [count_limits(256, 1), count_limits(257, 1), count_limits(257, 4), count_limits(2000, 8)] == [0, 1, 0, 2]


def test_no_single_member_determines_the_current_round(tmp_path: Path) -> None:
    def present(*rounds: int) -> int:
        members = [Member("run", str(index), ("host:1",), round, 0, 0.0) for index, round in enumerate(rounds)]
        return present_round(Home(tmp_path), tiny_run(), Amendment(), members, strict=True)

    for lie in (0, 10**9):
        assert present(5000, 5001, lie) in (5000, 5001)
        with pytest.raises(ConfigError, match="ambiguous"):
            present(5000, lie)


def test_an_organizer_that_lags_counts_from_the_round_of_the_others(tmp_path: Path) -> None:
    home, run = Home(tmp_path), tiny_run()

    def present(*rounds: int) -> int:
        members = [Member("run", str(index), ("host:1",), round, 0, 0.0) for index, round in enumerate(rounds)]
        return present_round(home, run, Amendment(), members, strict=True)

    status = Status(started="2026-01-01T00:00:00+00:00", round=10)
    with home.lock("run", "ann"), patch("peer.organizing.progress.read_status", return_value=status):
        assert [present(), present(0, 0, 10), present(10, 12), present(10, 12, 13)] == [10, 10, 12, 12]
        assert present(10, 10**9, 10**9) == 10 + run.exchange.max_lag


@pytest.mark.parametrize("invitation_only", [False, True])
def test_a_restored_home_has_the_same_ports_and_cannot_erase_earlier_amendments(
    tmp_path: Path, invitation_only: bool
) -> None:
    lost, restored = Home(tmp_path / "lost"), Home(tmp_path / "restored")
    run = create_run(tiny_run(), lost.path, invitation_only)
    restored.create()
    for key in lost.path.glob("*.key"):
        shutil.copy(key, restored.path)
    for _ in range(2):
        again = create_run(tiny_run(), restored.path, invitation_only)
        assert again.link() == run.link() and again.signature_valid and not again.start_s(Amendment())
    assert create_run(tiny_run(), lost.path, invitation_only) == run
    first, placeholder = (AmendmentStore(run, each.amendment(run.run_id)).current for each in (lost, restored))
    assert placeholder.version < first.version and placeholder.access == first.access
    assert placeholder.access.is_invitation_only == invitation_only
    assert (restored.path / PORT_FILE).read_text() == (lost.path / PORT_FILE).read_text()

    assert draft_amendment(run, first, confirmed=False, start_over=False).version > first.version
    for confirmed in (False, True):  # A peer that has joined since the restore confirms the placeholder.
        with pytest.raises(ConfigError, match="--start-over"):
            draft_amendment(run, placeholder, confirmed, start_over=False)


def test_a_stale_copy_that_reaches_no_peer_does_not_supersede_a_published_amendment() -> None:
    backup = next_version(1, 1000.0, confirmed=True)
    published = next_version(backup, 1005.0, confirmed=True)
    assert backup < next_version(backup, 9999.999, confirmed=False) < published
    assert next_version(published, 0.0, confirmed=True) > published


@pytest.mark.slow
@pytest.mark.virtual
async def test_a_finished_run_is_extended_retuned_and_finished_early_and_an_offline_peer_follows(
    tmp_path: Path,
) -> None:
    home = Home(tmp_path / "ann")
    definition = tiny_run(rounds=2, schedule=ScheduleConfig("constant", 0, 0, 0.1), outer=OuterConfig(max_lr_scale=1))
    run = create_run(definition, home.path)
    swarm, store, key = (
        MemorySwarm(tmp_path, run),
        AmendmentStore(run, home.amendment(run.run_id)),
        organizer_key(home, run),
    )
    await swarm.join("ben", rounds=1)
    assert (await swarm.join("ann")).round == 2
    assert not swarm.events("ann", "amendment")

    sign_and_save(store, Amendment(3, rounds=10**6), key)
    for name in ("ann", "ben"):
        swarm.join(name)
        await swarm.train(3, name)

    sign_and_save(store, replace(store.current, version=4, lr=1e-4), key)
    await swarm.until(lambda: all(swarm.events(name, "round")[-1]["lr"] == 1e-4 for name in swarm.peers))

    present = max(swarm.node(name).replica.clock.round for name in swarm.peers)
    swarm.members("ann").amendments.sign(with_finish(replace(store.current, version=5), run, present, 8), key)
    for name, stop in (await swarm.end()).items():
        assert stop.reason == "finished" and stop.round >= present + 8
        assert swarm.events(name, "round")[-1]["lr"] == pytest.approx(1e-5)
        assert [event["version"] for event in swarm.events(name, "amendment")] == [3, 4, 5]
        assert read_status(Home(tmp_path / name)).rounds == present + 8


def test_a_restored_organizer_is_not_told_of_a_new_run_after_a_failed_start(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    lost, restored = Home(tmp_path / "lost"), Home(tmp_path / "restored")
    with caplog.at_level("INFO", logger="peer"):
        start_or_resume(tiny_run(), lost, invitation_only=False)
        restored.create()
        shutil.copy(lost.organizer_key, restored.path)
        for _ in range(2):
            start_or_resume(tiny_run(), restored, invitation_only=False)
    assert caplog.text.count("starting a new run") == 1
