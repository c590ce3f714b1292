"""Serialization and validation of state summaries."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.errors import ProtocolError
from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import Summary
from peer.progress.validation import Validation


@given(st.integers(0, 5000), st.floats(0, 9), st.sampled_from(["run", "other"]))
def test_summary_round_trips_through_serialization(round: int, loss: float, dataset: str) -> None:
    summary = StateSummary(round, 0, Validation(loss, round, dataset))
    assert StateSummary.from_wire(Summary.FromString(summary.to_wire().SerializeToString())) == summary


@pytest.mark.parametrize("message", [Summary(loss=math.inf), Summary(loss=math.nan), Summary(round=2**60)])
def test_a_summary_out_of_range_is_refused(message: Summary) -> None:
    with pytest.raises(ProtocolError):
        StateSummary.from_wire(message)
