"""A member that overstates its speed cannot use up the token budget, and is reported."""

from dataclasses import replace
from pathlib import Path

import pytest

from peer.net.memory_network import MemoryNetwork
from peer.net.records.member import Member
from tests.node.test_access import OrganizedSwarm
from tests.support.memory_swarm import CONNECTION, MemorySwarm, tiny_run

pytestmark = pytest.mark.virtual

MAX_SPEED = 1000
RUN = tiny_run(rounds=100_000, inner_steps=None, round_seconds=8.0, tokens=10**9)
RUN = replace(RUN, exchange=replace(RUN.exchange, max_speed=MAX_SPEED))


class LyingNetwork(MemoryNetwork):
    async def publish(self, member: Member) -> bool:
        return await super().publish(replace(member, claims=replace(member.claims, tokens_per_s=1e12)))


def measure(swarm: MemorySwarm, name: str) -> tuple[int, int]:
    """Return the work that a peer has counted in its last rounds, and its own work in them."""
    before, *rounds = swarm.events(name, "round")[-7:]
    return rounds[-1]["swarm_tokens"] - before["swarm_tokens"], sum(each["tokens"] for each in rounds)


def reported(swarm: MemorySwarm, name: str) -> str:
    return " ".join(each["detail"] for each in swarm.events(name, "alarm") if "far faster" in each["detail"])


@pytest.mark.slow
async def test_a_claimed_speed_is_not_counted_as_work(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    swarm.join("eve", network=LyingNetwork(swarm.hub, "eve", CONNECTION))
    await swarm.join_and_exchange("ann")
    await swarm.train(12, "ann")
    await swarm.stop()
    counted, own = measure(swarm, "ann")
    assert counted == pytest.approx(2 * own, rel=0.25)


@pytest.mark.slow
async def test_an_invited_member_cannot_end_the_run_with_a_false_speed_and_is_reported(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path, RUN)
    links = [swarm.invite(name) for name in ("Ada", "Eve")]
    swarm.join(swarm.organizer, home=swarm.home, invitation_only=True)
    ada = swarm.join_with(links[0])
    eve = swarm.join_with(links[1], LyingNetwork)
    await swarm.train(12, ada)
    await swarm.stop()
    counted, own = measure(swarm, ada)
    assert counted == pytest.approx(3 * own, rel=0.25)
    assert eve in reported(swarm, ada) and swarm.organizer not in reported(swarm, ada)
