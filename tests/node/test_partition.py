"""A partition does not hold up training, and a daemon that stays cut off until the end confirms no model."""

from pathlib import Path

import pytest

from tests.support.memory_swarm import MemorySwarm, tiny_run

pytestmark = [pytest.mark.virtual, pytest.mark.slow]

EXPECTED_REASONS = {
    *("silent", "lost", "unreachable", "in-doubt"),
    *("backoff", "alone", "busy", "budget", "stopping"),
    "lag",  # using records from before the partition
}


async def test_training_does_not_wait_during_a_partition_that_outlasts_the_records(tmp_path: Path) -> None:
    halves = ("ann", "ben"), ("cat", "dan")
    names = halves[0] + halves[1]
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=100_000))
    await swarm.join_and_exchange(*names)
    await swarm.train(2, *names)
    began = {name: len(swarm.events(name)) for name in names}
    swarm.hub.partition(*halves)
    await swarm.until(lambda: all(swarm.events(name, "round")[-1]["peers"] == 1 for name in names))
    healed = {name: len(swarm.events(name, "exchange")) for name in names}
    swarm.hub.partition()

    def has_crossed(name: str) -> bool:
        other_half = halves[name in halves[0]]
        return any(each["partner"] in other_half for each in swarm.events(name, "exchange")[healed[name] :])

    await swarm.until(lambda: all(map(has_crossed, names)))
    since = [event for name in names for event in swarm.events(name)[began[name] :]]
    assert max(each["stall_s"] / each["seconds"] for each in since if each["event"] == "round") < 0.5
    assert {each["reason"] for each in since if each["event"] == "skip"} <= EXPECTED_REASONS
    await swarm.stop()


async def test_a_daemon_that_is_cut_off_at_the_end_says_what_to_do(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=10, peers=2))
    await swarm.join_and_exchange("ann", "ben")
    await swarm.train(1, "ann")  # She answers offers before she has read his record.
    swarm.hub.public_node = "a node that is down"
    await swarm.peers["ben"].crash()
    assert (await swarm.peers["ann"].result).verdict == "unconfirmed"
    assert any("run the same command again" in message for message in swarm.messages)
