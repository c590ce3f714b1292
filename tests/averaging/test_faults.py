"""Faults at every step of an exchange: the delta is applied atomically, and both peers keep exchanging."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import torch

from peer.averaging.protocol import Event, ExchangeState
from peer.simulation.memory_network import MemoryHub
from tests.support.exchange_peer import ExchangePeer, training, until
from tests.support.faults import (
    DEADLINE_S,
    FAULTS,
    PAIR,
    PROTOCOL_STEPS,
    SHAPES,
    Fault,
    ProtocolStep,
    Scenario,
    find_harm,
)
from tests.support.faulty_stream import FaultyGrpcNetwork, FaultyNetwork
from tests.support.frozen_tasks import create_task
from tests.support.virtual_time import use_virtual_time

GRPC_STEPS = [
    ProtocolStep(ExchangeState.RESPONDING, Event.FRAME),
    ProtocolStep(ExchangeState.INITIATING, Event.FRAME),
    ProtocolStep(ExchangeState.RESPONDING, Event.COMMIT),
    ProtocolStep(ExchangeState.COMMITTING, Event.DONE),
    ProtocolStep(ExchangeState.IN_DOUBT, Event.DONE),
]
"""Steps that are also distinguishable on a real network."""

PARTS = 5


@pytest.fixture(autouse=True)
async def short_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.averaging.averager.IDLE_TIMEOUT_S", 0.5)
    monkeypatch.setattr("peer.averaging.averager.ANSWER_S", 1.0)
    monkeypatch.setattr("peer.averaging.outcomes.ANSWER_S", 1.0)
    asyncio.get_running_loop().set_task_factory(create_task)


@pytest.mark.parametrize(
    ("kind", "network"),
    [
        ("reset", FaultyNetwork),
        *(pytest.param(kind, FaultyNetwork, marks=pytest.mark.slow) for kind in FAULTS if kind != "reset"),
        *(pytest.param(kind, FaultyGrpcNetwork, marks=pytest.mark.slow) for kind in FAULTS),
    ],
)
async def test_fault_at_any_step_is_atomic_and_peers_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, network: type[FaultyNetwork]
) -> None:
    if network is FaultyNetwork:
        use_virtual_time(monkeypatch)
    if kind == "killed":
        monkeypatch.setattr("peer.averaging.outcomes.QUERY_TIMEOUT_S", 1.0)
    steps = PROTOCOL_STEPS if network is FaultyNetwork else GRPC_STEPS
    assert not await find_harm(tmp_path, steps, FAULTS[kind], network)


async def test_unreachable_step_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ensures that a new row of the state table is either tested or given a trigger in `Scenario`."""
    use_virtual_time(monkeypatch)
    harm = await find_harm(
        tmp_path, [ProtocolStep(ExchangeState.RESPONDING, Event.DONE)], FAULTS["reset"], FaultyNetwork
    )
    assert "responding, done was never reached" in str(harm)


@pytest.mark.parametrize(
    ("step", "fault"),
    [
        (ProtocolStep(ExchangeState.INITIATING, Event.FRAME), Fault("stalled")),
        (ProtocolStep(ExchangeState.RESPONDING, Event.FRAME), Fault("frozen", "other")),
        (ProtocolStep(ExchangeState.COMMITTING, Event.DONE), Fault("killed", "other")),
    ],
    ids=str,
)
async def test_a_peer_exchanges_with_others_while_it_waits_for_a_lost_partner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: ProtocolStep, fault: Fault
) -> None:
    use_virtual_time(monkeypatch)
    monkeypatch.setattr("peer.averaging.averager.IDLE_TIMEOUT_S", 2 * DEADLINE_S)
    monkeypatch.setattr("peer.averaging.outcomes.QUERY_TIMEOUT_S", 2 * DEADLINE_S)
    scenario = Scenario(tmp_path / "scenario", step, fault)
    try:
        async with asyncio.timeout(DEADLINE_S):
            await scenario.start()
            waiting = {name: scenario.peers[name].averager for name in scenario.survivors if name != scenario.frozen}
            name = next(name for name, averager in waiting.items() if averager._open)
            await scenario.exchange_with_cat(name)
        assert scenario.exchanges[name] in waiting[name]._open
    finally:
        await scenario.end()


async def exchange_until(folder: Path, last_byte: int | None) -> tuple[int, bool]:
    """Exchange over a connection that breaks at a given byte; return the byte count and whether it completed."""
    folder.mkdir()
    hub = MemoryHub()
    networks = [FaultyGrpcNetwork(hub, name) for name in PAIR]
    ann, ben = (ExchangePeer(network, folder, shapes=SHAPES) for network in networks)
    before = [peer.weights()["w"] for peer in (ann, ben)]
    async with training(ann, ben):
        proxy = networks[1].proxy
        proxy.last_byte = last_byte
        await ann.offer_to("ben")
        await until(lambda: ann.is_idle and ben.is_idle)
    changes = [peer.state.weights["w"] - old for peer, old in zip((ann, ben), before, strict=True)]
    assert torch.allclose(changes[0], -changes[1], atol=1e-5)
    assert ann.averager.counts.exchanges == ben.averager.counts.exchanges == bool(changes[0].any())
    return proxy.passed_bytes, bool(changes[0].any())


async def test_exchange_is_atomic_wherever_the_connection_breaks(tmp_path: Path) -> None:
    size_bytes, took_place = await exchange_until(tmp_path / "whole", None)
    assert took_place
    results = [await exchange_until(tmp_path / str(part), size_bytes * part // PARTS) for part in range(1, PARTS)]
    assert not all(took_place for _, took_place in results)
