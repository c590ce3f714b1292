"""What a daemon reports about the worth of its swarm."""

from __future__ import annotations

from pathlib import Path

import pytest

from peer.monitoring.dashboard.overview import lines
from peer.monitoring.status import read_status
from peer.system.home import Home
from tests.support.memory_swarm import MemorySwarm, tiny_run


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
