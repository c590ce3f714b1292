"""The clipping radius follows the majority of the partners, and no single delta changes it much."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.clipping import FIRST_RADIUS, MAX_RATIO, MIN_RADIUS, DeltaClipper

HONEST = ("ben", "cat", "dan", "fay", "gus")
MODEL_RMS = 1.0


def applied(clipper: DeltaClipper, partner: str, **rms: float) -> dict[str, float]:
    """Clip and record a delta, and return the RMS that remains of each tensor."""
    clipped = {name: factor * rms[name] for name, factor in clipper.clip(rms, MODEL_RMS).items()}
    clipper.record(partner, rms, MODEL_RMS)
    return clipped


@given(st.lists(st.tuples(st.sampled_from(["eve", "mallory"]), st.floats(0, 1e30)), max_size=20))
def test_a_minority_can_neither_widen_nor_narrow_the_radius(attacks: list[tuple[str, float]]) -> None:
    clipper = DeltaClipper()
    for partner in HONEST:
        applied(clipper, partner, w=0.1)
    for partner, rms in attacks:
        assert applied(clipper, partner, w=rms)["w"] <= 1.001 * min(rms, MAX_RATIO * 0.1)
    assert applied(clipper, "ben", w=0.19) == {"w": 0.19}


def test_an_attack_cannot_concentrate_on_one_tensor() -> None:
    clipper = DeltaClipper()
    applied(clipper, "ben", w=0.1, bias=0.02)
    assert applied(clipper, "eve", w=0.0, bias=0.07) == pytest.approx({"w": 0.0, "bias": MAX_RATIO * 0.02})


def test_a_sole_partner_can_at_most_double_the_radius_per_delta() -> None:
    clipper = DeltaClipper()
    assert applied(clipper, "eve", w=0.4)["w"] == pytest.approx(FIRST_RADIUS)
    applied(clipper, "eve", w=0.0)
    for _ in range(2):
        applied(clipper, "eve", w=100.0)
    assert applied(clipper, "eve", w=0.2)["w"] == pytest.approx(4 * MIN_RADIUS)


def test_a_very_distant_partner_has_almost_no_effect() -> None:
    clipper = DeltaClipper()
    for partner in HONEST:
        applied(clipper, partner, w=0.02)
    assert applied(clipper, "eve", w=2.0)["w"] < 0.1 * 0.02


def test_a_returning_peer_widens_its_radius_until_it_follows_the_majority() -> None:
    clipper = DeltaClipper()
    for partner in HONEST:
        applied(clipper, partner, w=0.05)
    moves = [applied(clipper, partner, w=0.4)["w"] for partner in HONEST * 2]
    assert moves == sorted(moves) and moves[-1] == 0.4


def test_the_radius_follows_the_warm_up_but_not_the_decay() -> None:
    clipper = DeltaClipper()
    clipper.follow_lr(1e-4)
    applied(clipper, "ben", w=0.02)
    for lr in (1e-3, 1e-5):
        clipper.follow_lr(lr)
        assert 0.5 * clipper.clip({"w": 0.5}, MODEL_RMS)["w"] == pytest.approx(MAX_RATIO * 0.2)
