"""A rank hangs only if it is silent, or if another rank is waiting for it."""

from collections.abc import Callable

import pytest

from peer.distributed.watchdog import Position, Watchdog

TIMEOUT_S = 10


@pytest.mark.parametrize(
    ("positions", "blamed"),
    [
        pytest.param(lambda _: [(5, 2), (5, 2), (5, 2)], None, id="all pause"),
        pytest.param(lambda second: [(second, 1), (second, 0), (second, 1)], None, id="one is always the last"),
        pytest.param(lambda _: [(5, 3), (5, 3), (5, 2)], 2, id="one misses a collective"),
        pytest.param(lambda _: [(5, 9), (6, 0), (6, 0)], 0, id="the leader misses a call"),
        pytest.param(lambda _: [(0, 0), None, (0, 0)], 1, id="one is frozen"),
        pytest.param(lambda second: [(5, 2 + (second > 95)), (5, 2), (5, 2)], None, id="one ends a long pause first"),
    ],
)
def test_the_rank_for_which_the_others_wait_is_blamed(
    positions: Callable[[int], list[tuple[int, int] | None]], blamed: int | None
) -> None:
    watchdog = Watchdog(range(3))
    for second in range(1, 100):
        for rank, position in enumerate(positions(second)):
            if position is not None:
                watchdog.record_heartbeat(rank, Position(*position))
        problem = watchdog.check(1.0, TIMEOUT_S)
        if blamed is None or second <= TIMEOUT_S:
            assert problem is None
        else:
            assert problem is not None and f"rank {blamed}" in problem


def test_a_rank_may_leave_first_unless_another_one_goes_on() -> None:
    watchdog = Watchdog(range(2))
    watchdog.record_departure(1)
    assert watchdog.check(1.0, TIMEOUT_S) is None
    watchdog.record_heartbeat(0, Position(0, 1))
    assert "rank 1" in str(watchdog.check(1.0, TIMEOUT_S))
