"""A download counts for as long as the peer keeps straying."""

from collections.abc import Iterable

import pytest

from peer.statesync.replacement import Cause, Decision
from peer.statesync.straying import MAX_ROUNDS, Straying


@pytest.mark.parametrize(
    ("rounds", "strayed", "is_same_cause"),
    [
        pytest.param(range(100, 130), range(130), True, id="the download has not helped"),
        pytest.param(range(100, 130), range(103, 130), True, id="it has helped only briefly"),
        pytest.param(range(100, 130), range(110, 130), False, id="it has helped"),
        pytest.param(range(20, 30), range(30), False, id="a rollback"),
        pytest.param(range(100, 102 + MAX_ROUNDS), range(1000), False, id="much later"),
    ],
)
def test_only_a_new_cause_allows_another_download(rounds: Iterable[int], strayed: range, is_same_cause: bool) -> None:
    period = Straying().advance(100, has_strayed=True)
    period.record(Cause.STRAYED, Decision(True, Cause.STRAYED, ""))
    for round in rounds:
        period = period.advance(round, round in strayed)
    assert period.has_downloaded == is_same_cause
