"""`peer status` and `peer.monitoring.status` derive a running or stopped daemon's status from its event log."""

import json
import math
import os
import re
import time
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner, Result

from peer import events
from peer.cli.home import pause_command, resume_command
from peer.cli.home import status_command as command
from peer.errors import REASONS, ConfigError
from peer.monitoring.status import UNCONFIRMED, Incident, fold, read_status
from peer.replica.checkpoints import checkpoint
from peer.replica.state import state_of
from peer.system.home import Home
from tests.screens import assert_screen
from tests.support.process_swarm import Processes
from tests.support.sample_events import (
    ALARM,
    BUSY,
    EXCHANGE,
    NOON,
    PID,
    ROUND,
    SAVED,
    SILENT,
    STALLED,
    START,
    STOP,
    SYNCED,
    VALIDATED,
    WAITING,
    daemon,
    records,
    stamp,
    write_log,
)


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path / "home")


@pytest.fixture
def noon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the clock to the start of the log."""
    monkeypatch.setattr(time, "time", lambda: NOON)


# ---------------------------------------------------------------- fold


def test_divergence_is_the_median_over_exchanges_since_startup() -> None:
    before, first, second = (replace(EXCHANGE, divergence=value) for value in (9.0, 0.03, 0.04))
    assert fold(records(START, EXCHANGE)).divergence is None
    found = fold(records(START, before, START, first, EXCHANGE, second))
    assert found.divergence == pytest.approx(0.035)


def test_an_alarm_lasts_until_its_end_or_the_next_start() -> None:
    assert fold(records(START, ALARM)).alarms == {"divergence": ALARM.detail}
    assert fold(records(START, ALARM, replace(ALARM, on=False))).alarms == {}
    assert fold(records(START, ALARM, START)).alarms == {}


def test_exchanges_and_skips_are_counted_and_a_round_corrects_the_counts() -> None:
    found = fold(records(START, EXCHANGE, EXCHANGE, BUSY, BUSY, SILENT))
    assert (found.exchanges, found.declined, found.failed) == (2, 2, 1)
    assert (found.bytes_sent, found.bytes_received) == (2000, 4000)
    found = fold(records(START, EXCHANGE, BUSY, SILENT, ROUND, EXCHANGE, BUSY))
    assert (found.exchanges, found.declined, found.failed) == (11, 6, 2)
    assert (found.bytes_sent, found.bytes_received) == (9_001_000, 8_002_000)
    assert (found.round, found.loss, found.peers) == (4, 2.25, 3)
    assert found.skipped == {"busy": 2, "silent": 1}


def test_a_skip_without_a_partner_is_not_a_declined_exchange() -> None:
    found = fold(records(START, events.Skip(None, "declined", "alone", "no other peer is known")))
    assert (found.declined, found.skipped) == (0, {"alone": 1})


def test_declined_exchange_does_not_replace_the_last_failure() -> None:
    first = events.Skip("xy", "failed", "lost", "the connection broke")
    found = fold(records(START, first, SILENT, BUSY))
    assert found.last_failure == Incident("silent", SILENT.detail, stamp(2), "ab")


def test_restart_resets_everything_except_the_checkpoint() -> None:
    found = fold(records(START, EXCHANGE, SILENT, ROUND, SAVED, STOP))
    assert found.stopped == Incident("signal", "at round 4 of 200", stamp(5))
    assert (found.checkpoint_round, found.checkpoint_time, found.last_event) == (4, stamp(4), stamp(5))
    again = fold(records(START, EXCHANGE, SILENT, ROUND, SAVED, STOP, START))
    fresh = replace(fold(records(START)), started=stamp(6), phase_began=stamp(6), last_event=stamp(6))
    assert again == replace(fresh, checkpoint_round=4, checkpoint_time=stamp(4))


def test_error_before_training_leaves_the_round_unchanged() -> None:
    found = fold(records(START, ROUND, STOP, events.Stop(0, "error", "port 7700 is in use; choose another")))
    assert found.round == 4
    assert found.stopped == Incident("error", "port 7700 is in use; choose another", stamp(3))


def test_logs_of_older_and_newer_versions_can_be_read() -> None:
    start, ended = records(START, ROUND)
    del ended["loss"]
    found = fold([start, ended, {"time": stamp(2), "event": "of-a-later-version"}])
    assert (found.round, found.loss) == (4, None)


def test_exchange_without_a_measurement_keeps_the_previous_value() -> None:
    found = fold(records(START, EXCHANGE, replace(EXCHANGE, rtt_s=None, up_bits_per_s=3e7)))
    assert (found.rtt_s, found.up_bits_per_s) == (0.1, 3e7)


# ---------------------------------------------------------------- a home


def test_home_without_a_daemon_is_an_actionable_error(home: Home) -> None:
    with pytest.raises(ConfigError, match=f"{home.path}.*peer join"):
        read_status(home)
    assert not home.path.exists()


def test_a_running_daemon_has_a_process_and_an_uptime(home: Home) -> None:
    with daemon(home, START):
        holder = home.holder()
        assert holder is not None
        found = read_status(home, now_s=holder.started + 90.0)
    assert (found.running, found.pid) == (True, PID)
    assert found.uptime_s == pytest.approx(90.0)


@pytest.mark.usefixtures("utc", "noon")
def test_a_paused_daemon_has_a_reason_and_a_time(home: Home) -> None:
    with daemon(home, START, WAITING) as log:
        assert read_status(home).paused == Incident("hours", "training resumes at 22:00", stamp(0))
        assert all(word in run(home).output for word in ("is paused", "22:00", str(PID)))
        log.write(events.Resume(4, 60.0))
        assert read_status(home).paused is None


def test_daemon_that_starts_paused_reports_a_reason(home: Home) -> None:
    write_log(home, replace(START, pid=1), WAITING, STOP)
    with daemon(home) as log:
        assert read_status(home).paused is None  # the pause belongs to the previous daemon
        log.write(WAITING)
        found = read_status(home)
        assert (found.started, found.paused and found.paused.reason) == ("", "hours")


@pytest.mark.parametrize("pid", [1, PID], ids=["other", "same"])  # in a container every daemon has the same process id
def test_a_starting_daemon_does_not_show_the_status_of_the_previous_one(home: Home, pid: int) -> None:
    write_log(home, replace(START, pid=pid), SAVED, STALLED, STOP)
    with home.lock("77", "other"):
        found = read_status(home)
        assert (found.running, found.run_id, found.peer_id, found.name) == (True, "77", "other", "")
        assert found.stopped is None and found.state == "starting"


# ---------------------------------------------------------------- states

STARTING = events.Activity("starting", 0)
JOINED = events.Activity("training", 3)


@pytest.mark.parametrize(
    ("logged", "later_s", "state"),
    [
        ((), 0, "starting"),
        ((WAITING,), 3600, "paused"),
        ((WAITING, events.Activity("syncing", 0)), 3600, "starting"),
        ((WAITING, STARTING), 3600, "starting"),
        ((STARTING, STALLED), 0, "stalled"),
        ((STARTING, STALLED, STARTING), 0, "starting"),
        ((START, events.Activity("waiting", 1)), 3600, "waiting"),
        ((START,), 3600, "alone"),
        ((START, JOINED), 100, "connecting"),
        ((START, JOINED), 130, "isolated"),
        ((START, JOINED, EXCHANGE), 100, "training"),
        ((START, JOINED, EXCHANGE, SILENT, ROUND), 130, "isolated"),
        ((START, JOINED, EXCHANGE, replace(ROUND, seconds=100.0)), 130, "training"),
        ((START, EXCHANGE, ROUND, replace(JOINED, peers=0)), 0, "alone"),
        ((START, EXCHANGE, ROUND, STALLED), 0, "stalled"),
        ((START, EXCHANGE, ROUND, STALLED, JOINED), 0, "training"),
        ((START, EXCHANGE, ROUND, events.Activity("leaving", 3)), 3600, "leaving"),
        ((START, EXCHANGE, ROUND, WAITING), 3600, "paused"),
        ((START, EXCHANGE, ROUND, WAITING, events.Activity("syncing", 3)), 3600, "syncing"),
        ((START, EXCHANGE, ROUND, WAITING, events.Activity("syncing", 3), STALLED), 0, "stalled"),
        ((START, EXCHANGE, ROUND, events.Activity("finishing", 3)), 0, "finishing"),
        ((START, EXCHANGE, ROUND, events.Activity("serving", 3)), 3600, "serving"),
    ],
)
@pytest.mark.usefixtures("noon")
def test_each_state_needs_its_evidence_and_a_responsive_process(
    home: Home, logged: tuple[events.Event, ...], later_s: float, state: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with daemon(home, *logged):
        monkeypatch.setattr(time, "time", lambda: NOON + later_s)
        home.lease.renew()
        found = read_status(home)
        assert found.state == state
        assert f"| `{state}` |" in (Path(__file__).parents[2] / "docs" / "metrics.md").read_text()
        assert "\n  now  " in run(home).output
        assert ("Training and averaging" in run(home).output) == (state == "training")
        assert not found.tokens_per_s or state in ("training", "isolated", "alone")
        suspended = read_status(home, NOON + later_s + 60)
        assert (suspended.state, suspended.state_s, suspended.peers) == ("unresponsive", 60, 0)
        assert not suspended.tokens_per_s


def test_blocking_work_keeps_the_lock_renewed(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.system.lease.RENEW_S", 0.001)
    with daemon(home):
        os.utime(home.lock_file, (0, 0))
        assert read_status(home).state == "unresponsive"
        with home.lease.renewing():
            Processes(home.path).until(lambda: read_status(home).state == "starting", 30)


# ---------------------------------------------------------------- peer status


def run(home: Home, *flags: str) -> Result:
    return CliRunner().invoke(command, ["--home", str(home.path), *flags], catch_exceptions=False)


@pytest.mark.usefixtures("utc", "noon")
def test_the_command_shows_a_running_peer_and_its_share_of_the_work(home: Home) -> None:
    exchange = replace(EXCHANGE, divergence=0.0079, bytes_sent=4_000_000, seconds=8.0)
    last = replace(ROUND, work_share=0.125, allowance_bits_per_s=1e7, sweep_s=30.0)
    with daemon(home, START, exchange, ALARM, last, SILENT, BUSY, BUSY, SAVED):
        assert_screen("status", run(home).output.replace(f"PID {PID}", "PID 1234"))


@pytest.mark.parametrize(
    ("lr_scale", "expected"),
    [
        (3.0, "12.0 × that of one peer (learning rate × 3.00, outer gain 4.0)"),
        (
            0.5,
            "2.0 × that of one peer (learning rate × 0.50, outer gain 4.0); "
            "lowered from 12.0 × for a divergence of 20 %",
        ),
    ],
)
def test_the_command_shows_the_step_size_and_whether_the_divergence_lowers_it(
    home: Home, lr_scale: float, expected: str
) -> None:
    last = replace(ROUND, gain=4.0, lr_scale=lr_scale, max_step_scale=12.0, target_divergence=0.2)
    with daemon(home, START, EXCHANGE, last):
        assert rows(home)["step size"] == expected


def rows(home: Home) -> dict[str, str]:
    return {line[:15].strip(): line[16:] for line in run(home).output.splitlines()[1:]}


MEGABIT = replace(EXCHANGE, bytes_sent=125_000, seconds=1.0, allowance_bits_per_s=1e6)
NO_BANDWIDTH = replace(BUSY, reason="budget")


def test_the_sending_rate_is_shown_from_the_first_exchange_until_after_the_exit(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = NOON
    monkeypatch.setattr(time, "time", lambda: now_s)

    def exchange(count: int, every_s: float) -> None:
        nonlocal now_s
        for _ in range(count):
            now_s += every_s
            log.write(replace(MEGABIT, seconds=every_s))
        home.lease.renew()

    with daemon(home, START, JOINED) as log:
        assert "upload" not in rows(home)
        exchange(10, every_s=2.0)
        assert rows(home)["upload"] == "sent 500 kbit/s in the last 20 s"
        now_s += 20
        assert rows(home)["upload"] == "sent 250 kbit/s in the last 40 s"
        log.write(ROUND)
        exchange(10, every_s=1.0)
        log.write(ROUND)
        assert rows(home)["upload"] == "sent 1 Mbit/s in the last 10 s"

        log.write(replace(JOINED, peers=0))
        now_s += 600
        home.lease.renew()
        log.write(replace(ROUND, peers=0))
        assert rows(home)["upload"] == "nothing now; sent 1 Mbit/s in the last 10 s of averaging"
        log.write(JOINED)
        exchange(5, every_s=4.0)
        assert rows(home)["upload"] == "sent 250 kbit/s in the last 20 s"
    now_s += 600
    assert rows(home)["upload"] == "nothing now; sent 250 kbit/s in the last 20 s of averaging"


@pytest.mark.parametrize(
    ("start", "seconds", "skip", "expected"),
    [
        (replace(START, max_upload=1e6), 1.0, NO_BANDWIDTH, "--max-upload; this is what limits"),
        (replace(START, max_upload=5e6), 1.0, BUSY, "the idle bandwidth or --share; this is what limits"),
        (replace(START, max_upload=5e6, max_download=1e6), 1.0, BUSY, "--max-download; this is what limits"),
        (replace(START, max_upload=1e6), 5.0, NO_BANDWIDTH, "--max-upload; not reached, because partners"),
    ],
)
@pytest.mark.usefixtures("noon")
def test_the_command_names_the_limit_that_binds(
    home: Home, start: events.Start, seconds: float, skip: events.Skip, expected: str
) -> None:
    with daemon(home, start, replace(MEGABIT, seconds=seconds), skip):
        assert rows(home)["upload limit"].startswith(f"1 Mbit/s, set by {expected}")


def test_every_reason_is_shown_in_plain_words(home: Home) -> None:
    write_log(home, START, *(replace(SILENT, reason=reason) for reason in REASONS))
    listed = rows(home)["exchanges"].partition("(")[2].removesuffix(")").split(", ")
    counts = dict(each.split(": ") for each in listed)
    assert not counts.keys() & {*REASONS, "unknown reason"}
    assert sum(map(int, counts.values())) == len(REASONS.keys() - {"alone"})


def test_a_download_is_shown_before_training_starts_and_after_it_was_interrupted(home: Home) -> None:
    with daemon(home, events.Activity("starting", 0, downloaded=0.42)):
        home.download.touch()
        assert rows(home)["download"].startswith("42%")
        assert read_status(home).phase == "starting"
    assert "download" not in rows(home)
    assert "continue its download" in rows(home)["now"]


def test_a_donor_shows_its_readers_and_what_it_has_served(home: Home) -> None:
    with daemon(home, START, events.Activity("training", 0, readers=2, served_bytes=2_000_000)):
        assert "2 peers" in rows(home)["serving"]
    assert "serving" not in rows(home)
    assert "served to joiners 2.0 MB" in rows(home)["traffic"]


def test_waiting_for_peers_is_not_shown_as_an_alarm(home: Home) -> None:
    with daemon(home, START, events.Activity("waiting", 0), events.Alarm("waiting", True, "waiting for 1 more peer")):
        assert rows(home)["start"] == "waiting for 1 more peer"
        assert "alarm" not in rows(home)
    assert not rows(home).keys() & {"start", "alarm"}


@pytest.mark.parametrize(
    ("logged", "expected"),
    [
        ((replace(ROUND, work_share=0.51), replace(JOINED, peers=0)), "0 other peers"),
        ((replace(ROUND, work_share=0.51, peers=0),), "0 other peers"),
        ((replace(ROUND, peers=0), JOINED), "3 other peers"),
    ],
)
def test_a_share_of_the_work_needs_other_peers(home: Home, logged: tuple[events.Event, ...], expected: str) -> None:
    with daemon(home, START, *logged):
        assert rows(home)["swarm"] == expected


def test_resuming_is_suggested_only_if_a_checkpoint_exists(home: Home) -> None:
    write_log(home, START, ROUND, SAVED, STOP)
    assert "no checkpoint" in rows(home)["now"]
    checkpoint.save(home.path, state_of(torch.nn.Linear(1, 1)), "9f3a")
    assert "Resume from the checkpoint" in rows(home)["now"]


def test_a_stop_without_a_final_checkpoint_is_shown_as_an_error(home: Home) -> None:
    write_log(home, START, ROUND, SAVED, events.Stop(9, "signal", "at round 9, which could not be saved", saved=False))
    assert re.search("error: .*round 9, which could not be saved", rows(home)["now"])


def test_the_progress_of_the_final_averaging_is_shown_while_it_runs(home: Home) -> None:
    with daemon(home, START, ROUND, events.Activity("finishing", 2, final_averaging="about 5 min left")):
        assert rows(home)["finishing"] == "about 5 min left"
    assert "finishing" not in rows(home)


def test_a_stop_without_a_confirmed_model_is_shown_as_an_error(home: Home) -> None:
    write_log(home, START, ROUND, SAVED, events.Stop(9, "finished", "at round 9", verdict="unconfirmed"))
    assert f"error: {UNCONFIRMED}" in rows(home)["now"]


def test_a_peer_that_was_asked_for_a_few_rounds_does_not_say_that_all_are_done(home: Home) -> None:
    write_log(home, START, ROUND, SAVED, events.Stop(ROUND.round, "finished", "after --rounds", verdict="unfinished"))
    assert "All rounds" not in rows(home)["now"]
    assert "peer join" in rows(home)["now"]


def test_the_command_shows_a_new_peer_without_a_round(home: Home) -> None:
    with daemon(home) as log:
        assert "Loading the model" in run(home).output
        log.write(START)
        assert re.match("3 of 200.*unknown", rows(home)["round"])


def test_the_command_shows_a_home_without_training(home: Home) -> None:
    with home.lock("9f3a", "12D3"):
        pass  # like a daemon that is killed during startup
    result = run(home)
    assert result.exit_code == 0
    assert "is stopped" in result.output


def test_the_command_shows_a_bootstrap_node(home: Home) -> None:
    with home.lock("", ""):
        home.write_address("/dns/b/tcp/7700/p2p/12D3")
        assert run(home).output.startswith(f"the bootstrap node is running (PID {PID}, uptime ")
        assert "  bootstrap     /dns/b/tcp/7700/p2p/12D3\n" in run(home).output
        assert read_status(home).state == "running"
    assert run(home).output.startswith("the bootstrap node is stopped")


def test_the_command_shows_that_training_diverged(home: Home) -> None:
    write_log(home, START, replace(ROUND, loss=math.nan))
    assert re.match("4 of 200.*diverged", rows(home)["round"])


def test_the_command_prints_one_json_object(home: Home) -> None:
    write_log(home, START, ROUND, EXCHANGE, BUSY, SILENT, ALARM, WAITING, SAVED, SYNCED, VALIDATED, STOP)
    output = run(home, "--json").output
    assert output.count("\n") == 1
    found = read_status(home)
    assert json.loads(output) == asdict(found)
    assert (found.running, found.pid, found.uptime_s, found.round) == (False, None, None, 4)


def test_pause_and_resume_are_idempotent_and_need_a_used_home(home: Home) -> None:
    arguments = ["--home", str(home.path)]
    assert isinstance(CliRunner().invoke(pause_command, arguments).exception, ConfigError)
    home.create()
    home.manifest.write_text('model = "gpt-nano"')
    for each in (pause_command, pause_command, resume_command, resume_command):
        assert CliRunner().invoke(each, arguments).exit_code == 0
        assert (home.paused_s is not None) == (each is pause_command)
