"""What a daemon reports about its plan, and about the worth of its swarm."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest
import torch

import peer
from peer.lm.export.loading import checkpoint_weights
from peer.monitoring.dashboard.overview import lines
from peer.monitoring.status import read_status
from peer.progress.stage import Standing
from peer.replica.checkpoints import checkpoint_list
from peer.run.forecast import Forecast, Machine
from peer.system import runtime
from peer.system.home import Home
from tests.support.memory_swarm import MemorySwarm, tiny_run
from tests.support.script import Script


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
        assert re.search(r"worth.* 2\.0 .*worth 4\.0 ", text)
        assert "estimate" in text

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
@pytest.mark.slow
async def test_an_export_says_whether_the_peers_have_agreed_on_its_model(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, run := tiny_run(rounds=6))
    for name in ("ann", "ben"):
        swarm.join(name)
    await swarm.until(lambda: swarm.events("ann", "stop") and swarm.events("ben", "stop"))
    await swarm.stop()
    home = Home(tmp_path / "ann")
    assert checkpoint_weights(home, run).origin == "the model on which the peers ended"
    earliest = checkpoint_list.entries(home.path)[-1]
    assert checkpoint_weights(home, run, earliest.path.name).origin == "a checkpoint of one peer"


@pytest.mark.virtual
async def test_an_export_says_that_a_run_of_one_peer_has_ended(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, run := tiny_run(rounds=3))
    swarm.join("ann")
    await swarm.until(lambda: swarm.events("ann", "stop"))
    await swarm.stop()
    home = Home(tmp_path / "ann")
    assert checkpoint_weights(home, run).standing is Standing.ALONE
    earliest = checkpoint_list.entries(home.path)[-1]
    assert checkpoint_weights(home, run, earliest.path.name).standing is Standing.INTERIM


class TimedScript(Script):
    """Records the time at which it expects the run to end, before and after each step."""

    step_s = 2.0

    def main(self) -> bool:
        self.ends_s = list[tuple[float, float]]()
        model = torch.nn.Linear(4, 1)
        torch.nn.init.zeros_(model.weight)
        torch.nn.init.ones_(model.bias)
        opt = peer.Optimizer(self.swarm, model, torch.optim.SGD(model.parameters(), lr=0.001))
        while not opt.finished:
            for _ in range(2):
                if (left_s := opt.progress.left_s) is not None:
                    self.ends_s.append((runtime.uptime(), runtime.uptime() + left_s))
                runtime.sleep(self.step_s / 2)
            opt.zero_grad()
            model(torch.ones(4)).square().sum().backward()
            opt.step(work=100)
        return opt.finish()


@pytest.mark.virtual
@pytest.mark.parametrize(
    ("length", "fast_peers"),
    [
        ({"rounds": 25, "round_seconds": 20.0}, 0),
        ({"rounds": 25, "round_seconds": 20.0}, 1),
        ({"rounds": 25, "inner_steps": 10}, 1),
        ({"rounds": 1000, "round_seconds": 20.0, "tokens": 75_000}, 3),
    ],
    ids=str,
)
@pytest.mark.slow
async def test_a_slow_machine_knows_when_the_run_ends(tmp_path: Path, length: dict[str, Any], fast_peers: int) -> None:
    swarm = MemorySwarm(tmp_path, peer.Run("net", **length, exchange=peer.ExchangeConfig(per_round=1)))
    scripts = [TimedScript(swarm, f"peer {number}") for number in range(1 + fast_peers)]
    scripts[0].step_s = 60.0
    began_s = runtime.uptime()
    await swarm.until(lambda: any(each.phase == "finishing" or each.result.done() for each in scripts))
    run_s = runtime.uptime() - began_s
    await asyncio.gather(*(each.stop() for each in scripts))
    for script in scripts:
        ends_s = [end_s - began_s for time_s, end_s in script.ends_s if 0.2 < (time_s - began_s) / run_s < 0.9]
        assert len(ends_s) > 5 and ends_s == pytest.approx([run_s] * len(ends_s), rel=0.1)


@pytest.mark.virtual
async def test_the_plan_names_the_files_that_are_used_and_left_out(tmp_path: Path) -> None:
    (folder := tmp_path / "data").mkdir()
    for name in ("train.txt", "test.txt"):
        (folder / name).write_text("The tide comes in. " * 2000)
    swarm = MemorySwarm(tmp_path, tiny_run())
    swarm.join("ann", data=(str(folder),))
    await swarm.until(lambda: any("plan:" in line for line in swarm.messages))
    await swarm.stop()
    (plan,) = (line for line in swarm.messages if "plan:" in line)
    assert re.search(r"files +'train.txt'\n +left out +'test.txt'", plan)
