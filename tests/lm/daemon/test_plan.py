"""What a daemon reports about its plan, and about the worth of its swarm."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from peer.lm.export.loading import checkpoint_weights
from peer.monitoring.dashboard.overview import lines
from peer.monitoring.status import read_status
from peer.run.forecast import Forecast, Machine
from peer.system.home import Home
from tests.support.memory_swarm import MemorySwarm, tiny_run


@pytest.mark.slow
@pytest.mark.virtual
async def test_the_log_and_the_status_show_a_forecast_once_there_are_partners(tmp_path: Path) -> None:
    def forecasts() -> list[str]:
        return [line for line in swarm.messages if "forecast: " in line]

    swarm = MemorySwarm(tmp_path, tiny_run(rounds=10**6, inner_steps=8))
    swarm.join("ann")
    await swarm.train(2, "ann")
    assert not forecasts()
    swarm.join("ben")
    await swarm.until(lambda: len(forecasts()) == 2)
    await swarm.train(3, "ann", "ben")
    rows = dict(lines(read_status(Home(tmp_path / "ann"))))
    await swarm.stop()
    assert len(forecasts()) == 2
    # In so long a run, two equal peers are worth two machines.
    for text in (rows["forecast"], *forecasts()):
        assert "worth about 2.0 of its fastest machine, and would be worth 4.0 with twice the peers" in text
        assert "an estimate from small models" in text

    rounds = swarm.events("ann", "round")
    sent_bits = sum(each["sent_bits_per_s"] * each["seconds"] for each in rounds)
    assert sent_bits == pytest.approx(8 * rounds[-1]["bytes_sent"], rel=0.01)
    assert sent_bits > 0


def test_a_swarm_that_is_worth_less_than_one_machine_gets_advice() -> None:
    slow, fast = (Forecast.of([Machine(1.0, sweep_s, count=3)], max_s=100.0) for sweep_s in (100.0, 0.1))
    assert slow.speedup < 1 and "--max-upload" in slow.advice and not fast.advice


@pytest.mark.virtual
async def test_the_plan_shows_steps_and_held_out_data_and_warns_of_a_short_run(tmp_path: Path) -> None:
    run = tiny_run()
    swarm = MemorySwarm(tmp_path, tiny_run(tokens=2 * run.tokens_per_step))
    swarm.join("ann")
    await swarm.until(lambda: any("only 2 steps" in line for line in swarm.messages))
    await swarm.stop()
    (plan,) = (line for line in swarm.messages if "plan:" in line)
    assert re.search(r"steps +2 in all", plan) and re.search(r"held out \d", plan)


@pytest.mark.virtual
async def test_an_export_says_whether_the_peers_have_agreed_on_its_model(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, run := tiny_run(rounds=6))
    for name in ("ann", "ben"):
        swarm.join(name)
    await swarm.until(lambda: swarm.events("ann", "stop") and swarm.events("ben", "stop"))
    await swarm.stop()
    home = Home(tmp_path / "ann")
    assert checkpoint_weights(home, run).origin == "the model on which the peers ended"
    home.events.unlink()
    assert checkpoint_weights(home, run).origin == "a checkpoint of one peer"
