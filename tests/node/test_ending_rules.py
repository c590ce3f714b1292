"""`peer.node.ending`, step by step: which final models still vote, and how long a peer waits."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

import peer
from peer.membership.member_list import MemberList
from peer.membership.quorum import ABSENCE_S
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.records.liveness import LIFE_S, greatest_age_s
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary
from peer.node.ending import MIN_INTERVAL_S, MIN_PATIENCE_S
from peer.progress.fingerprint import SIZE, Fingerprint
from peer.progress.stage import Stage
from peer.run.amendment import Amendment, Rollback
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script

pytestmark = pytest.mark.virtual

RUN = peer.Run("ending", rounds=12, round_seconds=2)
FINAL = StateSummary(stage=Stage.FINAL, fingerprint=Fingerprint((1.0,) * SIZE, (0.0,) * SIZE))


def publish(
    hub: MemoryHub, summary: StateSummary, has_left: bool = False, life_s: float = LIFE_S, name: str = "ben"
) -> None:
    addresses = () if has_left else (f"{name}:1",)
    record = Member(RUN.run_id, name, addresses, summary.round, 0, hub.now() + life_s, Claims(state=summary))
    hub.records[RUN.run_id, name] = record


async def test_silence_counts_only_while_this_peer_is_awake_and_reaches_the_public_node() -> None:
    async def is_remembered_after(seconds: float) -> bool:
        for _ in range(int(seconds / 5)):
            await members.refresh()
            await asyncio.sleep(5)
        return "ben" in members.quorum.known

    hub = MemoryHub()
    await (network := MemoryNetwork(hub, "ann")).start(lambda stream: stream.close())
    members = MemberList(network, RUN)
    publish(hub, StateSummary())
    assert await is_remembered_after(ABSENCE_S / 2)
    await asyncio.sleep(10 * ABSENCE_S)
    assert await is_remembered_after(10)
    hub.partition(["ann"])
    assert await is_remembered_after(10 * ABSENCE_S)
    hub.partition()
    assert await is_remembered_after(ABSENCE_S / 2)
    assert not await is_remembered_after(ABSENCE_S / 2)


@pytest.mark.slow
@pytest.mark.parametrize(("round", "is_one_model"), [(6, True), (11, True), (12, False)])
async def test_a_final_model_is_binding_unless_it_is_from_before_the_end_that_this_peer_has_reached(
    tmp_path: Path, round: int, is_one_model: bool
) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    await ann.reach(1)
    publish(swarm.hub, replace(FINAL, round=round), has_left=True)
    assert await ann.result == is_one_model


async def test_a_member_whose_loop_has_ended_early_is_forgotten_by_a_peer_that_trains_on(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    await ann.reach(1)
    publish(swarm.hub, replace(FINAL, round=RUN.rounds - 1), has_left=True, life_s=8.0)
    assert await ann.result


async def test_a_rollback_voids_the_final_models_before_it_and_withholds_the_verdict(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    await ann.reach(1)
    publish(swarm.hub, replace(FINAL, round=RUN.rounds), has_left=True)
    await ann.reach(6)
    members = ann.swarm.node.members
    assert "ben" in members.quorum.known
    members.amendments.current = Amendment(7, rollback=Rollback(7, 1, "0" * 64))
    ordered_s = runtime.monotonic()
    assert not await ann.result
    assert runtime.monotonic() - ordered_s > MIN_PATIENCE_S  # It has waited for the weights.
    assert not members.quorum.known and ann.verdict == "unconfirmed"


@pytest.mark.slow
@pytest.mark.parametrize("round_s", [20, 10_000])
async def test_a_peer_waits_for_a_partner_only_while_that_partner_completes_rounds(
    tmp_path: Path, round_s: int
) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    await ann.reach(RUN.rounds - 4)
    began_s = runtime.monotonic()
    assert ann.swarm.node.components is not None
    while ann.swarm.node.components.replica.stage < Stage.UNCONFIRMED:
        publish(
            swarm.hub,
            StateSummary(min(RUN.rounds - 1, RUN.rounds - 5 + int((runtime.monotonic() - began_s) / round_s))),
        )
        await asyncio.sleep(1)
    assert swarm.hub.records[RUN.run_id, "ann"].summary.stage is Stage.UNCONFIRMED  # Its vote is published at once.
    last_round_s = 4 * round_s if round_s < MIN_PATIENCE_S else 8
    assert MIN_PATIENCE_S <= runtime.monotonic() - began_s - last_round_s <= 3 * MIN_PATIENCE_S
    await ann.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("others", "after"),
    [
        pytest.param((11, 11), StateSummary(9), id="the slowest"),
        pytest.param((8, 8), StateSummary(11), id="the fastest"),
        pytest.param((8, 11), StateSummary(10), id="one in between"),
        pytest.param((11, 11), StateSummary(RUN.rounds, stage=Stage.ENDED), id="the last round"),
    ],
)
async def test_each_round_of_each_partner_postpones_the_deadline(
    tmp_path: Path, others: tuple[int, int], after: StateSummary
) -> None:
    async def show_for(seconds: float, ben: StateSummary) -> None:
        for _ in range(int(seconds)):
            publish(swarm.hub, ben)
            for name, round in zip(("cat", "dan"), others, strict=True):
                publish(swarm.hub, StateSummary(round), name=name)
            await asyncio.sleep(1)

    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    await ann.reach(RUN.rounds - 2)
    await show_for(MIN_PATIENCE_S, StateSummary(after.round - 1))
    await show_for(MIN_PATIENCE_S, after)
    assert swarm.node("ann").replica.stage is Stage.ENDED
    await ann.stop()


async def test_a_restarted_peer_remembers_the_members_that_may_vote(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    await ann.reach(1)
    publish(swarm.hub, StateSummary(1))
    await ann.reach(6)
    await ann.stop()
    swarm.hub.records.clear()
    ann = Script(swarm, "ann")
    await ann.reach(7)
    assert "ben" in ann.swarm.node.members.quorum.known
    await ann.stop()


async def test_a_model_with_more_work_that_goes_offline_in_the_last_round_withholds_the_verdict(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    await ann.reach(RUN.rounds - 1)
    own = swarm.node("ann").replica.summary
    publish(swarm.hub, replace(own, tokens=2 * own.tokens, recent_tokens=0), has_left=True)
    assert not await ann.result
    assert ann.verdict == "unconfirmed"


async def test_a_peer_with_a_verdict_stays_until_a_member_that_has_none_could_have_answered(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    await ann.reach(RUN.rounds - 2)
    undecided_s = 0.0
    while not ann.result.done():
        publish(swarm.hub, StateSummary(RUN.rounds - 1))
        if swarm.hub.records[RUN.run_id, "ann"].summary.stage < Stage.UNCONFIRMED:
            undecided_s = runtime.monotonic()
        await asyncio.sleep(0.1)
    # This peer's record has to reach the member, which then measures its model and sends its own record.
    answer_s = greatest_age_s(2) + MIN_INTERVAL_S + greatest_age_s(2)
    assert answer_s <= runtime.monotonic() - undecided_s <= 2 * answer_s
