"""What an auxiliary peer concludes from its members' offers."""

import math

import pytest

from peer.averaging.auxiliary import MIN_LAG_S, Report, median_report
from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import Offer
from peer.progress.stage import Stage


def test_a_minority_cannot_move_the_median_report_beyond_the_others() -> None:
    honest = [Report(10 + index, Stage.TRAINING, 30.0 + index) for index in range(3)]
    for lie in (Report(0, Stage.ENDED, 1e-3), Report(10**9, Stage.ENDED, 1e9)):
        found = median_report([*honest, lie, lie])
        assert found.round in (10, 11, 12)
        assert found.lag_s in (30, 31, 32) and found.stage is Stage.TRAINING


@pytest.mark.parametrize("value", [math.nan, -math.inf, math.inf, -1.0, 0.0])
def test_any_offer_gives_a_report_within_bounds(value: float) -> None:
    report = Report.of(Offer(lag_s=value, diverted=value), StateSummary())
    assert MIN_LAG_S <= report.lag_s < math.inf
    assert 0 <= report.served <= 1
