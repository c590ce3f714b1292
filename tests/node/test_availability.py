"""Training availability: pauses, allowed hours, the monthly quota, and other programs on the GPU."""

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from peer.errors import Refusal
from peer.lm.daemon.config import Config
from peer.node.availability import BUSY_CHECKS, IDLE_S, Availability, GpuYieldPolicy
from peer.node.hours import DailyHours
from peer.system.home import HOME, Home
from peer.system.traffic import MonthlyTraffic

NOON = datetime(2026, 11, 12, 12, 0, tzinfo=UTC)
SECOND = timedelta(seconds=1)


class FakeGpuWatch:
    """Reports a process chosen by the test as the other user of the GPU."""

    def __init__(self) -> None:
        self.user: int | None = None

    def other_process(self, now_s: float) -> int | None:
        return self.user


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path)
    home.create()
    return home


def availability(
    home: Home, watch: Any = None, used_bytes: int = 0, used: datetime = NOON, **settings: Any
) -> Availability:
    quota = MonthlyTraffic(home.traffic)
    quota.add(used_bytes, used.date())
    quota.flush()
    made = Availability(Config(home=home.path, **settings), home)
    made.gpu = watch and GpuYieldPolicy(watch)
    return made


def test_a_peer_trains_except_between_pause_and_resume(home: Home) -> None:
    one = availability(home)
    assert one.check(NOON) is None
    home.pause()
    os.utime(home.pause_file, (0.0, datetime(2026, 11, 12, 11, 30).timestamp()))
    detail = f"paused since 2026-11-12 11:30; to continue, run: peer resume --home {home.path}"
    assert one.check(NOON) == Refusal("paused", detail)
    home.resume()
    assert one.check(NOON) is None


def test_resume_hint_names_the_home_only_if_it_is_not_the_default(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    home = Home(HOME)
    home.create()
    home.pause()
    refusal = availability(home).check(NOON)
    assert refusal is not None and refusal.detail.endswith("peer resume")


@pytest.mark.parametrize(
    ("hours", "time", "detail"),
    [
        ("22:00-07:00", "06:59", ""),
        ("22:00-07:00", "07:00", "paused outside the training hours (22:00-07:00); resuming at 22:00"),
        (
            "22:00-07:00,12:00-13:00",
            "08:00",
            "paused outside the training hours (22:00-07:00,12:00-13:00); resuming at 12:00",
        ),
        ("1:00-7:00", "23:59", "paused outside the training hours (01:00-07:00); resuming at 01:00"),
    ],
)
def test_hours_use_local_time(home: Home, hours: str, time: str, detail: str) -> None:
    now = datetime.fromisoformat(f"2026-11-12T{time}:30+05:00")
    refusal = availability(home, hours=DailyHours.parse(hours)).check(now)
    assert refusal == (Refusal("hours", detail) if detail else None)


@pytest.mark.parametrize(
    ("now", "first"), [(NOON, "2026-12-01"), (datetime(2026, 12, 31, 23, 59, tzinfo=UTC), "2027-01-01")]
)
def test_a_peer_that_has_used_up_its_quota_waits_for_the_next_month(home: Home, now: datetime, first: str) -> None:
    assert availability(home, used_bytes=199_999_999_999, used=now, quota=200 * 10**9).check(now) is None
    detail = (
        f"the monthly quota of 200 GB is used up; training resumes on {first}, or after a restart with a larger --quota"
    )
    one = availability(home, used_bytes=200 * 10**9, used=now, quota=200 * 10**9)
    assert one.check(now) == Refusal("quota", detail)
    assert one.check(datetime.fromisoformat(first)) is None


def check_each_second(
    one: Availability, watch: FakeGpuWatch, users: list[int | None], start: datetime = NOON
) -> list[bool]:
    """Poll once per second with the given GPU users, and return whether the peer may train."""
    allowed = []
    for number, watch.user in enumerate(users):
        allowed.append(one.check(start + number * SECOND) is None)
    return allowed


def test_a_peer_waits_for_a_program_that_keeps_using_the_gpu(home: Home) -> None:
    watch = FakeGpuWatch()
    one = availability(home, watch)
    other = os.getpid()
    assert check_each_second(one, watch, [None, *[other] * BUSY_CHECKS]) == [True, True, True, False]
    name = Path("/proc/self/comm").read_text().strip()
    refusal = one.check(NOON)
    assert refusal is not None and refusal.reason == "gpu"
    assert f"{name} (process {other})" in refusal.detail and "--no-yield-gpu" in refusal.detail


def test_brief_gpu_use_does_not_keep_a_peer_waiting(home: Home) -> None:
    watch = FakeGpuWatch()
    assert all(check_each_second(availability(home, watch), watch, [7, 7, None] * 20))


def test_peer_resumes_once_the_gpu_is_idle(home: Home) -> None:
    watch = FakeGpuWatch()
    one = availability(home, watch)
    assert check_each_second(one, watch, [7] * BUSY_CHECKS)[-1] is False
    idle = int(IDLE_S)
    burst, game = [7, None], [7] * BUSY_CHECKS
    users = [None] * (idle - 5) + game + [None] + burst * 5 + [None] * (idle - 11)
    again = check_each_second(one, watch, users, NOON + BUSY_CHECKS * SECOND)
    assert again.index(True) == len(again) - 1
    assert all(check_each_second(one, watch, [7] * (BUSY_CHECKS - 1), NOON + timedelta(hours=1)))


def test_a_clock_that_was_set_back_does_not_keep_a_peer_waiting(home: Home) -> None:
    watch = FakeGpuWatch()
    one = availability(home, watch)
    check_each_second(one, watch, [7] * BUSY_CHECKS)
    assert check_each_second(one, watch, [None], NOON - timedelta(hours=1)) == [True]


def test_longest_lasting_reason_is_reported_first(home: Home) -> None:
    watch = FakeGpuWatch()
    one = availability(home, watch, used_bytes=1, quota=1, hours=DailyHours.parse("01:00-02:00"))
    check_each_second(one, watch, [7] * BUSY_CHECKS)

    def reason(now: datetime) -> str:
        refusal = one.check(now)
        return "" if refusal is None else refusal.reason

    home.pause()
    assert reason(NOON) == "paused"
    home.resume()
    assert reason(NOON) == "hours"
    assert reason(NOON.replace(hour=1)) == "quota"
    assert reason(NOON.replace(month=12, hour=1)) == "gpu"
