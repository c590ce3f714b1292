"""Peers whose speeds differ up to a thousandfold agree on the count, and keep the model with the most work."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

import peer
from peer.progress.validation import Validation
from peer.run.definition import ExchangeConfig
from tests.node.worker import ROUND_S, RUN, Worker
from tests.support.false_claims import claim
from tests.support.memory_swarm import MemorySwarm, tiny_run

pytestmark = pytest.mark.virtual

NON_IID = replace(RUN, exchange=replace(RUN.exchange, non_iid=True))
slow = pytest.mark.slow


def work_of(*workers: Worker) -> int:
    return sum(each.batch * each.steps for each in workers)


def alarms_of(swarm: MemorySwarm) -> set[str]:
    return {each["what"] for name in swarm.peers for each in swarm.events(name, "alarm")}


@pytest.mark.slow
async def test_two_gpus_take_turns_beside_a_weak_machine_that_stays_on(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    box = Worker(swarm, "box")
    shifts = []
    for name, rounds in (("ann", 30), ("ben", 30), ("ann", 5)):
        shifts.append(Worker(swarm, name, 1000))
        await asyncio.sleep(rounds * ROUND_S)
        await shifts[-1].stop()
    await swarm.stop()
    assert shifts[0].trained < shifts[1].trained < shifts[2].trained
    assert 0.8 * work_of(box, *shifts) < shifts[2].count <= work_of(box, *shifts)
    assert not box.adoptions and not alarms_of(swarm)


@pytest.mark.slow
async def test_a_server_and_three_pcs_spend_one_budget(tmp_path: Path) -> None:
    batch = 1000
    budget = 80 * batch
    swarm = MemorySwarm(tmp_path, replace(RUN, tokens=budget))
    # With exactly equal steps, the same two pairs would take this model's only slice after every step.
    steps_s = {"ann": 2.03, "ben": 2.06, "cat": 2.09}
    workers = [Worker(swarm, "server", batch), *(Worker(swarm, name, step_s=each) for name, each in steps_s.items())]
    assert all((await swarm.end()).values())
    assert all(budget <= each.count <= work_of(*workers) < 1.1 * budget for each in workers)
    assert not alarms_of(swarm)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "step_s"),
    [
        (RUN, 10.0),
        (replace(RUN, round_seconds=None, inner_steps=4), 1.0),
    ],
)
async def test_a_joiner_whose_evaluation_outlasts_rounds_downloads_once(
    tmp_path: Path, run: peer.Run, step_s: float
) -> None:
    swarm = MemorySwarm(tmp_path, replace(run, tokens=int(600 / step_s)))
    ann = Worker(swarm, "ann", step_s=step_s, eval_s=5 * ROUND_S)
    await asyncio.sleep(100)
    ben = Worker(swarm, "ben", step_s=step_s, eval_s=5 * ROUND_S)
    assert all((await swarm.end()).values())
    assert (ann.adoptions, ben.adoptions) == ([], ["untrained"])
    assert ann.count == pytest.approx(work_of(ann, ben), abs=2) and ben.steps > ann.steps / 3


KINDS_OF_RUN = [
    pytest.param(RUN, 0.0, id="eval_fn", marks=slow),
    pytest.param(RUN, None, id="no eval_fn"),
    pytest.param(NON_IID, 0.0, id="non_iid", marks=slow),
]


@pytest.mark.parametrize(("run", "eval_s"), KINDS_OF_RUN)
async def test_the_fork_with_more_work_wins_against_a_majority_that_is_told_so(
    tmp_path: Path, run: peer.Run, eval_s: float | None
) -> None:
    swarm = MemorySwarm(tmp_path, run)
    server = Worker(swarm, "server", 100, eval_s=eval_s)
    others = [Worker(swarm, name, eval_s=eval_s) for name in ("ann", "ben", "cat")]
    await asyncio.sleep(5 * ROUND_S)
    swarm.hub.partition(["server"])
    await asyncio.sleep(30 * ROUND_S)
    trained = server.trained
    swarm.hub.partition()
    await asyncio.sleep(12 * ROUND_S)
    await swarm.stop()
    assert not server.adoptions
    for each in others:
        assert each.adoptions == ["more-work"] and each.alarms("model-replaced") and each.trained > trained


@pytest.mark.parametrize("rounds_back", [0, pytest.param(15, marks=slow)])
async def test_a_ruined_model_with_more_work_does_not_replace_that_of_peers_that_measure_it(
    tmp_path: Path, rounds_back: int
) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    *honest, eve = (Worker(swarm, name, 100, eval_s=0.0) for name in ("ann", "ben", "eve"))
    await eve.reach(20)
    liar = swarm.node("eve").replica
    trained = honest[0].trained
    with swarm.node("eve").averager.suspend():  # It keeps its own model, and only serves it.
        for _ in range(30):
            eve.weight.data.fill_(-2.0)
            await swarm.between_steps(
                "eve", lambda state: claim(liar, honest[0].round - rounds_back, state.tokens + 10**5)
            )
    await swarm.stop()
    assert all(not each.adoptions and each.trained > trained for each in honest)


@pytest.mark.slow
async def test_a_stale_loss_does_not_separate_partners(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann, ben = Worker(swarm, "ann"), Worker(swarm, "ben")
    await ann.reach(16)
    swarm.node("ann").replica.state.validation = Validation(2.689, 8, "shared")
    swarm.node("ben").replica.state.validation = Validation(0.916, 16, "shared")
    await ann.reach(26)
    await swarm.stop()
    assert ann.events("exchange")[-1]["round"] >= 24 and not ann.events("state-sync") + ben.events("state-sync")


@slow
async def test_a_peer_above_max_speed_is_undercounted_by_all_and_named_with_the_cure(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, tokens=600, exchange=replace(RUN.exchange, max_speed=5)))
    ann, server = Worker(swarm, "ann"), Worker(swarm, "server", 1000)
    assert all((await swarm.end()).values())
    assert server.count == pytest.approx(ann.steps + 5 * server.step_s * server.steps, rel=0.15)
    assert "--max-speed" in ann.alarms("distrust")[0]["detail"] and not ann.adoptions


@slow
async def test_slow_peers_follow_a_server_on_a_language_model_instead_of_refusing_it(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=16, inner_steps=None, round_seconds=8.0, exchange=RUN.exchange))
    swarm.step_s |= {"server": 0.16, **dict.fromkeys(("ann", "ben", "cat", "dan"), 4.0)}
    for name in list(swarm.step_s):
        swarm.join(name)
    assert {each.verdict for each in (await swarm.end()).values()} == {"one-model"}
    best = min(each["loss"] for each in swarm.events("server", "validation"))
    assert swarm.events("ann", "validation")[-1]["loss"] < 1.03 * best and not alarms_of(swarm)


@pytest.mark.slow
async def test_a_peer_with_more_work_keeps_it_after_the_end_and_is_told_how_to_extend_the_run(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=20))
    server = Worker(swarm, "server", 100)
    await server.reach(10)
    await server.stop()
    swarm.hub.records.clear()  # The public node has lost them, so nobody warns the laptop.
    assert await Worker(swarm, "laptop").result
    swarm.messages.clear()
    server = Worker(swarm, "server", 100)
    assert not await server.result and not server.adoptions and server.count >= 3000
    assert any("--rounds 21" in each for each in swarm.messages)


@pytest.mark.parametrize("gpus", [1, pytest.param(3, marks=slow)])
async def test_fast_peers_that_return_keep_the_work_that_only_a_laptop_holds(tmp_path: Path, gpus: int) -> None:
    """They are away for less than `max_lag` rounds, so they average, first with each other."""
    swarm = MemorySwarm(tmp_path, replace(RUN, round_seconds=20.0, exchange=ExchangeConfig()))
    names = [f"gpu{index}" for index in range(gpus)]
    returning = [Worker(swarm, name, 100) for name in names]
    leaving = Worker(swarm, "gone", 100)
    laptop = Worker(swarm, "laptop")
    await laptop.reach(3)
    await asyncio.gather(*(each.stop() for each in returning))
    left = returning[0].trained
    await asyncio.sleep(90)
    await leaving.stop()
    lead = laptop.trained - left
    returning = [Worker(swarm, name, 100) for name in names]
    await asyncio.sleep(20)
    await swarm.stop()
    for each in returning:
        own_progress = each.steps * 2e-3 * (1 - left - lead)
        assert not each.adoptions and each.count > work_of(leaving)
        assert 0.75 < (each.trained - own_progress - left) / lead < 1.25


@slow
async def test_the_sides_of_a_partition_have_the_share_in_the_model_that_they_have_in_the_count(tmp_path: Path) -> None:
    """The fast peer has 86 % of the work, but only 52 % of the work weights."""
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=12, round_seconds=20.0))
    fast = Worker(swarm, "fast", 30)
    others = [Worker(swarm, f"slow{index}") for index in range(5)]
    await asyncio.sleep(1)
    swarm.hub.partition(["fast"])
    await asyncio.sleep(239)
    ahead, behind = fast.trained, others[0].trained
    swarm.hub.partition()
    assert all((await swarm.end()).values())
    share = (fast.trained - behind) / (ahead - behind)
    assert not fast.adoptions and share > work_of(fast) / work_of(fast, *others) - 0.1
