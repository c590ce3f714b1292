"""Every network parser accepts or refuses nearly valid input in bounded time; benchmarks/fuzz.py runs longer."""

import pytest

from tests.fuzz.parsers import PARSERS, Parser, Tally, storm

INPUTS = 200
MAX_CPU_S = 5.0
"""Time limit per input on a busy machine; valid inputs take milliseconds."""


@pytest.mark.parametrize("parser", PARSERS, ids=str)
def test_nearly_valid_input_is_read_or_refused(parser: Parser) -> None:
    tally = Tally()
    storm(parser, INPUTS if parser.cost == 1 else INPUTS // 4, tally, 0)
    assert bool(tally.refused) == bool(parser.refusals), "all of it was valid"
    assert tally.accepted, "nothing of it was valid"
    assert tally.slowest_s < MAX_CPU_S, tally.slowest
