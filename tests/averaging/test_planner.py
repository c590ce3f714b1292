"""Exchange planning: the number of exchanges, their size, and their schedule within a round."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.bandwidth import MAX_EXCHANGES, START_BITS_PER_S, BandwidthBudget, ThroughputEstimator
from peer.averaging.planner import ROUND_S, ExchangeSchedule, Planner
from peer.core.negotiation import EXCHANGE_SHARE, MAX_COMPUTE_MS, MIN_EXCHANGES, RELATIVE_CPU_COST, Terms
from peer.run import ExchangeConfig, Run
from tests.support.manual_replica import ManualReplica

SHAPES: dict[str, tuple[int, ...]] = {"a": (512, 256), "b": (256, 512), "bias": (512,)}
MBIT_PER_S = 1e6
UNTIMED: dict[str, Any] = {"round_seconds": None, "inner_steps": 4}


def replica_at(rounds: float = 0.0, **settings: Any) -> ManualReplica:
    run = Run("test", rounds=1000, **{"round_seconds": 10.0, **settings})
    return ManualReplica(run, {name: torch.empty(shape) for name, shape in SHAPES.items()}, rounds)


# ------------------------------------------------------------------ planner


def planner(
    codec: str = "auto", per_round: int = 4, share: float = 0.5, max_bits_per_s: float | None = None
) -> Planner:
    return Planner(replica_at(exchange=ExchangeConfig(per_round, codec)), BandwidthBudget(share, max_bits_per_s))


def note_exchange(planner: Planner, bits_per_s: float, partner: str = "ben", idle_s: float = 0.0) -> None:
    """Record an exchange that measured the given bandwidth."""
    throughput = ThroughputEstimator()
    throughput.measure = bits_per_s
    planner.link.add(partner, throughput, 0.02)
    planner.note_idle(idle_s)


def test_default_bandwidth_is_used_before_the_first_exchange() -> None:
    assert planner().plan.round_bytes == 2 * 0.5 * START_BITS_PER_S * 10.0 / 8


def test_default_duration_is_used_before_the_first_round() -> None:
    planner = Planner(replica_at(**UNTIMED), BandwidthBudget(0.5))
    assert planner.plan.round_bytes == 2 * 0.5 * START_BITS_PER_S * ROUND_S / 8


def test_the_plan_follows_the_bandwidth_up_and_down() -> None:
    ours = planner()
    for mbit_per_s, codec in ((0.1, "rank-int4"), (10, "none")):
        note_exchange(ours, mbit_per_s * MBIT_PER_S)
        assert ours.plan.codec == codec
    for _ in range(16):
        note_exchange(ours, 0.1 * MBIT_PER_S)
    assert ours.plan.codec == "rank-int4"
    assert ours.plan.round_bytes == 2 * 0.5 * 0.1 * MBIT_PER_S * 10.0 / 8


def test_explicit_limit_is_fully_used_regardless_of_the_share() -> None:
    for share in (0.1, 1.0):
        ours = planner(share=share, max_bits_per_s=MBIT_PER_S)
        note_exchange(ours, 100 * MBIT_PER_S)
        assert ours.plan.round_bytes == pytest.approx(2 * MBIT_PER_S * 10.0 / 8)
        assert ours.plan.why.startswith("the limit of 1 Mbit/s allows 1.2 MB each way per round of 10 s: ")


def test_a_limit_above_the_share_of_the_bandwidth_has_no_effect() -> None:
    ours = planner(max_bits_per_s=MBIT_PER_S)
    for _ in range(MAX_EXCHANGES):
        note_exchange(ours, 0.5 * MBIT_PER_S)
    assert ours.plan.round_bytes == pytest.approx(2 * 0.5 * 0.5 * MBIT_PER_S * 10.0 / 8)
    assert ours.plan.why.startswith("50% of 500 kbit/s ")


@pytest.mark.parametrize(("codec", "whole"), [("int4", True), ("rank4-int4", False)])
def test_a_fixed_codec_determines_the_size_of_an_exchange(codec: str, whole: bool) -> None:
    ours = planner(codec)
    (allocation,) = ours.allocations.values()
    expected = allocation.whole_bytes if whole else allocation.bytes_for_rank(4)
    for bits_per_s in (1.0, 1000 * MBIT_PER_S):
        note_exchange(ours, bits_per_s, "slow")
        assert (ours.plan.codec, ours.plan.budget_bytes) == (codec, expected)
        assert ours.codec_and_budget("slow") == ours.codec_and_budget("another") == (codec, expected)


def test_low_rank_codec_without_a_rank_adapts_to_the_bandwidth() -> None:
    ours = planner("rank-int4")
    note_exchange(ours, 0.1 * MBIT_PER_S)
    assert ours.plan.budget_bytes == ours.plan.round_bytes / 4


def test_exchanges_with_a_slower_partner_are_smaller() -> None:
    ours = planner("rank-int4")
    note_exchange(ours, 1 * MBIT_PER_S, "fast")
    note_exchange(ours, 0.05 * MBIT_PER_S, "slow")
    assert ours.codec_and_budget("fast") == ours.codec_and_budget("new") == ("rank-int4", ours.plan.budget_bytes)
    assert ours.codec_and_budget("slow") == ("rank-int4", 2 * EXCHANGE_SHARE * 10.0 * 0.05 * MBIT_PER_S / 8)


def test_exchange_count_falls_with_idle_time_and_recovers() -> None:
    ours = planner(per_round=20)
    note_exchange(ours, MBIT_PER_S)
    assert ours.plan.exchanges == 20
    note_exchange(ours, MBIT_PER_S, idle_s=0.5)
    assert ours.plan.exchanges == pytest.approx(6)  # 0.3 × 10 s of 0.5 s each
    note_exchange(ours, MBIT_PER_S, idle_s=2.5)
    assert ours.plan.exchanges == pytest.approx(3)  # (3 × 0.5 + 2.5) / 4 = 1 s
    for _ in range(30):
        note_exchange(ours, MBIT_PER_S)
    assert ours.plan.exchanges == 20


def test_exchanges_that_stall_training_become_less_frequent() -> None:
    ours = planner(per_round=20)
    ours.note_stall(0.0, 0)
    assert ours.plan.exchanges == 20
    ours.note_stall(0.1, 10)
    assert ours.plan.exchanges == pytest.approx(5)  # 0.005 × 10 s of 0.01 s each
    ours.note_stall(100.0, 1)
    assert ours.plan.exchanges == MIN_EXCHANGES


def test_an_exchange_without_a_measurement_changes_nothing() -> None:
    ours = planner()
    before = ours.plan
    ours.link.add("ben", ThroughputEstimator(), 0.02)
    ours.note_idle(0.01)
    assert ours.plan == before
    assert ours.link.bits_per_s_to("ben") == START_BITS_PER_S


def test_cpu_intensive_exchanges_become_smaller() -> None:
    ours = planner("rank-int4")
    note_exchange(ours, 0.5 * MBIT_PER_S)
    before = ours.plan.budget_bytes
    ours.note_cpu("rank-int4", 0.0, 0)
    assert ours.plan.budget_bytes == before
    ours.note_cpu("rank-int4", 1.0, 10_000)
    assert ours.plan.budget_bytes < before
    assert ours.plan.budget_bytes * ours.plan.exchanges == 10_000  # a second, a tenth of the round


def test_gpu_peer_may_spend_half_a_round_on_compression() -> None:
    replica = replica_at(exchange=ExchangeConfig(4, "rank-int4"))
    replica.device = torch.device("cuda")
    ours = Planner(replica, BandwidthBudget(0.5))
    ours.note_cpu("rank-int4", 1.0, 10_000)
    assert ours.plan.budget_bytes * ours.plan.exchanges == 50_000
    assert "limited by CPU time" in ours.plan.why


def test_every_codec_has_its_own_cpu_time_limit() -> None:
    """A peer that accepts a partner's coarser codec must not inherit that codec's budget."""
    ours = planner()
    low_rank = ours.allocations["rank-int4"]
    assert ours.max_bytes("int8") is None  # all or nothing
    assert ours.max_bytes("rank-int4") == low_rank.whole_bytes
    ours.note_cpu("rank-int4", 1.0, low_rank.whole_bytes)
    max_bytes = ours.max_bytes("rank-int4")
    assert max_bytes is not None
    assert low_rank.min_bytes <= max_bytes < low_rank.whole_bytes
    ours.note_cpu("rank-int4", 1e9, 1)
    assert ours.max_bytes("rank-int4") == low_rank.min_bytes
    assert planner("rank4-int4").max_bytes("rank4-int4") is None  # the run determines the size


def test_cheaper_codec_is_tried_when_bandwidth_allows() -> None:
    ours = planner()
    whole_bytes = ours.allocations["int8"].whole_bytes
    note_exchange(ours, 1000 * MBIT_PER_S)
    ours.note_cpu("rank-int4", 1e-3 * RELATIVE_CPU_COST["rank-int4"], whole_bytes)  # so int8 would take 1 ms
    assert ours.plan.codec == "none"
    ours.note_cpu("none", 1e3, whole_bytes)  # much more than estimated
    assert ours.plan.codec == "rank-int4"  # the estimate for int8 has risen too
    ours.note_cpu("int8", 1e-3, whole_bytes)
    assert ours.plan.codec == "int8"


# ------------------------------------------------------------------ schedule


def times_due(per_round: float, rounds: int, ticks: int = 100) -> list[float]:
    """Return the due times, in rounds, of instantaneous exchanges."""
    replica, found = replica_at(), []
    schedule = ExchangeSchedule(replica.clock)
    for tick in range(rounds * ticks):
        replica.move_to(tick / ticks)
        if schedule.due(per_round, 0):
            schedule.done()
            found.append(tick / ticks)
    return found


@pytest.mark.parametrize("per_round", [1, 3, 8])
def test_exchanges_are_spread_over_the_round(per_round: int) -> None:
    expected = [round + (number + 0.5) / per_round for round in range(3) for number in range(per_round)]
    assert times_due(per_round, 3) == pytest.approx(expected, abs=0.011)


@given(st.floats(1, 30), st.integers(1, 4))
def test_exchanges_per_round_are_rounded_down(per_round: float, rounds: int) -> None:
    assert len(times_due(per_round, rounds)) == rounds * int(per_round)


@pytest.mark.parametrize("every", [2, 2.5, 16])
def test_fractional_exchange_rate_skips_rounds(every: float) -> None:
    assert times_due(1 / every, int(5 * every)) == [number * every for number in range(5)]


def test_no_exchanges_are_scheduled_when_disabled() -> None:
    assert times_due(0.0, 3) == []


@pytest.mark.parametrize("per_round", [0.25, 1.0])
def test_an_open_exchange_counts_as_done_until_it_fails(per_round: float) -> None:
    schedule = ExchangeSchedule(replica_at(0.6).clock)
    assert schedule.due(per_round, 0)
    assert not schedule.due(per_round, 1)
    assert schedule.due(per_round, 0)


def test_concurrent_exchanges_count_toward_the_schedule() -> None:
    schedule = ExchangeSchedule(replica_at(0.5).clock)
    assert [schedule.due(8, active) for active in range(6)] == [True] * 4 + [False] * 2


def test_exchange_never_seen_active_counts_in_the_round_in_which_it_ends() -> None:
    replica = replica_at(0.9)
    schedule = ExchangeSchedule(replica.clock)
    schedule.done()
    replica.move_to(1.1)
    schedule.done()
    schedule.done()
    replica.move_to(1.6)
    assert not schedule.due(2, 0)
    replica.move_to(2.3)
    assert schedule.due(2, 0)


def test_exchange_that_outlasts_its_round_is_not_charged_to_the_next() -> None:
    replica, ends = replica_at(), list[int]()
    schedule = ExchangeSchedule(replica.clock)
    for tick in range(500):
        replica.move_to(tick / 100)
        if not schedule.spent(800) and schedule.due(8, sum(end >= tick for end in ends)):
            schedule.begin(Terms("int4", 100, 0.5))
            ends.append(tick + 10)
        if tick in ends:
            schedule.done()
    assert len(ends) == 5 * 8
    assert schedule.codecs == ["int4"] * 8


def test_the_peer_that_uploaded_less_offers_the_next_exchange() -> None:
    replica = replica_at(0.15)
    initiator, responder = ExchangeSchedule(replica.clock), ExchangeSchedule(replica.clock)
    initiator.done(124, 66)
    responder.done(66, 124)
    assert responder.due(8, 0) and not initiator.due(8, 0)


def test_budget_overdraft_carries_over_to_later_rounds() -> None:
    replica = replica_at(0.5)
    schedule = ExchangeSchedule(replica.clock)
    schedule.spend(99)
    assert not schedule.spent(100)
    schedule.spend(201)
    found = []
    for round in range(5):
        replica.move_to(round + 0.5)
        found.append(schedule.spent(100))
    assert found == [True, True, True, False, False]  # 300, 200, 100, 0 of 100 bytes
    schedule.spend(60)
    replica.move_to(9.0)
    schedule.spend(60)
    assert not schedule.spent(100)  # unused budget does not accumulate, and used bytes are not charged twice


def test_interval_after_an_infrequent_exchange_starts_when_it_ends() -> None:
    replica = replica_at()
    schedule = ExchangeSchedule(replica.clock)
    replica.move_to(3.5)
    schedule.done()
    for rounds, due in ((3.9, False), (7.4, False), (7.5, True)):
        replica.move_to(rounds)
        assert schedule.due(0.25, 0) == due


def test_schedule_resets_after_a_rollback() -> None:
    """As after catching up from a donor that is ahead, and then loading an older checkpoint."""
    replica = replica_at(7.6)
    schedule = ExchangeSchedule(replica.clock)
    schedule.done()
    schedule.spend(100)
    assert schedule.spent(100)
    replica.move_to(2.6)
    assert not schedule.spent(100)
    assert schedule.due(1, 0)


def test_due_times_follow_the_training_pace() -> None:
    assert ExchangeSchedule(replica_at(**UNTIMED).clock).rounds_in(150.0) == 0
    schedule = ExchangeSchedule(replica_at(0.75, round_seconds=60.0).clock)
    assert (schedule.left_s, schedule.rounds_in(150.0)) == (15.0, 2)
    for step_s, compute_ms in ((0.5, 2000), (1e6, MAX_COMPUTE_MS)):
        replica = replica_at()
        replica.now_s = step_s
        replica.step()
        assert ExchangeSchedule(replica.clock).compute_ms == compute_ms


def test_rare_exchanges_continue_after_a_rollback() -> None:
    replica = replica_at()
    schedule = ExchangeSchedule(replica.clock)
    replica.move_to(500.0)
    schedule.done()
    replica.move_to(100.0)
    assert schedule.due(0.25, 0)
