"""`peer.errors` sanitizes refusals from other peers, so that they are safe to count, log and print."""

import pytest

from peer.errors import Refusal, refusal_from_peer, suggest


def test_a_suggestion_ignores_case() -> None:
    assert "'Cy'" in suggest("cy", ["Ada", "Cy"]) and not suggest("Ben", ["Ada", "Cy"])


def test_a_valid_refusal_is_attributed_to_its_sender() -> None:
    sent = ("busy", "it is in another exchange; no action is needed")
    assert refusal_from_peer(*sent) == Refusal("busy", f'the remote peer reported: "{sent[1]}"')


@pytest.mark.parametrize("reason", ["", "Busy", "no reason", "\x1b[2J", "a" * 33, "0", '"}\n evil'])
def test_reason_that_is_not_a_single_word_becomes_malformed(reason: str) -> None:
    assert refusal_from_peer(reason, "").reason == "malformed"


def test_detail_is_truncated_and_stripped_of_control_characters() -> None:
    detail = refusal_from_peer("busy", "\x1b]0;owned\x07 \x1b[2J \r\n two" + "x" * 1000).detail.split('"')[1]
    assert detail.startswith("?]0;owned? ?[2J ?? two")
    assert len(detail) == 256 and detail.isprintable()
