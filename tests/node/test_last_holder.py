"""The last holder of a model is told that nobody can join once it has left."""

import asyncio
from pathlib import Path

import pytest

import peer
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script


@pytest.mark.virtual
@pytest.mark.parametrize("how", ["in turn", "together", "pause"])
async def test_only_the_last_holder_is_told(tmp_path: Path, how: str) -> None:
    def was_told() -> bool:
        return any("nobody can join" in each for each in swarm.messages)

    swarm = MemorySwarm(tmp_path, peer.Run("holders", rounds=1000, round_seconds=2))
    ann = Script(swarm, "ann")
    ben = Script(swarm, "ben")
    await ann.reach(3)
    if how != "together":
        await ben.stop()
    assert not was_told()
    if how == "pause":
        ann.home.pause()
        await asyncio.sleep(10)
        assert was_told()
    await swarm.stop()
    assert was_told()
