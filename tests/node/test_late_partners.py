"""A peer that is done first neither ends the run too early, nor leaves a partner that still needs it."""

import asyncio
import logging
from dataclasses import replace
from pathlib import Path

import pytest

import peer
from peer.net.memory_network import MemoryNetwork
from peer.net.records.summary import StateSummary
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Message, StateRequest
from peer.node.ending import MIN_PATIENCE_S
from peer.progress.fingerprint import MAX_DISTANCE
from peer.progress.stage import Stage
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script, flatten
from tests.support.small_cnn import batch_loss, small_cnn

pytestmark = [pytest.mark.virtual, pytest.mark.slow]

RUN = peer.Run("late", rounds=12, round_seconds=4, exchange=peer.ExchangeConfig(per_round=2))


def summary(swarm: MemorySwarm, name: str) -> StateSummary:
    return swarm.node(name).replica.summary


async def assert_one_model(*scripts: Script) -> None:
    assert all([await each.result for each in scripts])
    trained = (scripts[0].weights - flatten(small_cnn())).norm()
    assert all((each.weights - scripts[0].weights).norm() <= MAX_DISTANCE * trained for each in scripts)


async def pause(script: Script) -> None:
    script.home.pause()
    await script.until(lambda: script.phase == "paused")


async def succeed_early_during_a_pause(swarm: MemorySwarm) -> tuple[Script, Script]:
    """Let Ann's loop end while Ben is paused. She stays for a while, because an exporter has asked for her model."""
    ann, ben = Script(swarm, "ann"), Script(swarm, "ben")
    await ben.reach(1)
    await pause(ben)
    await ann.reach(3)
    await (exporter := MemoryNetwork(swarm.hub, "exporter")).start(lambda stream: stream.close())
    stream = await exporter.dial("ann:1", 1)
    await stream.send(Message(state_request=StateRequest(protocol=PROTOCOL, run_id=RUN.run_id)), 1)
    await stream.close()
    ann.max_steps = 0
    await ann.until(lambda: summary(swarm, "ann").stage is Stage.FINAL)
    return ann, ben


async def test_an_early_success_is_taken_back_for_a_partner_that_returns_with_less_work(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann, ben = await succeed_early_during_a_pause(swarm)
    ben.may_step = lambda: False
    ben.polls = True
    ben.home.resume()
    await ann.until(lambda: summary(swarm, "ann").stage is Stage.FOLLOWING)
    assert summary(swarm, "ben").tokens <= summary(swarm, "ann").tokens
    ben.may_step = lambda: True
    await assert_one_model(ann, ben)


async def test_an_early_success_is_taken_back_if_a_partner_has_trained_on_meanwhile(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann, ben = await succeed_early_during_a_pause(swarm)
    await pause(ann)
    ben.home.resume()
    await ben.reach(7)
    assert summary(swarm, "ann").stage is Stage.FINAL and summary(swarm, "ann").tokens < summary(swarm, "ben").tokens
    ann.home.resume()
    await assert_one_model(ann, ben)


async def test_an_early_majority_waits_for_a_slow_partner_that_has_not_completed_a_round(tmp_path: Path) -> None:
    def step_slowly() -> bool:
        runtime.sleep(400)
        return True

    swarm = MemorySwarm(tmp_path, replace(RUN, round_seconds=None, inner_steps=20))
    ben = Script(swarm, "ben")
    ben.may_step = step_slowly
    await asyncio.sleep(401)
    ann, cat = Script(swarm, "ann"), Script(swarm, "cat")
    ann.max_steps = cat.max_steps = 3
    await asyncio.sleep(398)
    assert ben.steps == 1 and not (ann.result.done() or cat.result.done())
    assert len(ann.events("checkpoint")) <= 1  # No success has been saved, only to be taken back.
    ben.may_step = lambda: True
    await swarm.stop()


async def test_a_peer_whose_loop_has_ended_follows_to_the_end_if_the_last_one_that_trains_vanishes(
    tmp_path: Path,
) -> None:
    """A success at an earlier round would not bind those who have reached the end."""
    swarm = MemorySwarm(tmp_path, RUN)
    ann, ben, cat = (Script(swarm, name) for name in ("ann", "ben", "cat"))
    ann.max_steps = 5
    cat.may_step = lambda: cat.round < RUN.rounds - 1
    cat.polls = True
    await ben.reach(RUN.rounds)
    await asyncio.sleep(MIN_PATIENCE_S / 3)
    assert [summary(swarm, name).round for name in swarm.peers] == [RUN.rounds - 1, RUN.rounds, RUN.rounds - 1]
    await cat.crash()
    await assert_one_model(ann, ben)
    assert ann.swarm.has_run_ended


async def test_a_peer_that_has_given_up_averages_again_if_its_partner_trains_on(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann, ben = Script(swarm, "ann"), Script(swarm, "ben")
    ann.max_steps = 5
    ben.may_step = lambda: ben.round < 3
    ben.polls = True
    await ben.reach(3)
    await ann.until(lambda: summary(swarm, "ann").stage is Stage.UNCONFIRMED)
    ben.may_step = lambda: True
    await ben.until(lambda: summary(swarm, "ann").stage is Stage.FOLLOWING)
    assert not ann.events("state-decision")  # She has not had to give up her model.
    await assert_one_model(ann, ben)


async def test_a_donor_stays_for_a_member_that_measures_its_download_until_after_the_end(tmp_path: Path) -> None:
    def evaluate() -> float:
        while is_slow and ben.events("state-sync"):
            runtime.sleep(1)
        return float(batch_loss(ben.model, 0))

    is_slow = True
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=18))
    ann, ben = Script(swarm, "ann"), Script(swarm, "ben")
    ann.options["eval_fn"] = lambda: batch_loss(ann.model, 0)
    ben.options["eval_fn"] = evaluate
    await ben.reach(1)
    await pause(ben)
    await ann.reach(8)
    ben.home.resume()
    await ben.until(lambda: ben.events("state-sync"))
    downloaded_s = runtime.monotonic()
    await ann.until(lambda: summary(swarm, "ann").stage is Stage.FINAL)
    assert runtime.monotonic() - downloaded_s > MIN_PATIENCE_S  # An exporter would have been given up by now.
    await asyncio.sleep(MIN_PATIENCE_S / 3)
    assert ben.phase == "syncing"
    is_slow = False
    await assert_one_model(ann, ben)


async def test_a_peer_whose_partner_confirms_its_model_and_leaves_reports_no_failure(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def wait_for_the_verdict() -> bool:
        while summary(swarm, "ann").stage < Stage.UNCONFIRMED or not ben.events("state-sync"):
            runtime.sleep(0.1)
        return False

    swarm = MemorySwarm(tmp_path, RUN)
    ann, ben = Script(swarm, "ann"), Script(swarm, "ben")
    await ben.reach(2)
    ben.may_step = wait_for_the_verdict
    ben.polls = True
    await assert_one_model(ann, ben)
    assert all(each.levelno < logging.WARNING for each in caplog.records)
