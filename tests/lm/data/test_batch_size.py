"""`peer.lm.data.batch_size`: a small corpus gets enough steps, and loses no conversation for it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.lm.data.batch_size import MIN_LENGTH, MIN_STEPS_PER_EPOCH, CorpusSize, fit_batch, fit_own_batch


@given(st.integers(1, 64), st.integers(2, 4096), st.integers(30, 10**5), st.integers(10, 2000))
def test_the_batch_shrinks_only_as_far_as_needed(batch: int, length: int, chats: int, longest: int) -> None:
    tokens = chats * longest
    new_batch, new_length = fit_batch(batch, length, [CorpusSize(tokens, longest)])
    assert 1 <= new_batch <= batch and min(length, longest) <= new_length <= length
    is_smallest = new_batch == 1 and new_length < 2 * max(longest, MIN_LENGTH)
    assert is_smallest or tokens >= MIN_STEPS_PER_EPOCH * new_batch * new_length
    is_unchanged = (new_batch, new_length) == (batch, length)
    assert is_unchanged or tokens < 3 * MIN_STEPS_PER_EPOCH * new_batch * new_length


@pytest.mark.parametrize(
    ("run", "data", "expected"),
    [
        ((4, 1024), CorpusSize(28 * 32, 32, 32), (7, 128)),  # one pass, instead of four copies of a padded sequence
        ((4, 1024), CorpusSize(95 * 32, 32, 32), (11, 256)),
        ((4, 1024), CorpusSize(10**6, 900, 500), (4, 1024)),
        ((1, 128), CorpusSize(10**6, 900, 100), (1, 1024)),
        ((4, 1024), CorpusSize(10**6, 3000, 500), (4, 1024)),  # an outlier
        ((4, 1024), CorpusSize(10**6, 3000, 2000), (2, 2048)),
        ((1, 128), CorpusSize(10**6, 9000, 9000), (1, 3000)),  # the model's limit
    ],
)
def test_a_peer_fits_the_batch_of_the_run_to_its_own_data(
    run: tuple[int, int], data: CorpusSize, expected: tuple[int, int]
) -> None:
    assert fit_own_batch(*run, [data], limit=3000) == expected


def test_a_new_run_makes_room_for_long_conversations() -> None:
    assert fit_batch(4, 1024, [CorpusSize(10**6, 3000, 2000)], limit=4096) == (2, 2048)
