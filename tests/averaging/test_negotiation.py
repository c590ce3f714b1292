"""Exchange plans, negotiation of terms, and offer validation, tested against the documented limits."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.core.compression import parse_codec
from peer.core.negotiation import (
    AUTO,
    CPU_SHARE_WITH_GPU,
    EXCHANGE_SHARE,
    LADDER,
    MIN_EXCHANGES,
    MIN_FREQUENCY,
    CodecCost,
    ExchangePlan,
    LocalState,
    ResourceLimits,
    Terms,
    agree_on_terms,
    check_answer,
    check_norm,
    check_offer,
    codec_ladder,
    codec_within_budget,
    codecs_of,
    plan_exchanges,
)
from peer.core.version import PROTOCOL
from peer.core.warm_start import Allocation
from peer.wire.peer_pb2 import Answer, Offer

GBIT_PER_S, MBIT_PER_S, KBIT_PER_S = 1e9, 1e6, 1e3


def gpt_125m() -> dict[str, tuple[int, ...]]:
    """Return the shapes of GPT-2 small."""
    matrices = {"attn": (768, 2304), "proj": (768, 768), "fc": (768, 3072), "out": (3072, 768)}
    vectors = {"ln_1": (768,), "ln_2": (768,), "ln_1.bias": (768,), "ln_2.bias": (768,)}
    vectors |= {f"{name}.bias": (columns,) for name, (_, columns) in matrices.items()}
    layer: dict[str, tuple[int, ...]] = {**matrices, **vectors}
    shapes: dict[str, tuple[int, ...]] = {"wte": (50257, 768), "wpe": (1024, 768)}
    shapes |= {f"{number}.{name}": shape for number in range(12) for name, shape in layer.items()}
    return shapes | {"ln_f": (768,), "ln_f.bias": (768,)}


ALLOCATIONS = {spec: Allocation(gpt_125m(), codec) for spec, codec in codecs_of(AUTO).items()}
COSTS = {spec: CodecCost(each.min_bytes, each.whole_bytes) for spec, each in ALLOCATIONS.items()}
LIMITS = ResourceLimits(20 * MBIT_PER_S, waiting_s=1.0, round_s=120.0, share=0.5, stall_s=0.0, max_exchanges=8)
"""Conditions of the gpt-125m preset on a 20 Mbit/s connection."""

magnitudes = st.floats(-3, 5).map(lambda exponent: 10**exponent)
any_limits = st.builds(
    ResourceLimits,
    bits_per_s=st.floats(2, 11).map(lambda exponent: 10**exponent),
    waiting_s=st.just(0.0) | magnitudes,
    round_s=st.floats(0.1, 86400),
    share=st.floats(0.01, 1),
    stall_s=st.just(0.0) | magnitudes,
    max_exchanges=st.integers(1, 1000),
    budget_bytes=st.just(None),
)


@st.composite
def any_costs(draw: st.DrawFn) -> Mapping[str, CodecCost]:
    """Costs for a model of arbitrary size: fixed for full codecs, and a range for low-rank codecs."""
    numbers = draw(st.integers(1000, 10**9))
    least = draw(st.integers(10, 2 * numbers))
    low = CodecCost(least, draw(st.integers(least, 2 * numbers)))
    whole = {"none": 8 * numbers, "int8": 3 * numbers, "int4": 2 * numbers}
    return {spec: CodecCost(size, size) for spec, size in whole.items()} | {"rank-int4": low}


def plan_for(limits: ResourceLimits, codec: str = AUTO, costs: Mapping[str, CodecCost] = COSTS) -> ExchangePlan:
    return plan_exchanges(limits, codec, costs)


def with_cpu_cost(s_per_byte: float) -> Mapping[str, CodecCost]:
    """Return costs with the same compute time per byte for every codec."""
    return {spec: replace(cost, cpu_s_per_byte=s_per_byte) for spec, cost in COSTS.items()}


def reason(planned: ExchangePlan) -> str:
    return planned.why.partition(" (")[2].partition("), each with ")[0]


def planned_bytes(planned: ExchangePlan, costs: Mapping[str, CodecCost]) -> float:
    upgraded = planned.upgrades and planned.upgrades * costs[planned.upgrade_codec].whole_bytes
    return upgraded + (planned.exchanges - planned.upgrades) * planned.budget_bytes


@given(st.floats(1, 500), st.floats(0.1, 20))
def test_round_uses_the_bandwidth_unless_limited_by_cpu_time(mbit_per_s: float, slowdown: float) -> None:
    """A slowdown of 1 corresponds to roughly one server core."""
    ns_per_byte = {"none": 1.6, "int8": 5, "int4": 8, "rank-int4": 80}
    costs = {
        spec: replace(cost, cpu_s_per_byte=slowdown * 1e-9 * ns_per_byte[spec], cpu_share=CPU_SHARE_WITH_GPU)
        for spec, cost in COSTS.items()
    }
    planned = plan_for(replace(LIMITS, bits_per_s=mbit_per_s * MBIT_PER_S), costs=costs)
    used, total_bytes, cpu_s = list[str](), 0, 0.0
    for _ in range(8):
        codec, budget = codec_within_budget(planned, costs, mbit_per_s * MBIT_PER_S, 120.0, used)
        used.append(codec)
        total_bytes, cpu_s = total_bytes + budget, cpu_s + budget * costs[codec].cpu_s_per_byte
    assert total_bytes == pytest.approx(planned_bytes(planned, costs))
    assert total_bytes <= planned.round_bytes and cpu_s <= 60.001
    assert total_bytes >= 0.8 * planned.round_bytes or (slowdown > 1 and "limited by CPU time" in planned.why)


@given(any_limits, any_costs())
def test_exchanges_take_no_more_than_their_share_of_the_bandwidth(
    limits: ResourceLimits, costs: Mapping[str, CodecCost]
) -> None:
    """Except for the smallest exchange in every 1 / MIN_FREQUENCY rounds."""
    planned = plan_exchanges(limits, AUTO, costs)
    allowed = 2 * limits.share * limits.bits_per_s * limits.round_s / 8
    assert planned.round_bytes == pytest.approx(allowed)
    if planned_bytes(planned, costs) > allowed * (1 + 1e-9):
        assert planned.exchanges == MIN_FREQUENCY
        assert planned.budget_bytes == costs["rank-int4"].min_bytes
        assert reason(planned) == "the minimum frequency"


@given(any_limits, any_costs())
def test_planned_exchanges_are_positive_and_at_most_the_target(
    limits: ResourceLimits, costs: Mapping[str, CodecCost]
) -> None:
    assert MIN_FREQUENCY <= plan_exchanges(limits, AUTO, costs).exchanges <= limits.max_exchanges


def test_no_exchanges_are_planned_when_disabled() -> None:
    assert plan_for(replace(LIMITS, max_exchanges=0)).exchanges == 0


@given(any_limits, any_costs())
def test_budget_is_usable_by_the_codec(limits: ResourceLimits, costs: Mapping[str, CodecCost]) -> None:
    planned = plan_exchanges(limits, AUTO, costs)
    assert costs[planned.codec].min_bytes <= planned.budget_bytes <= costs[planned.codec].whole_bytes


@given(any_limits, st.floats(1, 1e4), any_costs())
def test_more_bandwidth_never_reduces_exchange_size_or_count(
    limits: ResourceLimits, faster: float, costs: Mapping[str, CodecCost]
) -> None:
    slow = plan_exchanges(limits, AUTO, costs)
    fast = plan_exchanges(replace(limits, bits_per_s=faster * limits.bits_per_s), AUTO, costs)
    assert LADDER.index(fast.codec) <= LADDER.index(slow.codec)
    assert fast.upgrades or fast.budget_bytes >= slow.budget_bytes
    assert fast.exchanges >= slow.exchanges * (1 - 1e-9)


@given(any_limits, st.integers(1, 10**10))
def test_fixed_budget_reduces_exchange_count_but_not_size(limits: ResourceLimits, budget: int) -> None:
    costs = {"rank4-int4": CodecCost(1, 10**10)}
    planned = plan_exchanges(replace(limits, budget_bytes=budget), "rank4-int4", costs)
    assert (planned.codec, planned.budget_bytes) == ("rank4-int4", budget)
    assert MIN_FREQUENCY <= planned.exchanges <= limits.max_exchanges
    if planned.exchanges > MIN_FREQUENCY:
        assert planned.exchanges * budget <= planned.round_bytes * (1 + 1e-9)


@pytest.mark.parametrize(
    ("bits_per_s", "codec", "exchanges", "megabytes"),
    [
        (10 * GBIT_PER_S, "none", 8, 995.5),  # data centre: the full model, lossless
        (300 * MBIT_PER_S, "int8", 8, 377.4),
        (110 * MBIT_PER_S, "int4", 8, 190.8),
        (20 * MBIT_PER_S, "rank-int4", 8, 37.5),
        (1 * MBIT_PER_S, "rank-int4", 8, 1.875),
        (50 * KBIT_PER_S, "rank-int4", 8, 0.09375),  # less than rank 1 for every tensor: a subset of tensors
        (10 * KBIT_PER_S, "rank-int4", 2, 0.05342),  # less than the largest: fewer exchanges
        (1 * KBIT_PER_S, "rank-int4", 15_000 / 53_420, 0.05342),  # one in several rounds
        (100.0, "rank-int4", MIN_FREQUENCY, 0.05342),
    ],
)
def test_the_plan_for_gpt_125m_at_each_bandwidth(
    bits_per_s: float, codec: str, exchanges: float, megabytes: float
) -> None:
    planned = plan_for(replace(LIMITS, bits_per_s=bits_per_s))
    assert planned.codec == codec
    assert planned.exchanges == pytest.approx(exchanges)
    assert planned.budget_bytes == pytest.approx(1e6 * megabytes, rel=1e-3)


@pytest.mark.parametrize(
    ("limits", "s_per_byte", "why"),
    [
        (LIMITS, 0.0, "limited by the run's target or the step count"),
        (replace(LIMITS, waiting_s=12.0), 0.0, "limited by latency"),
        (replace(LIMITS, stall_s=0.4), 0.0, "limited by the training overhead"),
        (LIMITS, 1e-3, "limited by CPU time"),
        (replace(LIMITS, bits_per_s=10 * KBIT_PER_S), 0.0, "limited by bandwidth"),
        (replace(LIMITS, bits_per_s=100.0), 0.0, "the minimum frequency"),
    ],
)
def test_plan_reports_its_limiting_factor(limits: ResourceLimits, s_per_byte: float, why: str) -> None:
    planned = plan_for(limits, costs=with_cpu_cost(s_per_byte))
    assert reason(planned) == why
    assert (planned.exchanges < limits.max_exchanges) == (why != "limited by the run's target or the step count")


def test_plan_reports_its_inputs() -> None:
    assert plan_for(LIMITS).why == (
        "50% of 20 Mbit/s allows 150.0 MB each way per round of 120 s: "
        "8 exchanges (limited by the run's target or the step count), each with 37.5 MB of the model "
        "(size limited by bandwidth)"
    )
    assert plan_for(replace(LIMITS, bits_per_s=10 * GBIT_PER_S)).why.endswith("the whole model in codec none")
    assert "7 that send the whole model in codec int4" in plan_for(replace(LIMITS, bits_per_s=100 * MBIT_PER_S)).why


@pytest.mark.parametrize(
    ("waiting_s", "stall_s", "exchanges"),
    [
        (4.5, 0.0, 8),  # 0.3 × 120 s
        (9.0, 0.0, 4),
        (0.0, 0.075, 8),  # 0.005 × 120 s
        (0.0, 0.15, 4),
        (9.0, 0.2, 3),  # the tighter limit applies
        (1e4, 1e4, MIN_EXCHANGES),
    ],
)
def test_slow_or_stalling_exchanges_become_fewer_and_larger(waiting_s: float, stall_s: float, exchanges: float) -> None:
    planned = plan_for(replace(LIMITS, waiting_s=waiting_s, stall_s=stall_s))
    assert planned.exchanges == pytest.approx(exchanges)
    assert planned.budget_bytes == pytest.approx(min(300e6 / exchanges, COSTS["rank-int4"].whole_bytes))


def test_cpu_intensive_codec_makes_exchanges_smaller() -> None:
    """A tenth of 120 s at 1 µs per byte is 12 MB, split over eight exchanges."""
    planned = plan_for(LIMITS, costs=with_cpu_cost(1e-6))
    assert (planned.exchanges, planned.budget_bytes) == (8, 1_500_000)
    assert planned.round_bytes == plan_for(LIMITS).round_bytes
    assert plan_for(LIMITS, costs=with_cpu_cost(1e-9)) == plan_for(LIMITS)


def test_a_codec_that_takes_too_much_cpu_time_is_not_chosen() -> None:
    limits = replace(LIMITS, bits_per_s=10 * GBIT_PER_S)
    costly = replace(COSTS["none"], cpu_s_per_byte=1e-8)  # of 8 GB in eight exchanges: 80 s, where 12 s are allowed
    assert plan_for(limits).codec == "none"
    assert plan_for(limits, costs={**COSTS, "none": costly}).codec == "int8"


def test_exchange_with_a_slower_partner_respects_the_cpu_time_limit() -> None:
    costs = {**COSTS, "rank-int4": replace(COSTS["rank-int4"], cpu_s_per_byte=1e-6)}
    planned = plan_for(replace(LIMITS, bits_per_s=10 * GBIT_PER_S), costs=costs)
    assert planned.codec == "none"
    codec, budget = codec_within_budget(planned, costs, 10 * MBIT_PER_S, 120.0)
    assert (codec, budget) == ("rank-int4", 1_500_000)  # 12 s at 1 µs per byte, over eight exchanges


def test_exchange_with_a_slower_partner_takes_its_share_of_a_round() -> None:
    planned, cost = plan_for(replace(LIMITS, bits_per_s=20 * MBIT_PER_S)), COSTS["rank-int4"]
    assert codec_within_budget(planned, COSTS, 100 * MBIT_PER_S, 120.0) == (planned.codec, planned.budget_bytes)
    assert codec_within_budget(planned, COSTS, 4 * MBIT_PER_S, 120.0) == (
        "rank-int4",
        2 * EXCHANGE_SHARE * 120 * 4e6 / 8,
    )
    assert codec_within_budget(planned, COSTS, 1.0, 120.0) == ("rank-int4", cost.min_bytes)
    rich = plan_for(replace(LIMITS, bits_per_s=1e4 * MBIT_PER_S))
    assert rich.codec == "none"
    assert codec_within_budget(rich, COSTS, 4 * MBIT_PER_S, 120.0) == ("rank-int4", 2 * EXCHANGE_SHARE * 120 * 4e6 / 8)


@given(any_limits, any_costs(), st.floats(0, 1e11))
def test_the_budget_for_a_partner_is_within_the_plan_and_large_enough_for_an_exchange(
    limits: ResourceLimits, costs: Mapping[str, CodecCost], bits_per_s: float
) -> None:
    planned = plan_exchanges(limits, AUTO, costs)
    codec, budget = codec_within_budget(planned, costs, bits_per_s, limits.round_s)
    if codec == planned.upgrade_codec:
        assert budget == costs[codec].whole_bytes <= planned.round_bytes
    else:
        assert list(costs).index(codec) >= list(costs).index(planned.codec)
        most = planned.round_bytes / planned.exchanges if planned.upgrades else planned.budget_bytes
        assert costs[codec].min_bytes <= budget <= max(most, costs[codec].min_bytes)


any_terms = st.builds(
    Terms,
    codec=st.sampled_from(LADDER),
    budget_bytes=st.integers(1, 2**64 - 1),
    weight=st.floats(0, 1, exclude_min=True),
)


@given(any_terms, any_terms)
def test_agreed_terms_are_the_minimum_of_both_sides(one: Terms, other: Terms) -> None:
    agreed = agree_on_terms(one, other, LADDER)
    for side in (one, other):
        assert LADDER.index(agreed.codec) >= LADDER.index(side.codec)
        assert agreed.budget_bytes <= side.budget_bytes
        assert agreed.weight <= side.weight
    assert agreed.codec in (one.codec, other.codec)
    assert agreed.budget_bytes in (one.budget_bytes, other.budget_bytes)
    assert agreed.weight in (one.weight, other.weight)


def test_a_run_with_a_fixed_codec_allows_no_other() -> None:
    assert codec_ladder("rank16-int4") == ("rank16-int4",)
    assert codecs_of("rank16-int4") == {"rank16-int4": parse_codec("rank16-int4")}


MINE = LocalState(
    run_id="run" * 10, init_hash="init_hash" * 5, peer_id="mmm", round=10, max_lag=3, codecs=("rank4-int8",)
)


def offer(**changes: Any) -> Offer:
    good: dict[str, Any] = {
        "protocol": PROTOCOL,
        "run_id": MINE.run_id,
        "init_hash": MINE.init_hash,
        "peer_id": "aaa",
        "round": 10,
        "exchange_id": bytes(16),
        "codec": MINE.codecs[0],
        "budget_bytes": 1000,
        "weight": 0.5,
        "compute_ms": 20_000,
    }
    return Offer(**{**good, **changes})


@pytest.mark.parametrize(
    "changes", [{"round": 7}, {"round": 13}, {"weight": 1e-6}, {"peer_id": "x" * 128}, {"compute_ms": 60_000}]
)
def test_valid_offer_is_accepted(changes: dict[str, Any]) -> None:
    assert check_offer(offer(**changes), MINE, busy=False, offering=False) is None


@pytest.mark.parametrize(
    ("changes", "reason", "quoted"),
    [
        ({"protocol": 2}, "protocol", "the client must upgrade"),
        ({"protocol": PROTOCOL + 1, "weight": -1.0, "run_id": ""}, "protocol", "the server must upgrade"),
        ({"run_id": ""}, "malformed", "run_id must have 1 to 128"),
        ({"init_hash": ""}, "malformed", "init_hash must have 1 to 128"),
        ({"peer_id": "x" * 129}, "malformed", "characters, but got 129"),
        ({"peer_id": "a\x1b[2J"}, "malformed", "peer_id must have 1 to 128 printable"),
        ({"peer_id": "ä"}, "malformed", "peer_id"),
        ({"codec": ""}, "malformed", "codec must have 1 to 128"),
        ({"exchange_id": bytes(15)}, "malformed", "16 bytes, but got 15"),
        ({"exchange_id": bytes(17)}, "malformed", "16 bytes, but got 17"),
        ({"weight": 0.0}, "malformed", "0.5], but got 0;"),
        ({"weight": 0.51}, "malformed", "0.5], but got 0.51"),
        ({"weight": math.nan}, "malformed", "0.5], but got nan"),
        ({"compute_ms": 60_001}, "malformed", "compute_ms must be at most"),
        ({"budget_bytes": 0}, "malformed", "budget_bytes must be positive"),
        ({"peer_id": "mmm"}, "self", "own id"),
        ({"run_id": "other"}, "run", "join with the same manifest"),
        ({"run_id": "other", "init_hash": "other", "codec": "none", "round": 99}, "run", "the offer is for run other"),
        ({"init_hash": "other"}, "init-hash", "restart from"),
        ({"codec": "none"}, "codec", "uses codec none, but the run requires rank4-int8"),
        ({"codec": "x" * 100}, "codec", "uses codec " + "x" * 32 + ","),
        ({"round": 14}, "lag", "round 14, but this peer is at 10 (max_lag is 3); this peer has to catch up"),
        ({"round": 6}, "lag", "round 6, but this peer is at 10 (max_lag is 3); the initiator has to catch up"),
    ],
)
def test_an_offer_is_refused_with_its_reason(changes: dict[str, Any], reason: str, quoted: str) -> None:
    for busy, offering in ((False, False), (True, True)):  # other exchanges are checked last
        refusal = check_offer(offer(**changes), MINE, busy, offering)
        assert refusal is not None
        assert refusal.reason == reason
        assert quoted in refusal.detail


@pytest.mark.parametrize(
    ("initiator", "busy", "offering", "reason"),
    [
        ("aaa", True, False, "busy"),
        ("aaa", False, True, ""),  # of two simultaneous offers, the smaller id wins
        ("zzz", False, True, "collision"),
        ("zzz", True, True, "busy"),
    ],
)
def test_an_offer_is_declined_because_of_other_exchanges(
    initiator: str, busy: bool, offering: bool, reason: str
) -> None:
    refusal = check_offer(offer(peer_id=initiator), MINE, busy, offering)
    assert ("" if refusal is None else refusal.reason) == reason
    assert refusal is None or refusal.detail


@pytest.mark.parametrize(
    ("changes", "reason", "quoted"),
    [
        ({}, "", ""),
        ({"accepted": False, "reason": "busy", "detail": "ask another peer"}, "busy", "ask another peer"),
        ({"accepted": False, "reason": "x" * 1000}, "malformed", ""),
        ({"accepted": False}, "malformed", ""),
        ({"codec": "none"}, "malformed", "codec 'none' is not allowed"),
        ({"weight": 0.75}, "malformed", "0.5], but got 0.75"),
        ({"budget_bytes": 0}, "malformed", "budget_bytes must be positive"),
    ],
)
def test_an_answer_is_accepted_or_gives_a_reason(changes: dict[str, Any], reason: str, quoted: str) -> None:
    good: dict[str, Any] = {"accepted": True, "codec": "rank4-int8", "weight": 0.5, "budget_bytes": 1000}
    refusal = check_answer(Answer(**{**good, **changes}), MINE.codecs)
    assert ("" if refusal is None else refusal.reason) == reason
    assert refusal is None or quoted in refusal.detail


@pytest.mark.parametrize(("one", "other"), [("aaa", "bbb"), ("bbb", "aaa"), ("a", "aa"), ("Z", "a")])
def test_exactly_one_of_two_simultaneous_offers_is_accepted(one: str, other: str) -> None:
    def at(me: str, initiator: str) -> bool:
        mine = LocalState(MINE.run_id, MINE.init_hash, me, 10, 3, MINE.codecs)
        return check_offer(offer(peer_id=initiator), mine, busy=False, offering=True) is None

    assert at(one, other) is not at(other, one)
    assert at(max(one, other), min(one, other))


@pytest.mark.parametrize(
    ("norm", "model_norm", "reason"),
    [
        (0.0, 0.0, ""),
        (100.0, 50.0, ""),
        (100.1, 50.0, "proportion"),
        (math.inf, 50.0, "non-finite"),
        (math.nan, 50.0, "non-finite"),
        (1.0, math.nan, "non-finite"),
    ],
)
def test_a_delta_is_accepted_or_refused(norm: float, model_norm: float, reason: str) -> None:
    refusal = check_norm(norm, model_norm)
    assert ("" if refusal is None else refusal.reason) == reason
    assert refusal is None or refusal.detail


def test_refusal_strips_the_partners_control_characters() -> None:
    answer = Answer(accepted=True, codec="\x1b[2J\n", weight=0.5, budget_bytes=1000)
    refusal = check_answer(answer, MINE.codecs)
    assert refusal is not None and refusal.detail.isprintable()
