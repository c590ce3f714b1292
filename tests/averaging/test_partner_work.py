"""Exchanges count a partner's work in full and log it, unless the time does not allow it."""

import asyncio
from pathlib import Path

import pytest
import torch

import peer
from peer.replica.replica import Replica
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.messages import collect_messages
from tests.support.script import STEP_S, Script, take_step

pytestmark = pytest.mark.virtual

RUN = peer.Run("work", rounds=12, round_seconds=5, exchange=peer.ExchangeConfig(per_round=4, max_speed=1000))


def replica_of(script: Script) -> Replica:
    assert script.swarm.node.components is not None
    return script.swarm.node.components.replica


class Server(Script):
    """Takes steps with a thousand times the work of the others."""

    def main(self) -> bool:
        opt = peer.Optimizer(self.swarm, self.model, torch.optim.AdamW(self.model.parameters(), lr=self.lr))
        while not opt.finished:
            runtime.sleep(STEP_S)
            opt.record(work=1000)
            take_step(self.model, opt, self.loss_of(self.model, opt.progress.total_steps))
        return opt.finish()


async def start_pair(folder: Path) -> tuple[MemorySwarm, Script, Script]:
    swarm = MemorySwarm(folder, peer.create_run(RUN, folder / "organizer"))
    ann = Script(swarm, "ann")
    eve = Script(swarm, "eve")
    await swarm.until(lambda: min(ann.steps, eve.steps) > 30)
    return swarm, ann, eve


@pytest.mark.parametrize(("claim", "is_possible"), [(10**6, True), (10**12, False)])
async def test_a_leap_is_counted_and_names_the_partner_or_is_refused_by_both(
    tmp_path: Path, claim: int, is_possible: bool
) -> None:
    messages = collect_messages()
    swarm, ann, eve = await start_pair(tmp_path)
    state = replica_of(eve).state
    state.counter = state.counter.add("eve", claim)  # It counts as recent work, so the models are not forks.
    await asyncio.sleep(2)
    earlier = {name: len(swarm.events(name, "exchange")) for name in ("ann", "eve")}
    await asyncio.sleep(15)
    logged = sum(each["work"] for each in swarm.events("ann", "exchange"))
    assert logged == pytest.approx(replica_of(ann).state.counter.work_of("eve"), rel=0.01, abs=10)
    assert (logged > claim / 2) == is_possible
    assert any("with peer eve has raised the count" in each for each in messages) == is_possible
    assert all((len(swarm.events(name, "exchange")) > count) == is_possible for name, count in earlier.items())
    await swarm.stop()


async def test_a_server_that_is_a_thousand_times_faster_causes_no_warning(tmp_path: Path) -> None:
    messages = collect_messages()
    swarm = MemorySwarm(tmp_path, peer.Run("work", rounds=12, round_seconds=5))
    ann = Script(swarm, "ann")
    Script(swarm, "ben")
    await swarm.until(lambda: ann.steps > 20)
    Server(swarm, "server")
    await swarm.end()
    assert max(each["work"] for each in swarm.events("ann", "exchange")) > 100
    assert not [each for each in messages if "has raised the count" in each]
