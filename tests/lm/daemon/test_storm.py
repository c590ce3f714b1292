"""Daemons survive a storm of faults: no exchange is half applied, and none of them hangs or exits."""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest

from benchmarks.storm import Member
from tests.wan.conftest import emulation as emulation
from tests.wan.forecast import KINDS, forecast

STORM = Path(__file__).parents[3] / "benchmarks" / "storm.py"


@pytest.mark.parametrize("seed", range(3))
def test_fault_schedule_is_uniform_over_kinds_and_determined_by_its_seed(seed: int) -> None:
    faults = forecast(seed, 1800, 15)
    assert faults == forecast(seed, 1800, 15) != forecast(seed + 1, 1800, 15)
    assert [fault.at_s for fault in faults] == sorted(fault.at_s for fault in faults)
    counts = Counter(fault.kind for fault in faults)
    assert set(counts) == set(KINDS)
    assert max(counts.values()) - min(counts.values()) <= 1
    assert 60 < len(faults) < 180  # 120 are expected, with a standard deviation of 11


@pytest.mark.parametrize(("time_s", "is_excused"), [(10, False), (32, True), (52, True), (60, True), (100, False)])
def test_a_kill_excuses_only_exchanges_that_the_daemon_had_no_time_to_complete(time_s: int, is_excused: bool) -> None:
    member = Member(Mock(), 0.0, outages=[(53, 71)], freezes=[(32, 50), (100, 118)])
    assert member.was_killed_near(time_s, margin_s=15) == is_excused


@pytest.mark.realtime
@pytest.mark.release  # On a busy machine, a daemon starts so slowly that it would count as hung.
def test_with_faults_no_exchange_is_half_applied_and_no_daemon_hangs_or_exits(emulation: None) -> None:
    command = [sys.executable, str(STORM), "--peers", "4", "--minutes", "1.5", "--every", "6", "--no-calm", "--json"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    report = json.loads(ended.stdout)
    (row,) = report["rows"]
    assert report["failures"] == []
    assert set(row["faults"]) == set(KINDS)
    assert row["half_applied"] == row["hung"] == 0
    assert row["exchanges"] > 0
    assert row["loss"] < row["first_loss"]
