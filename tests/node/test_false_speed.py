"""A member that overstates its speed cannot use up the token budget, and one that is really fast is believed."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

import peer
from peer.net.memory_network import MemoryNetwork
from peer.net.records.member import Member
from peer.net.records.token_count import MAX_SPEED_RATIO
from peer.system import runtime
from tests.node.test_access import OrganizedSwarm
from tests.support.memory_swarm import CONNECTION, MemorySwarm, tiny_run
from tests.support.script import Script

pytestmark = pytest.mark.virtual

MAX_SPEED = 1000
RUN = tiny_run(rounds=100_000, inner_steps=None, round_seconds=8.0, tokens=10**9)


class LyingNetwork(MemoryNetwork):
    async def publish(self, member: Member) -> bool:
        return await super().publish(replace(member, claims=replace(member.claims, tokens_per_s=1e12)))


def measure(swarm: MemorySwarm, name: str) -> tuple[int, int, float]:
    """Return the work that a peer has counted in its last rounds, its own work, and their duration."""
    before, *rounds = swarm.events(name, "round")[-4:]
    own, seconds = (sum(each[key] for each in rounds) for key in ("tokens", "seconds"))
    return rounds[-1]["swarm_tokens"] - before["swarm_tokens"], own, seconds


def reported(swarm: MemorySwarm, name: str) -> str:
    return " ".join(each["detail"] for each in swarm.events(name, "alarm") if "far faster" in each["detail"])


async def test_a_claimed_speed_counts_as_at_most_max_speed(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, exchange=replace(RUN.exchange, max_speed=MAX_SPEED)))
    swarm.join("eve", network=LyingNetwork(swarm.hub, "eve", CONNECTION))
    await swarm.join_and_exchange("ann")
    await swarm.train(6, "ann")
    await swarm.stop()
    counted, own, seconds = measure(swarm, "ann")
    assert 2 * own < counted <= own + 1.1 * MAX_SPEED * seconds  # An honest partner would double the count.


@pytest.mark.slow
async def test_an_invited_member_cannot_end_the_run_with_a_false_speed_and_is_reported(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path, RUN)
    links = [swarm.invite(name) for name in ("Ada", "Eve")]
    swarm.join(swarm.organizer, home=swarm.home, invitation_only=True)
    ada = swarm.join_with(links[0])
    eve = swarm.join_with(links[1], LyingNetwork)
    await swarm.train(6, ada)
    await swarm.stop()
    counted, own, _ = measure(swarm, ada)
    assert 3 * own < counted <= 1.1 * (2 + MAX_SPEED_RATIO) * own
    assert eve in reported(swarm, ada) and swarm.organizer not in reported(swarm, ada)


@pytest.mark.slow
async def test_a_peer_that_is_ten_times_as_fast_is_counted_and_not_reported(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    swarm.step_s |= {"ann": 0.4, "ben": 4.0, "cat": 4.0, "dan": 4.0}
    for name in ("ann", "ben", "cat", "dan"):
        swarm.join(name)
    await swarm.train(6, "ben")
    await swarm.stop()
    counted, own, _ = measure(swarm, "ben")
    assert counted == pytest.approx(13 * own, rel=0.1)
    assert not reported(swarm, "ben")


@pytest.mark.slow
async def test_the_last_fast_peer_is_not_reported_when_the_others_have_finished(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, peer.Run("net", rounds=1000, round_seconds=8.0))
    ann, ben, *finished = (Script(swarm, name) for name in ("ann", "ben", "cat", "dan", "eva", "fay"))
    ann.may_step = lambda: int(runtime.uptime()) % 3 == 0
    for script in (ann, ben, *finished):
        script.model = torch.nn.Linear(1, 1, bias=False)
        script.model.load_state_dict({"weight": torch.ones(1, 1)})
        script.loss_of = lambda model, _: model(torch.ones(1)).square().sum()
    for script in finished:
        script.max_steps = 10
    await ann.reach(8)
    speeds = [each.claims.tokens_per_s for each in swarm.members("ann").trainers]
    await swarm.stop()
    assert speeds.count(0.0) == len(finished)
    assert not reported(swarm, "ann")
