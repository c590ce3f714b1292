"""The end of a run whose sweeps take minutes and whose downloads take most of an hour, as with a large model."""

import asyncio
import math
from dataclasses import replace
from pathlib import Path

import pytest

import peer
from peer.net.memory_network import MemoryNetwork
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import BlockRequest, Message, StateRequest
from peer.node.ending import REPORT_S
from peer.node.verdict import TARGET_DISTANCE, Convergence
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.messages import collect_messages
from tests.support.script import Script

RUN = peer.Run("slow-ending", rounds=2, round_seconds=40)


def test_the_time_left_follows_the_measured_decay() -> None:
    convergence = Convergence()
    for now_s in range(0, 500, 100):
        assert convergence.add(32 * TARGET_DISTANCE / 2 ** (now_s / 100), now_s)
        assert not now_s or convergence.estimate_left_s(now_s, sweep_s=1.0) == pytest.approx(500 - now_s)


def test_a_partner_cannot_show_progress_forever() -> None:
    convergence = Convergence()
    assert sum(convergence.add(math.exp(50 - step % 1000 / 10), step) for step in range(5000)) < 30


@pytest.mark.slow
@pytest.mark.virtual
async def test_peers_whose_sweeps_take_six_minutes_end_on_one_model_and_show_their_progress(tmp_path: Path) -> None:
    messages = collect_messages()
    swarm = MemorySwarm(tmp_path, RUN)
    fast, slow = scripts = [Script(swarm, name) for name in ("ann", "ben")]
    await swarm.until(lambda: slow.events("start"))
    assert slow.swarm.node.components is not None
    pacer = slow.swarm.node.components.averager.pacer  # No setting allows so little upload.
    pacer._budget = replace(pacer._budget, max_upload=pacer.allowance * pacer.sweep_s / 360)
    assert await fast.result and await slow.result
    assert not any(each.events("state-sync") for each in scripts)
    assert 5 < sum(each.endswith(" left") for each in messages) / len(scripts) <= runtime.monotonic() / REPORT_S
    assert any(each["final_averaging"].endswith(" left") for each in fast.events("activity"))


@pytest.mark.slow
@pytest.mark.virtual
async def test_a_donor_stays_for_a_joiner_that_is_still_downloading_when_the_run_ends(tmp_path: Path) -> None:
    async def download(minutes: int) -> None:
        stream = await joiner.dial("ann:1", 1)
        await stream.send(Message(state_request=StateRequest(protocol=PROTOCOL, run_id=RUN.run_id)), 1)
        for _ in range(3 * minutes):
            await stream.send(Message(block_request=BlockRequest(index=0)), 1)
            await asyncio.sleep(20)
        await stream.close()

    swarm = MemorySwarm(tmp_path, RUN)
    ann = Script(swarm, "ann")
    await ann.reach(1)
    await (joiner := MemoryNetwork(swarm.hub, "joiner")).start(lambda stream: stream.close())
    await download(minutes=10)
    await asyncio.sleep(120)  # The joiner measures the model, and finds that it needs the final one.
    await download(minutes=40)
    assert not ann.result.done()
    assert await ann.result
