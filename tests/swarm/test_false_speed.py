"""A real daemon that overstates its speed cannot use up the token budget."""

from __future__ import annotations

import sys
from dataclasses import replace

import pytest

from peer.membership import member_list
from tests.support.process_swarm import PEER, ProcessSwarm

pytestmark = pytest.mark.slow

MAX_SPEED = 1000
LIAR = """
from dataclasses import replace
from peer.replica.replica import Replica
claims = Replica.claims.fget
Replica.claims = property(lambda self: replace(claims(self), tokens_per_s=1e9))
from peer.cli.main import main
main()
"""


def test_a_claimed_speed_counts_as_at_most_max_speed(swarm: ProcessSwarm) -> None:
    run = replace(swarm.manifest, inner_steps=None, round_seconds=2.0, tokens=10**9)
    swarm.run.write_text(replace(run, exchange=replace(run.exchange, max_speed=MAX_SPEED)).to_toml())
    swarm.command = [sys.executable, "-c", LIAR]
    swarm.join("eve")
    swarm.command = [PEER]
    swarm.join("ann")

    def has_read_the_claim() -> bool:
        found = member_list.read(swarm.folder / "ann" / "swarm.json")
        return found is not None and any(each.claims.tokens_per_s == 1e9 for each in found.peers)

    swarm.until(has_read_the_claim)
    first = len(swarm.events("ann", "round")) + 1
    swarm.until(lambda: len(swarm.events("ann", "round")) > first + 5)
    before, *rounds = swarm.events("ann", "round")[first:]
    counted = rounds[-1]["swarm_tokens"] - before["swarm_tokens"]
    own, seconds = (sum(each[key] for each in rounds) for key in ("tokens", "seconds"))
    assert own <= counted <= own + 1.1 * MAX_SPEED * seconds
