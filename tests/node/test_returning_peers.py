"""Peers that return or join find the furthest model, even if a faulty member has spoiled it while they were away."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn

import peer
from peer.net.memory_network import MemoryNetwork
from peer.net.records.member import Member
from peer.run.definition import ExchangeConfig, OuterConfig
from peer.system import runtime
from tests.node.auxiliary_swarm import SERVERS, AuxiliarySwarm
from tests.support.false_claims import claim

pytestmark = pytest.mark.virtual

SERVER = SERVERS[0]
ROUND_S, STEP_S, LAG = 20.0, 5.0, 2
RUN = peer.Run(
    "night",
    rounds=1000,
    round_seconds=ROUND_S,
    exchange=ExchangeConfig(per_round=4, codec="none", max_lag=LAG),
    outer=OuterConfig(gain=1.0),
)


class Volunteers(AuxiliarySwarm):
    """Members whose loss falls slowly from 4 to 3 as their weights go from 0 to 1."""

    size = 256

    def arrive(self, *names: str, up_bits_per_s: float = 1e9) -> None:
        for name in names:
            self._start(name, partial(self._train, name), up_bits_per_s, {})

    async def leave(self, *names: str) -> None:
        await asyncio.gather(*(self.peers[each].stop() for each in names))

    def round(self, name: str) -> int:
        return self.node(name).replica.status.round

    def _train(self, name: str, swarm: peer.Swarm, frozen: bool = False) -> None:
        weights = nn.Parameter(torch.zeros(self.size))
        inner = torch.optim.SGD([weights], lr=0.005)
        model = nn.ParameterDict({"w": weights})
        optimizer = peer.Optimizer(swarm, model, inner, eval_fn=lambda: 3 + (weights - 1).square().mean())
        while not optimizer.finished:
            runtime.sleep(STEP_S)
            weights.grad = weights.detach() - 1
            optimizer.step()


@asynccontextmanager
async def volunteers(folder: Path, run: peer.Run = RUN) -> AsyncIterator[Volunteers]:
    """Yield the swarm of a run that was signed much longer ago than it lasts."""
    swarm = Volunteers(folder, run)
    await asyncio.sleep(1e6)
    try:
        yield swarm
    finally:
        await swarm.stop()


async def spend_an_evening(swarm: Volunteers) -> None:
    """Let "ann" leave early, and "ben" and "cat" later. Then "eve" is alone with the auxiliary peer."""
    swarm.start_server()
    swarm.arrive("ann", "ben", "cat")
    await swarm.train(3, "ann")
    await swarm.leave("ann")
    await swarm.train(12, "ben")
    await swarm.leave("ben", "cat")
    await asyncio.sleep(10 * ROUND_S)
    swarm.arrive("eve")
    await swarm.until(lambda: swarm.events("eve", "start"))


@pytest.mark.slow
@pytest.mark.parametrize("lead", [0, 8], ids=["by deltas", "by a download"])
async def test_an_auxiliary_peer_gives_up_a_model_that_a_faulty_member_has_ruined(tmp_path: Path, lead: int) -> None:
    async with volunteers(tmp_path) as swarm:
        await spend_an_evening(swarm)
        evening = float(swarm.weights(SERVER).mean())
        eve = swarm.node("eve").replica
        await swarm.between_steps("eve", lambda state: claim(eve, state.round + lead, state.tokens + 10 * lead))
        async with asyncio.timeout(100 * ROUND_S):
            while swarm.weights(SERVER).mean() > -2:
                swarm.weights("eve").copy_(swarm.weights(SERVER) - (3 if lead else 0.1))
                await asyncio.sleep(1)
        await swarm.leave("eve")
        swarm.arrive("ben")
        await swarm.train(6, "ben")
        assert [each["reason"] for each in swarm.peers["ben"].events("state-decision")] == ["worse"]
        assert swarm.events(SERVER, "state-decision")[-1]["reason"] == "rejected"
        assert swarm.weights("ben").mean() > evening and swarm.weights(SERVER).mean() > evening


@pytest.mark.slow
async def test_the_round_of_an_auxiliary_peer_that_cannot_exchange_advances_only_by_downloads(tmp_path: Path) -> None:
    async with volunteers(tmp_path) as swarm:
        swarm.start_server(max_jobs=0)
        swarm.arrive("ann", "ben")
        await swarm.train(10, "ann")
        assert swarm.round(SERVER) == swarm.events(SERVER, "state-decision")[-1]["round"] >= 10 - LAG - 2


@pytest.mark.slow
async def test_a_peer_is_told_of_a_further_model_that_is_offline_and_stops_for_it(tmp_path: Path) -> None:
    async with volunteers(tmp_path) as swarm:
        swarm.arrive("ann", "ben")
        await swarm.train(1, "ben")
        await swarm.leave("ben")
        await swarm.train(12, "ann")
        await swarm.leave("ann")
        await asyncio.sleep(8 * 3600)
        swarm.arrive("ben")
        await asyncio.sleep(60)
        ben = swarm.peers["ben"]
        (alarm,) = ben.alarms("further-model-offline")
        assert "ann" in alarm["detail"] and "come online" in alarm["detail"]
        swarm.arrive("ann")
        await asyncio.sleep(60)
        assert abs(swarm.round("ben") - swarm.round("ann")) <= 1 and swarm.round("ann") > 13
        assert "syncing" in [each["phase"] for each in ben.events("activity")]
        assert not ben.alarms("further-model-offline")[-1]["on"] and not swarm.events("ann", "alarm")


@pytest.mark.slow
async def test_a_long_download_does_not_make_its_donor_look_offline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def last_records(network: MemoryNetwork, run_id: str) -> list[Member]:
        """Return records that are as old as those of a real bootstrap node may be."""
        return [replace(each, expires_s=each.expires_s - 100) for each in await current_records(network, run_id)]

    current_records = MemoryNetwork.last_records
    monkeypatch.setattr(MemoryNetwork, "last_records", last_records)
    async with volunteers(tmp_path) as swarm:
        swarm.size = 50_000
        swarm.arrive("ann", "ben")
        await swarm.train(1, "ben")
        await swarm.leave("ben")
        await swarm.train(12, "ann")
        swarm.connect("ann", 1e4)
        began_s = runtime.monotonic()
        decisions = len(swarm.events("ben", "state-decision"))
        swarm.arrive("ben")
        await swarm.until(lambda: swarm.events("ben", "state-decision")[decisions:])
        assert runtime.monotonic() - began_s > 60
        assert not swarm.peers["ben"].alarms("further-model-offline")


@pytest.mark.slow
async def test_a_joiner_and_a_peer_that_was_away_briefly_end_with_the_others(tmp_path: Path) -> None:
    round_s = 120.0
    async with volunteers(tmp_path, replace(RUN, rounds=5, round_seconds=round_s)) as swarm:
        swarm.arrive("ann", "ben")
        await swarm.train(1, "ben")
        await swarm.leave("ben")
        await asyncio.sleep(1.8 * round_s)
        swarm.arrive("ben", "cat")
        await swarm.end()
        ends_s = [swarm.events(name, "round")[-1]["at_s"] for name in swarm.peers]
        assert max(ends_s) - min(ends_s) < round_s / 6


@pytest.mark.slow
async def test_thirty_peers_get_one_model_from_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.statesync.blocks.BLOCK_ELEMENTS", 4)
    run = replace(RUN, round_seconds=60.0, exchange=ExchangeConfig(per_round=0))
    up_bits_per_s = 300.0
    async with volunteers(tmp_path, run) as swarm:
        swarm.arrive("first", up_bits_per_s=up_bits_per_s)
        await swarm.train(2, "first")
        began_s = runtime.monotonic()
        names = [f"peer{number}" for number in range(30)]
        swarm.arrive(*names, up_bits_per_s=up_bits_per_s)
        await swarm.until(lambda: all(swarm.events(name, "start") for name in names))
        assert {swarm.events(name, "start")[0]["how"] for name in names} == {"caught-up"}
        size_bytes = min(each["size_bytes"] for name in names for each in swarm.events(name, "state-sync"))
        downloads = (runtime.monotonic() - began_s) / (8 * size_bytes / up_bits_per_s)
        assert downloads < 8  # The first holder alone would need thirty.
