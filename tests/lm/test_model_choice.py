"""The scaling laws, and the choice of a preset for a swarm."""

import logging
import re
import shlex
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner

from peer.cli import join
from peer.cli.run import command
from peer.errors import ConfigError
from peer.events import TaskInfo
from peer.lm.daemon.config import Config
from peer.lm.daemon.plan import SETTLED_STEPS, ProgressReporter
from peer.lm.machines import DAY_S, parse_group
from peer.lm.manifest import Manifest
from peer.lm.model_choice import Choice, choose_model
from peer.lm.scaling_laws import CHINCHILLA, LAWS, MARIN, ModelSize, ScalingLaw
from peer.monitoring.status import Status
from peer.optimizer import Progress
from peer.run.forecast import DOWNLOAD_SWEEPS

ROOT = Path(__file__).parents[2]


def choose(days: float, *groups: str) -> Choice:
    return choose_model(list(map(parse_group, groups)), days * DAY_S)


def forecast(arguments: str) -> str:
    return CliRunner().invoke(command, ["forecast", *arguments.split()], catch_exceptions=False).output


@pytest.mark.parametrize("law", LAWS, ids=["chinchilla", "marin"])
def test_the_tokens_for_a_loss_invert_the_law(law: ScalingLaw) -> None:
    size = ModelSize(350e6, 50e6)
    assert law.tokens_for(size, law.loss(size, 7e9)) == pytest.approx(7e9)
    assert law.tokens_for(ModelSize(1e6, 0), law.loss(size, 7e9)) == np.inf


def test_chinchillas_law_is_optimal_at_about_twenty_tokens_per_parameter() -> None:
    """This is the finding of arXiv:2404.10102 for Chinchilla's budget of 70B parameters and 1.4T tokens."""
    product = 70e9 * 1.4e12
    best = min(np.geomspace(1e9, 1e12, 1000), key=lambda each: CHINCHILLA.loss(ModelSize(each, 0), product / each))
    assert product / best**2 == pytest.approx(20, rel=0.15)


@pytest.mark.parametrize(("parameters", "tokens", "loss"), [(130e6, 42e9, 3.192), (300e6, 12e9, 3.143)])
def test_marins_law_reproduces_published_runs(parameters: float, tokens: float, loss: float) -> None:
    assert MARIN.loss(ModelSize(parameters, 0), tokens) == pytest.approx(loss, abs=0.01)


@pytest.mark.slow
def test_a_week_of_the_small_model_is_worth_less_than_one_gpu_with_the_large_one() -> None:
    choice = choose(7, "8xrtx4090@20Mbit")
    small = next(each for each in choice.options if each.preset.run.model == "gpt-125m")
    assert max(small.worth) < 1 and small.is_extrapolated
    assert choice.best.preset.run.model == "gpt-720m" and not choice.best.is_extrapolated
    assert 6 < min(choice.best.worth) <= max(choice.best.worth) < 8 and not choice.is_one_machine_better


@pytest.mark.slow
@pytest.mark.parametrize("group", ["rtx3060@10Mbit", "rtx5070ti@1Mbit:3h", "rtx5060@1Gbit:8h"])
def test_one_machine_is_worth_at_most_itself(group: str) -> None:
    choice = choose(2, group)
    for law in range(len(LAWS)):
        assert max(each.worth[law] for each in choice.options) == pytest.approx(1)
    assert choice.is_one_machine_better and choice.alone == choice.best


@pytest.mark.slow
def test_eight_hours_for_three_days_equal_one_whole_day() -> None:
    evenings, day = choose(3, "8xrtx3090@20Mbit:8h"), choose(1, "8xrtx3090@20Mbit")
    for one, other in zip(evenings.options, day.options, strict=True):
        assert (one.online_s, one.tokens, *one.sweeps, *one.losses, *one.worth) == pytest.approx(
            (other.online_s, other.tokens, *other.sweeps, *other.losses, *other.worth)
        )


@pytest.mark.slow
@pytest.mark.parametrize(("shifts", "together"), [("24x{}:4h", "4x{}"), ("3x{}:4h", "{}:12h")])
def test_machines_in_shifts_equal_fewer_machines_that_stay_longer_but_for_their_downloads(
    shifts: str, together: str
) -> None:
    found = choose_model([parse_group(shifts.format("rtx3090@20Mbit"))], DAY_S, in_shifts=True).best
    expected = choose(1, together.format("rtx3090@20Mbit")).best
    training_share = found.sweeps[0] / (found.sweeps[0] + DOWNLOAD_SWEEPS)
    assert (found.online_s, found.tokens) == pytest.approx((expected.online_s, training_share * expected.tokens))
    law, size = LAWS[0], found.preset.size
    ratio = law.tokens_for(size, found.losses[0]) / law.tokens_for(size, expected.losses[0])
    assert 1 - ratio == pytest.approx(1 - training_share, rel=0.2)


@pytest.mark.slow
def test_the_recommended_run_lasts_all_day_if_the_machines_take_turns() -> None:
    assert "--duration 168h" in forecast("--duration 7d --shifts 30xrtx4070@20Mbit:4h")
    assert "--duration 28h" in forecast("--duration 7d 30xrtx4070@20Mbit:4h")


@pytest.mark.slow
def test_members_who_come_in_the_evening_count_for_less_than_those_who_stay() -> None:
    swarms = ((), ("6xrtx3090@20Mbit:6h",), ("6xrtx3090@20Mbit",))
    losses = [choose(7, "2xrtx3090@20Mbit", *each).best.losses[0] for each in swarms]
    assert losses[0] > losses[1] > losses[2]


@pytest.mark.slow
def test_a_gpu_that_is_too_small_for_a_preset_is_left_out() -> None:
    peers = {each.preset.run.model: each.peers for each in choose(7, "2xrtx4070@40Mbit", "6xrtx4060@10Mbit").options}
    assert (peers["gpt-350m"], peers["gpt-720m"]) == (8, 2)  # as in the table of docs/models.md


@pytest.mark.slow
@pytest.mark.parametrize("model", ["", "--model gpt-720m"])
def test_the_machines_that_cannot_take_part_are_counted(model: str) -> None:
    output = forecast(f"{model} --duration 14d 3xrtx5090@20Mbit 5xrtx5060@20Mbit")
    assert re.search("5 machines.*GPU memory", output) and "3 peers" in output


@pytest.mark.slow
def test_a_model_that_fits_on_no_machine_gets_no_forecast() -> None:
    with pytest.raises(ConfigError, match="fits on none"):
        forecast("--model gpt-720m 5xrtx4060@20Mbit")


@pytest.mark.slow
def test_one_evening_is_not_shortened_by_the_hours_per_day() -> None:
    evening, always = (forecast(f"--duration 4h 5xrtx4070@20Mbit{each}").splitlines() for each in (":4h", ""))
    assert evening[1:] == always[1:]


@pytest.mark.slow
@pytest.mark.parametrize("machines", ["rtx5090@20Mbit:2h 3xrtx3060@20Mbit", "--shifts 3xrtx4070@20Mbit:8h"])
def test_a_swarm_that_is_recommended_is_not_also_advised_against(machines: str) -> None:
    output = forecast(f"--duration 7d {machines}")
    assert "lowest loss" in output and "alone" not in output


@pytest.mark.slow
def test_thin_connections_make_one_machine_the_better_choice() -> None:
    assert "best machine alone: peer join" in forecast("--duration 1h rtx5090@1Mbit 3xgtx1080@1Mbit")


@pytest.mark.slow
def test_a_published_model_is_suggested_only_if_the_swarm_is_unlikely_to_beat_it() -> None:
    assert choose(1, "8xrtx3060@20Mbit").better_published
    assert choose(60, "32xh100@1Gbit").better_published is None


@pytest.mark.slow
def test_a_measured_speed_equals_a_named_gpu_with_that_speed() -> None:
    speed = parse_group("rtx3090@1Mbit").speed(123.6e6, 32 * 1024)
    named, measured = (forecast(f"8x{each}@20Mbit").splitlines() for each in ("rtx3090", f"{speed / 1000:.3f}k"))
    assert [line.split()[-4:] for line in named[2:6]] == [line.split()[-4:] for line in measured[2:6]]


@pytest.mark.slow
def test_the_documented_output_is_current_and_its_command_starts_the_recommended_run() -> None:
    output = forecast("--duration 7d 8xrtx4090@20Mbit")
    assert output in (ROOT / "docs" / "organizing.md").read_text()
    choice = next(line for line in output.splitlines() if line.startswith("choice"))
    words = shlex.split(choice.partition("peer join")[2])
    config = Config.of({key: value for key, value in join.command.make_context("join", words).params.items() if value})
    assert (config.model, config.duration) == ("gpt-720m", 7 * DAY_S)


@pytest.mark.parametrize(("tokens", "messages"), [((10**9, 3 * 10**9), 0), ((10**9, 6 * 10**11, 2 * 10**12), 1)])
def test_a_peer_says_once_that_its_run_is_far_too_long(
    tokens: tuple[int, ...], messages: int, caplog: pytest.LogCaptureFixture
) -> None:
    """A swarm that grows raises the estimate of the final number of tokens."""
    optimizer: Any = SimpleNamespace(param_groups=[], finished=False)
    swarm: Any = SimpleNamespace(info=TaskInfo(parameters=124 * 10**6))
    reporter = ProgressReporter(Config(), Manifest.preset("gpt-125m"), swarm, optimizer)
    with caplog.at_level(logging.INFO, "peer"):
        for final_work in tokens:
            optimizer.progress = Progress(1, 5000, 0.5, 1, 1, 120.0, 0.3, 10**6, None, 1e5, 0.0, 1e5, final_work, 0)
            for _ in range(SETTLED_STEPS):
                reporter.update(Status())
    assert sum("gpt-720m" in each for each in caplog.messages) == messages
