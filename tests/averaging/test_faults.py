"""Faults at every step of an exchange: the delta is applied atomically, and both peers keep exchanging."""

import asyncio
from pathlib import Path

import pytest
import torch

from peer.averaging.protocol import ExchangeEvent, ExchangeState
from peer.net.memory_network import MemoryHub
from tests.averaging.exchange_peer import ExchangePeer, training, until
from tests.averaging.fault_scenario import (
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
from tests.averaging.faulty_stream import FaultyGrpcNetwork, FaultyNetwork

GRPC_STEPS = [
    ProtocolStep(ExchangeState.RESPONDING, ExchangeEvent.FRAME),
    ProtocolStep(ExchangeState.INITIATING, ExchangeEvent.FRAME),
    ProtocolStep(ExchangeState.RESPONDING, ExchangeEvent.COMMIT),
    ProtocolStep(ExchangeState.COMMITTING, ExchangeEvent.DONE),
    ProtocolStep(ExchangeState.IN_DOUBT, ExchangeEvent.DONE),
]
"""Steps that are also distinguishable on a real network."""

PARTS = 5


@pytest.mark.virtual
@pytest.mark.parametrize(
    "kind", ["reset", *(pytest.param(kind, marks=pytest.mark.slow) for kind in FAULTS if kind != "reset")]
)
async def test_fault_at_any_step_is_atomic_and_peers_continue(tmp_path: Path, kind: str) -> None:
    assert not await find_harm(tmp_path, PROTOCOL_STEPS, FAULTS[kind], FaultyNetwork)


@pytest.mark.realtime
async def test_fault_of_a_tcp_connection_is_atomic_and_peers_continue(tmp_path: Path) -> None:
    faults = [fault for kind in ("half-open", "stalled", "reset") for fault in FAULTS[kind]]
    assert not await find_harm(tmp_path, GRPC_STEPS, faults, FaultyGrpcNetwork)


@pytest.mark.virtual
async def test_unreachable_step_is_an_error(tmp_path: Path) -> None:
    """Ensures that a new row of the state table is either tested or given a trigger in `Scenario`."""
    harm = await find_harm(
        tmp_path, [ProtocolStep(ExchangeState.RESPONDING, ExchangeEvent.DONE)], FAULTS["reset"], FaultyNetwork
    )
    assert "responding, done was never reached" in str(harm)


@pytest.mark.parametrize(
    ("step", "fault"),
    [
        (ProtocolStep(ExchangeState.INITIATING, ExchangeEvent.FRAME), Fault("stalled")),
        (ProtocolStep(ExchangeState.RESPONDING, ExchangeEvent.FRAME), Fault("frozen", "other")),
        (ProtocolStep(ExchangeState.COMMITTING, ExchangeEvent.DONE), Fault("killed", "other")),
    ],
    ids=str,
)
@pytest.mark.virtual
async def test_a_peer_exchanges_with_others_while_it_waits_for_a_lost_partner(
    tmp_path: Path, step: ProtocolStep, fault: Fault
) -> None:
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
