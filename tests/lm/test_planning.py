"""The forecast, and the plan that an organizer gets before a run starts."""

from dataclasses import replace

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from docs import figures
from peer.cli.run import command
from peer.errors import ConfigError
from peer.lm import planning
from peer.lm.machines import parse_group
from peer.lm.manifest import Manifest
from peer.run.forecast import Forecast, Machine, estimate_speedup, with_auxiliary
from peer.simulation import runner
from peer.simulation.config import Grid
from peer.system.units import size

MACHINES = st.lists(st.builds(Machine, st.floats(1e-3, 1e6), st.floats(1e-3, 1e6), st.integers(1, 400)), min_size=1)
RUN = Manifest.preset("gpt-125m")


def plan_run(run: Manifest, groups: list[str]) -> planning.Plan:
    return planning.plan_run(run, list(map(parse_group, groups)))


@given(MACHINES, st.floats(1, 1e7))
def test_the_forecast_approaches_the_total_speed_as_the_upload_grows(machines: list[Machine], run_s: float) -> None:
    forecast = Forecast.of(machines, run_s)
    limit = sum(each.count * each.speed for each in machines) / max(each.speed for each in machines)
    assert 0 < forecast.speedup <= limit * (1 + 1e-9)
    assert forecast.speedup_with_more_upload >= forecast.speedup
    assert estimate_speedup([replace(each, sweep_s=1e-30) for each in machines], run_s) == pytest.approx(limit)


def test_a_fast_machine_that_hardly_ever_comes_does_not_help_the_others_to_mix() -> None:
    regulars = Machine(1.0, 10.0, count=8)
    with_visitor = estimate_speedup([regulars, Machine(4.0, 10.0, count=1e-4)], 1000.0)
    assert 4 * with_visitor == pytest.approx(estimate_speedup([regulars], 1000.0), rel=1e-3)


@pytest.mark.parametrize("sweep_s", [1e-3, 1e9])
def test_a_machine_alone_is_worth_one_at_any_bandwidth(sweep_s: float) -> None:
    assert estimate_speedup([Machine(5.0, sweep_s)], 1000.0) == 1


def test_the_forecast_warns_of_a_swarm_that_hardly_exchanges() -> None:
    assert estimate_speedup([Machine(1.0, 1.0, count=8)], run_s=12.0) < 1  # measured: far behind one peer


def test_the_plan_follows_from_the_budget_the_speeds_and_most_of_the_upload() -> None:
    plan = plan_run(RUN.with_length(36 * 10**9, None, None), ["100k@10Mbit", "8x50k@40Mbit"])
    assert (plan.peers, plan.max_speedup, plan.seconds, plan.tokens) == (9, 5, 72_000, 36e9)
    sweep_bits = 2.5 * 124e6
    assert plan.sweeps == pytest.approx((72_000 * 8e6 / sweep_bits, 72_000 * 32e6 / sweep_bits), rel=0.02)


@pytest.mark.parametrize("limits", [(5 * 10**9, None, None), (None, None, 86_400.0), (50 * 10**9, None, 86_400.0)])
def test_each_alternative_is_the_forecast_of_the_changed_swarm(limits: tuple[int | None, None, float | None]) -> None:
    now, more_peers, more_upload = (
        plan_run(RUN.with_length(*limits), [group]).forecast
        for group in ("20xRTX3060@10Mbit", "40XRTX3060@10Mbit", "20xRTX3060@20Mbit")
    )
    assert now.speedup_with_more_peers == pytest.approx(more_peers.speedup)
    assert now.speedup_with_more_upload == pytest.approx(more_upload.speedup)


def test_a_run_that_is_too_short_for_its_swarm_is_advised_against() -> None:
    advice = " ".join(plan_run(Manifest.preset("gpt-10m"), ["20xrtx4090@5Mbit"]).advice)
    assert "better alone" in advice and "--duration" in advice and "half the size" not in advice


def test_a_slow_swarm_is_stopped_by_the_last_round() -> None:
    plan = plan_run(RUN, ["2xT4@10Mbit"])
    assert plan.seconds == RUN.rounds * (RUN.round_seconds or 0)
    assert plan.tokens < (RUN.tokens or 0)


@pytest.mark.parametrize(
    ("group", "advice"),
    [
        *((each, "COUNT from 1") for each in ("rtx4090", "0xt4@1Mbit", "-2xt4@1Mbit", "1000000xt4@1Mbit")),
        *((each, "hours per day") for each in ("t4@1Mbit:0h", "t4@1Mbit:25h", "t4@1Mbit:8")),
        *((each, "choose from") for each in ("2xvoodoo@1Mbit", "2x4090@1Mbit", "2x0@1Mbit", "2x0k@1Mbit")),
        ("t4@20", "Mbit"),
    ],
)
def test_an_invalid_description_says_what_to_write(group: str, advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        plan_run(RUN, [group])


@pytest.mark.slow
def test_the_command_forecasts_twenty_mixed_gpus_by_default() -> None:
    output = CliRunner().invoke(command, ["forecast", "--duration", "2d"], catch_exceptions=False).output
    assert "20 peers" in output and "estimate" in output
    assert "an example" in output


def test_a_tiny_model_is_not_promised_an_impossible_speed() -> None:
    run = Manifest.preset("gpt-nano")
    plan = plan_run(run, ["h100@1Gbit"])
    assert plan.tokens / run.tokens_per_step / plan.seconds < 100  # steps per second


def test_an_auxiliary_peer_helps_thin_uplinks_but_not_a_swarm_that_has_fiber() -> None:
    run = Manifest.preset("gpt-720m").with_length(None, None, 86_400.0)
    thin, fiber = (plan_run(run, ["28xrtx3090@10Mbit", f"4xrtx3090@{each}"]) for each in ("10Mbit", "1Gbit"))
    assert thin.auxiliary.speedup > 1.2 * thin.forecast.speedup and "of traffic per day" in thin.advice[-1]
    assert 0.5 * 32 * 8e6 < thin.auxiliary.received_bits_per_s < 32 * 8e6
    assert not fiber.auxiliary.is_useful and "of traffic per day" not in fiber.advice[-1]


@pytest.mark.parametrize(("others", "is_needed"), [([], True), (["t4@1Gbit"], False)])
def test_shifts_need_an_auxiliary_peer_unless_a_member_stays(others: list[str], is_needed: bool) -> None:
    groups = list(map(parse_group, ["6xrtx4070@1Gbit:2h", *others]))
    advice = planning.plan_run(RUN, groups, in_shifts=True).advice[-1]
    assert ("is needed" in advice) == ("of traffic per day" in advice) == is_needed


def test_a_server_has_traffic_only_while_its_members_train() -> None:
    auxiliary = plan_run(RUN, ["30xrtx4070@5Mbit:4h"]).auxiliary
    assert size(round((1 + 4) * auxiliary.received_bits_per_s / 8 * 4 * 3600)) in str(auxiliary)


@pytest.mark.parametrize(
    ("grid", "result"),
    [
        ("speedup", "speedup + speedup_more + speedup_second + speedup_spares + speedup_large"),
        ("grids/wide", "wide"),
        ("grids/nodes", "nodes"),
    ],
)
def test_the_forecast_is_within_a_fifth_of_the_recorded_swarms(grid: str, result: str) -> None:
    recorded = figures.read_result(result)
    experiments = {each.label: each for each in Grid.load(figures.ROOT / "benchmarks" / f"{grid}.toml").experiments}
    rows = recorded["runs"] if grid == "grids/nodes" else figures.swarm_rows(recorded)
    swarms = [row for row in rows if row["algorithm"] == "peerloom"]
    forecasts = [runner.forecast(experiments[row["label"]], row["seconds_simulated"]) for row in swarms]
    errors = {row["label"]: each / row["speedup"] - 1 for row, each in zip(swarms, forecasts, strict=True)}
    assert errors and max(map(abs, errors.values())) <= 0.2


def test_an_auxiliary_peer_adds_the_more_the_heavier_it_is_and_the_sooner_it_has_the_model() -> None:
    def gain(weight: float, run_s: float) -> float:
        (served,) = with_auxiliary([Machine(1.0, 1.0, count=32)], weight, run_s)
        return 1 / served.sweep_s

    assert gain(16, 5) == 1 < gain(16, 30) < gain(16, 1000)
    assert gain(1, 1e9) == pytest.approx(2.5 * 0.9, rel=0.05)  # It saves only bits if it weighs as much as a member.
    assert gain(1, 1000) < gain(4, 1000) < gain(16, 1000)
