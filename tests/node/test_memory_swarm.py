"""Daemons on an in-memory network: they train, exchange, join late, fall behind, pause and leave."""

import asyncio
import math
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from peer.monitoring.status import fold
from peer.net.base import IncomingStream
from peer.net.memory_network import Connection
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import BlockRequest, Message, Offer, StateRequest
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.state import State
from peer.run.definition import OuterConfig
from peer.system import runtime
from peer.system.home import Home
from tests.statesync.fake_donor import start_client
from tests.support.memory_swarm import STEP_S, MemorySwarm, saved_state, tiny_run

pytestmark = pytest.mark.virtual


@pytest.fixture
def swarm(tmp_path: Path) -> MemorySwarm:
    """Provide a swarm that trains until the test stops it."""
    return MemorySwarm(tmp_path, tiny_run(rounds=100_000))


# ---------------------------------------------------------------- training and exchanging


@pytest.mark.slow
async def test_four_peers_train_and_exchange_until_the_run_is_over(tmp_path: Path) -> None:
    names = ["ann", "ben", "cat", "dan"]
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=10))
    for name in names:
        swarm.join(name)
    ends = await swarm.end()
    assert {(stop.reason, stop.verdict) for stop in ends.values()} == {("finished", "one-model")}
    for name in names:
        rounds = swarm.events(name, "round")
        first = swarm.events(name, "start")[0]["round"]  # a peer that was slow to start has caught up with the others
        assert [event["round"] for event in rounds] == list(range(first + 1, 11))
        assert rounds[-1]["loss"] < math.log(257) - 0.5  # an untrained model's loss is log(vocabulary size)
        assert swarm.events(name)[-1]["event"] == "stop"
        assert not fold(swarm.events(name)).alarms
    exchanges = [event for name in names for event in swarm.events(name, "exchange")]
    assert len(exchanges) >= 8
    assert all(event["bytes_sent"] > 0 for event in exchanges)
    assert sum(event["delta_norm"] > 0 for event in exchanges) >= 8  # Peers that have not trained yet are equal.
    # a peer that started much earlier is far from the others, but closer than an independent model
    assert 0 < max(event["divergence"] or 0.0 for event in exchanges) < 1


async def test_a_daemon_measures_the_benefit_of_its_partner(swarm: MemorySwarm) -> None:
    await swarm.join_and_exchange("ann", "ben")
    gate = swarm.node("ann").averager.gate
    await swarm.until(lambda: any(name == "ben" and benefit for name, benefit in gate._benefits))
    await swarm.stop()


@pytest.mark.slow
async def test_the_first_peer_to_finish_waits_for_the_others(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=7, peers=2, inner_steps=None, round_seconds=10.0))
    await swarm.join_and_exchange("ann", "ben")
    await swarm.train(2, "ann", "ben")
    await swarm.between_steps("ann", lambda _: swarm.node("ann").replica.set_round(6))
    await swarm.end()
    assert swarm.events("ann", "exchange")[-1]["partner_round"] == 7


@pytest.mark.slow
async def test_lone_peer_logs_once_and_keeps_training(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=10))
    assert (await swarm.join("ann")).reason == "finished"
    assert [(event["partner"], event["reason"]) for event in swarm.events("ann", "skip")] == [(None, "alone")]
    assert swarm.events("ann", "start")[0]["how"] == "fresh-alone"
    assert len(swarm.events("ann", "round")) == 10


async def test_finished_run_is_not_joined_again(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=2))
    assert (await swarm.join("ann")).reason == "finished"
    swarm.messages.clear()
    again = await swarm.join("ann")
    assert (again.round, again.reason, again.detail) == (2, "finished", "all 2 rounds were already completed")
    assert swarm.messages[-1].startswith("this run has finished")
    assert not any("peer join peerloom:" in message for message in swarm.messages)
    assert len(swarm.events("ann", "start")) == 1


# ---------------------------------------------------------------- joining late and falling behind


async def test_a_joiner_continues_with_the_donors_weights_momentum_and_round(swarm: MemorySwarm) -> None:
    swarm.run = replace(swarm.run, outer=OuterConfig())  # The scale of the learning rate depends on measured speeds.
    swarm.join("ann")
    await swarm.train(3, "ann")
    swarm.join("ben")
    await swarm.until(lambda: swarm.events("ben", "start"))
    (download,), (start,) = swarm.events("ben", "state-sync"), swarm.events("ben", "start")
    assert start["how"] == "caught-up"
    assert 3 <= download["round"] <= start["round"]  # the donor may have advanced since
    assert download["size_bytes"] <= 2 * start["parameters"]
    assert not Home(swarm.folder / "ben").download.exists()
    await swarm.until(lambda: fold(swarm.events("ann")).served_bytes == download["size_bytes"])
    await swarm.until(lambda: swarm.events("ben", "exchange") and swarm.events("ben", "round"))
    await swarm.until(lambda: swarm.events("ben", "checkpoint"))  # after a crash it need not be downloaded again
    assert swarm.events("ben", "checkpoint")[0]["round"] == start["round"]
    first = swarm.events("ben", "round")[0]
    assert first["round"] == start["round"] + 1
    await swarm.until(lambda: swarm.events("ann", "round")[-1]["round"] >= first["round"])
    rates = {event["round"]: event["lr"] for event in swarm.events("ann", "round")}
    assert first["lr"] == pytest.approx(rates[first["round"]], rel=1e-12)
    await swarm.stop()


# ---------------------------------------------------------------- leaving


async def test_an_open_exchange_is_finished_or_abandoned_when_a_peer_leaves(swarm: MemorySwarm) -> None:
    await swarm.join_and_exchange("ann", "ben")
    averager = swarm.node("ann").averager
    swarm.peers["ann"].network.connection = Connection(latency_s=0.2)
    await swarm.until(lambda: averager._open)
    exchanges = list(averager._open)
    await swarm.peers["ann"].stop()
    assert all(exchange.protocol is None or exchange.protocol.ended for exchange in exchanges)
    assert not averager._open
    await swarm.stop()
    assert len(swarm.events("ann", "exchange")) == len(swarm.events("ben", "exchange"))


async def test_peer_that_leaves_during_a_checkpoint_saves_again_afterwards(
    swarm: MemorySwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, saving, overlaps = checkpoint.write, threading.Semaphore(), []

    def write_to_a_slow_disk(*arguments: Any) -> Any:
        overlaps.append(not saving.acquire(blocking=False))
        runtime.sleep(3 * STEP_S)
        try:
            return write(*arguments)
        finally:
            saving.release()

    monkeypatch.setattr(checkpoint, "write", write_to_a_slow_disk)
    swarm.join("ann")
    await swarm.until(lambda: overlaps)
    await asyncio.sleep(1.5 * STEP_S)
    (stop,) = (await swarm.stop()).values()
    assert len(overlaps) >= 2
    assert not any(overlaps)
    assert saved_state(swarm, "ann").round == stop.round


async def test_leaving_donor_aborts_a_download(swarm: MemorySwarm) -> None:
    swarm.run = replace(swarm.run, config=swarm.run.config | {"n_inner": 4096})  # A block has several fragments.
    swarm.join("ann")
    await swarm.train(1, "ann")
    swarm.peers["ann"].network.connection = Connection(up_bits_per_s=1e6)
    stream = await (await start_client(swarm.hub, "eve")).dial("ann:1", 5)
    await stream.send(Message(state_request=StateRequest(protocol=PROTOCOL, run_id=swarm.run.run_id)), 5)
    await stream.send(Message(block_request=BlockRequest(index=0)), 5)
    received = []
    while (message := await stream.receive(60)) is not None and not message.HasField("abort"):
        received.append(message.WhichOneof("body"))
        if message.HasField("fragment"):
            swarm.daemon("ann").stop()
    assert received[:3] == ["state_header", "block_header", "fragment"]
    assert message is not None and message.abort.reason == "stopping"
    await swarm.stop()


# ---------------------------------------------------------------- pausing


@pytest.mark.slow
async def test_paused_peer_saves_leaves_and_catches_up_on_resume(tmp_path: Path) -> None:
    run = tiny_run(rounds=100_000, inner_steps=None, round_seconds=8.0)
    swarm, home = MemorySwarm(tmp_path, run), Home(tmp_path / "ann")
    await swarm.join_and_exchange("ann", "ben")
    home.pause()
    await swarm.until(lambda: swarm.events("ann", "pause"))
    (pause,) = swarm.events("ann", "pause")
    assert pause["reason"] == "paused"
    assert "peer resume" in pause["detail"]
    saved = checkpoint.load(home.path, run.run_id)
    assert saved is not None and saved.state.round == pause["round"]
    record = swarm.hub.records.get((run.run_id, "ann"))
    assert record is None or not record.addresses

    ahead = pause["round"] + 2 * run.exchange.max_lag
    await swarm.until(lambda: swarm.hub.records[run.run_id, "ben"].round > ahead)
    assert swarm.events("ann")[-1]["event"] == "pause"  # it neither trained nor exchanged
    home.resume()
    await swarm.until(lambda: swarm.events("ann", "resume"))
    (resume,) = swarm.events("ann", "resume")
    assert resume["round"] >= swarm.events("ann", "state-sync")[-1]["round"] > ahead - run.exchange.max_lag
    await swarm.train(1, "ann")
    await swarm.until(lambda: swarm.events("ann", "exchange")[-1]["time"] > resume["time"])
    await swarm.stop()


async def test_pause_aborts_the_initial_download_which_restarts_on_resume(swarm: MemorySwarm) -> None:
    swarm.join("ann")
    await swarm.train(1, "ann")
    donor, home = swarm.node("ann").state_server, Home(swarm.folder / "ben")
    serve, requests, resumed = donor.serve, list[StateRequest](), asyncio.Event()

    async def serve_after_the_pause(stream: IncomingStream, request: StateRequest) -> None:
        requests.append(request)
        await resumed.wait()
        await serve(stream, request)

    donor.serve = serve_after_the_pause  # type: ignore[method-assign]
    swarm.join("ben")
    await swarm.until(lambda: requests)
    home.pause()
    await swarm.until(lambda: swarm.events("ben", "pause"))
    resumed.set()
    home.resume()
    await swarm.train(1, "ben")
    assert len(requests) == 2
    kinds = [event["event"] for event in swarm.events("ben") if event["event"] not in ("checkpoint", "activity")]
    assert kinds[:4] == ["pause", "state-sync", "state-decision", "start"]
    await swarm.stop()


async def test_pause_abandons_the_current_step(swarm: MemorySwarm) -> None:
    swarm.join("ann")
    await swarm.train(1, "ann")
    replica, home, steps = swarm.node("ann").replica, Home(swarm.folder / "ann"), list[int]()

    def pause_during_backward(_: object) -> None:
        if not steps:
            steps.append(replica.state.step)
            home.pause()
            runtime.sleep(10.0)  # The pause is noticed within seconds.

    def prepare(state: State) -> None:
        trainer = swarm.daemon("ann").trainer
        assert trainer
        trainer.gradients.micro_batch = 1
        next(iter(state.weights.values())).register_hook(pause_during_backward)  # type: ignore[no-untyped-call]

    await swarm.between_steps("ann", prepare)
    await swarm.until(lambda: swarm.events("ann", "pause"))
    assert [checkpoint_list.select(home.path, "latest").step] == steps
    await swarm.stop()


async def test_a_peer_that_is_started_while_paused_waits_and_can_be_stopped(swarm: MemorySwarm) -> None:
    home = Home(swarm.folder / "ann")
    home.create()
    home.pause()
    swarm.join("ann")
    await swarm.until(lambda: any("training is suspended: paused since" in each for each in swarm.messages))
    assert [event["event"] for event in swarm.events("ann")] == ["pause"]
    (stop,) = (await swarm.stop()).values()
    assert stop.reason == "signal"


async def test_an_offer_to_a_paused_peer_is_refused_with_that_reason(swarm: MemorySwarm) -> None:
    swarm.join("ann")
    await swarm.train(1, "ann")
    Home(swarm.folder / "ann").pause()
    await swarm.until(lambda: swarm.events("ann", "pause"))
    eve = await start_client(swarm.hub, "eve")
    stream = await eve.dial("ann:1", 5)
    await stream.send(Message(offer=Offer()), 5)
    answer = await stream.receive(5)
    assert answer is not None and answer.abort.reason == "paused"
    await stream.close()
    await swarm.stop()


async def test_peer_leaves_when_its_quota_is_exhausted_and_its_traffic_count_persists(swarm: MemorySwarm) -> None:
    swarm.join("ann", quota=1_000_000)
    await swarm.train(1, "ann")
    swarm.peers["ann"].network.transferred_bytes += 1_000_000
    await swarm.until(lambda: swarm.events("ann", "pause"))
    assert swarm.events("ann", "pause")[0]["reason"] == "quota"
    await swarm.stop()
    assert "1000000" in (swarm.folder / "ann" / "traffic.json").read_text()
