"""A run has one final model: nobody succeeds on a second one while the public node knows the first."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

import peer
from peer.membership.member_list import MemberList
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary
from peer.progress.fingerprint import MAX_DISTANCE, SIZE, Fingerprint
from peer.progress.stage import Stage
from peer.run.access import AccessList
from peer.run.amendment import Amendment, Rollback
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script, flatten
from tests.support.small_cnn import small_cnn

pytestmark = pytest.mark.virtual

RUN = peer.Run("final", rounds=12, round_seconds=2)
ORIGIN = (0.0,) * SIZE
SUCCESS = StateSummary(RUN.rounds, stage=Stage.FINAL, fingerprint=Fingerprint((1.0,) * SIZE, ORIGIN))
NIGHT_S = 8 * 3600.0


def publish(hub: MemoryHub, name: str, summary: StateSummary, age_s: float = 0.0) -> None:
    expires_s = hub.now() + LIFE_S - age_s
    record = Member(RUN.run_id, name, (f"{name}:1",), summary.round, 0, expires_s, Claims(state=summary))
    hub.records[RUN.run_id, name] = record


def have_same_model(one: Script, other: Script) -> bool:
    return bool((one.weights - other.weights).norm() <= MAX_DISTANCE * (one.weights - flatten(small_cnn())).norm())


async def finish(scripts: list[Script]) -> list[bool]:
    async with asyncio.timeout(3600):
        return [await each.result for each in scripts]


@pytest.mark.slow
@pytest.mark.parametrize(("staying", "return_together"), [(3, True), (3, False)])
async def test_peers_that_were_cut_off_succeed_only_once_they_have_the_first_model(
    tmp_path: Path, staying: int, return_together: bool
) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    scripts = [Script(swarm, name) for name in ("ann", "ben", "cat", "dan", "eve")]
    late = [each.name for each in scripts[staying:]]
    await scripts[0].reach(5)
    swarm.hub.partition(late)
    assert await finish(scripts) == [each.name not in late for each in scripts]
    assert not have_same_model(scripts[0], scripts[-1])
    swarm.hub.partition()
    await asyncio.sleep(NIGHT_S)

    swarm.messages.clear()
    assert not any(await finish([Script(swarm, name) for name in late]))
    assert any("(ann" in each and "--serve" in each for each in swarm.messages)

    ann = Script(swarm, "ann", serve=True)
    await ann.until(lambda: ann.phase == "serving")
    for names in [late] if return_together else [[name] for name in late]:
        assert all(await finish([Script(swarm, name) for name in names]))
    assert await ann.stop()
    assert all(have_same_model(scripts[0], each) for each in swarm.peers.values() if isinstance(each, Script))


@pytest.mark.slow
async def test_a_peer_that_was_absent_does_not_finish_again_even_if_the_public_node_then_fails(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    ben = Script(swarm, "ben")
    await ben.reach(3)
    await ben.stop()
    assert await ann.result
    await asyncio.sleep(NIGHT_S)
    assert not await Script(swarm, "ben").result
    swarm.hub.records.clear()
    assert not await Script(swarm, "ben").result


@pytest.mark.slow
async def test_a_peer_that_was_paused_at_the_end_confirms_no_second_model(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    ben = Script(swarm, "ben")
    await ben.reach(RUN.rounds - 3)
    ben.home.pause()
    assert await ann.result
    await asyncio.sleep(2 * LIFE_S)
    ben.home.resume()
    assert not await ben.result and not have_same_model(ann, ben)


@pytest.mark.parametrize("serve", [False, True])
async def test_a_success_is_not_taken_back(tmp_path: Path, serve: bool) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    assert await Script(swarm, "ann").result
    for name in ("ben", "cat"):
        publish(swarm.hub, name, SUCCESS, NIGHT_S)
    ann = Script(swarm, "ann", serve=serve)
    await asyncio.sleep(LIFE_S)
    assert await ann.stop()
    assert swarm.hub.records[RUN.run_id, "ann"].summary.stage is Stage.FINAL


@pytest.mark.parametrize(
    ("summary", "amendment", "is_binding"),
    [
        pytest.param(SUCCESS, Amendment(), True, id="success"),
        pytest.param(replace(SUCCESS, stage=Stage.UNCONFIRMED), Amendment(), False, id="unconfirmed"),
        pytest.param(replace(SUCCESS, round=RUN.rounds - 1), Amendment(), False, id="loop ended early"),
        pytest.param(SUCCESS, Amendment(7, rounds=RUN.rounds + 1), False, id="extended"),
        pytest.param(SUCCESS, Amendment(7, rollback=Rollback(7, 1, "0" * 64)), False, id="rolled back"),
        pytest.param(SUCCESS, Amendment(7, AccessList(blocked=frozenset({"b" * 32}))), False, id="blocked"),
    ],
)
async def test_only_a_success_at_the_present_end_is_binding(
    summary: StateSummary, amendment: Amendment, is_binding: bool
) -> None:
    hub = MemoryHub()
    members = MemberList(MemoryNetwork(hub, "ann"), RUN)
    publish(hub, "b" * 32, StateSummary.from_wire(summary.to_wire()), NIGHT_S)
    await members.find_last_records()
    members.amendments.current = amendment
    await members.refresh()
    assert bool(members.find_finishers(StateSummary(), ORIGIN)) == is_binding


async def test_a_success_that_was_claimed_too_early_does_not_become_possible_later() -> None:
    hub = MemoryHub()
    run = replace(RUN, round_seconds=600)
    members = MemberList(MemoryNetwork(hub, "ann"), run)
    members.run_id = RUN.run_id
    members.amendments.current = Amendment(7, start_s=int(hub.now()))
    publish(hub, "eve", SUCCESS)
    await asyncio.sleep(NIGHT_S)
    publish(hub, "ben", SUCCESS)
    await members.find_last_records()
    assert list(members.find_finishers(StateSummary(), ORIGIN)) == ["ben"]
