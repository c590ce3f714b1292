"""A daemon that overstates its speed cannot use up the token budget."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from peer.core.member import Member
from peer.simulation.memory_network import MemoryNetwork
from tests.support.memory_swarm import CONNECTION, MemorySwarm, tiny_run

MAX_SPEED = 1000


class LyingNetwork(MemoryNetwork):
    async def publish(self, member: Member) -> bool:
        return await super().publish(replace(member, claims=replace(member.claims, tokens_per_s=1e9)))


@pytest.mark.virtual
async def test_a_claimed_speed_counts_as_at_most_max_speed(tmp_path: Path) -> None:
    run = tiny_run(rounds=100_000, inner_steps=None, round_seconds=8.0, tokens=10**9)
    swarm = MemorySwarm(tmp_path, replace(run, exchange=replace(run.exchange, max_speed=MAX_SPEED)))
    swarm.join("eve", network=LyingNetwork(swarm.hub, "eve", CONNECTION))
    await swarm.join_and_exchange("ann")
    await swarm.train(8, "ann")
    await swarm.stop()
    before, *rounds = swarm.events("ann", "round")[-6:]
    counted = rounds[-1]["swarm_tokens"] - before["swarm_tokens"]
    own, seconds = (sum(each[key] for each in rounds) for key in ("tokens", "seconds"))
    assert 2 * own < counted <= own + 1.1 * MAX_SPEED * seconds  # An honest partner would double the count.
