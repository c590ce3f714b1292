"""`peer.lm.data.batch_size`: a small corpus gets enough steps, and loses no conversation for it."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from peer.lm.data.batch_size import MIN_LENGTH, MIN_STEPS_PER_EPOCH, CorpusSize, fit_batch


@given(st.integers(1, 64), st.integers(2, 4096), st.integers(30, 10**5), st.integers(10, 2000))
def test_the_batch_shrinks_only_as_far_as_needed(batch: int, length: int, chats: int, longest: int) -> None:
    tokens = chats * longest
    new_batch, new_length = fit_batch(batch, length, [CorpusSize(tokens, longest)])
    assert 1 <= new_batch <= batch and min(length, longest) <= new_length <= length
    is_smallest = new_batch == 1 and new_length < 2 * max(longest, MIN_LENGTH)
    assert is_smallest or tokens >= MIN_STEPS_PER_EPOCH * new_batch * new_length
    is_unchanged = (new_batch, new_length) == (batch, length)
    assert is_unchanged or tokens < 3 * MIN_STEPS_PER_EPOCH * new_batch * new_length
