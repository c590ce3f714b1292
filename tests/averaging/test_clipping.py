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
    sizes = dict.fromkeys(rms, 4)
    norms = {name: 2 * each for name, each in rms.items()}
    clipped = {name: factor * rms[name] for name, factor in clipper.clip(norms, sizes, MODEL_RMS).items()}
    clipper.record(partner, norms, sizes, MODEL_RMS)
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
    assert 0 < applied(clipper, "eve", w=0.0, bias=0.07)["bias"] <= MAX_RATIO * 0.02


def test_a_sole_partner_can_at_most_double_the_radius_per_delta() -> None:
    def largest_effect(clipper: DeltaClipper) -> float:
        sizes = [1.01**exponent for exponent in range(-500, 500)]
        return max(each * clipper.clip({"w": each}, {"w": 1}, MODEL_RMS)["w"] for each in sizes)

    clipper = DeltaClipper()
    assert largest_effect(clipper) == pytest.approx(FIRST_RADIUS, rel=0.02)
    applied(clipper, "eve", w=MIN_RADIUS)
    for turn in range(1, 5):
        assert largest_effect(clipper) == pytest.approx(MIN_RADIUS * MAX_RATIO**turn, rel=0.02)
        applied(clipper, "eve", w=100.0)


def test_two_partners_that_differ_in_different_tensors_do_not_narrow_each_others_radius() -> None:
    clipper = DeltaClipper()
    for _ in range(4):
        applied(clipper, "ben", w=0.001, bias=0.1)
        applied(clipper, "cat", w=5.0, bias=0.1)
    assert applied(clipper, "ben", w=0.001, bias=0.1)["bias"] == 0.1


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


@pytest.mark.parametrize("has_left", [False, True])
def test_a_close_partner_holds_the_radius_only_until_it_leaves(has_left: bool) -> None:
    clipper = DeltaClipper()
    applied(clipper, "ann", w=0.05)
    clipper.forget({"ann" if has_left else "gus"})
    first, *_, last = (applied(clipper, "ben", w=0.7)["w"] for _ in range(4))
    assert first < 0.01
    assert last == (0.7 if has_left else first)


def test_honest_deltas_pass_while_their_size_doubles_in_every_sweep() -> None:
    """Each exchange covers one of eight tensors, so each tensor's own history is many sweeps old."""
    clipper = DeltaClipper()
    for number in range(48):
        rms = {f"w{number % 8}": 0.01 * 2 ** (number / 8)}
        assert applied(clipper, f"partner {number % 10}", **rms) == rms


def test_a_lasting_difference_in_one_tensor_passes_although_all_others_agree() -> None:
    clipper = DeltaClipper()
    for _ in range(8):
        remaining = applied(clipper, "ben", w=1.0)
        applied(clipper, "ben", bias=1e-9)
    assert remaining == {"w": 1.0}


def test_equal_weights_leave_the_radius_as_it_is() -> None:
    clipper = DeltaClipper()
    for partner in HONEST:
        applied(clipper, partner, w=0.0)
    assert applied(clipper, "ben", w=0.2) == {"w": 0.2}
