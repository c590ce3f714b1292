"""Which lead of a model that is offline is worth a warning."""

import math

import pytest

from peer.net.records.member import Member
from peer.net.records.summary import StateSummary
from peer.statesync.offline_models import find_offline_model


@pytest.mark.parametrize(
    ("round", "tokens", "is_ahead"), [(251, 1734, False), (251, 1800, True), (271, 1734, True), (271, 1500, False)]
)
def test_a_lead_counts_unless_it_may_be_the_last_steps(round: int, tokens: int, is_ahead: bool) -> None:
    record = Member("run", "ann", (), round, 0, math.inf)
    record = record.with_summary(StateSummary(round, tokens=tokens, recent_tokens=351))
    assert bool(find_offline_model([record], [StateSummary(249, tokens=1598)])) == is_ahead
