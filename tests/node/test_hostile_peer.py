"""A malicious peer over gRPC and TLS: invalid requests, replayed offers, and stream flooding."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from peer.errors import Unreachable
from peer.monitoring.status import fold
from peer.net.grpc_transport import GrpcTransport, OutboundStream
from peer.net.identity import Identity
from peer.net.limits import MAX_SILENT_STREAMS
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Message, Offer, StateRequest
from tests.node.grpc_network import GrpcNetwork
from tests.support.memory_swarm import DEADLINE_S, MemorySwarm, real_time_run, tiny_run

ANN, BEN, EVE = (Identity(name.ljust(32)) for name in (b"ann", b"ben", b"eve"))


@pytest.fixture
async def swarm(tmp_path: Path) -> AsyncIterator[MemorySwarm]:
    """Provide Ann, a training daemon."""
    swarm = MemorySwarm(tmp_path, real_time_run(rounds=100_000))
    swarm.join(ANN.peer_id, network=GrpcNetwork(swarm.hub, ANN))
    await swarm.train(1, ANN.peer_id)
    yield swarm
    await swarm.stop()


@pytest.fixture
async def eve() -> AsyncIterator[GrpcTransport]:
    """Provide the hostile peer."""
    transport = GrpcTransport(EVE)
    yield transport
    await transport.close()


async def dial_ann(eve: GrpcTransport, swarm: MemorySwarm) -> OutboundStream:
    (address,) = swarm.peers[ANN.peer_id].network.addresses
    return await eve.dial(address, DEADLINE_S)


async def refusal(stream: OutboundStream, message: Message) -> str:
    """Return Ann's reason for refusing a message, or "" if it is accepted."""
    await stream.send(message, DEADLINE_S)
    answer = await stream.receive(DEADLINE_S)
    await stream.close()
    assert answer is not None
    return answer.abort.reason or answer.answer.reason


def offer(swarm: MemorySwarm) -> Message:
    """Return an offer that Ann accepts."""
    return Message(
        offer=Offer(
            exchange_id=bytes(16),
            protocol=PROTOCOL,
            run_id=swarm.run.run_id,
            compute_ms=100,
            slices=[0],
            max_slices=1,
            summary=swarm.node(ANN.peer_id).replica.summary.to_wire(),
        )
    )


async def test_requests_with_a_wrong_run_or_protocol_are_refused(swarm: MemorySwarm, eve: GrpcTransport) -> None:
    for message, reason in (
        (Message(state_request=StateRequest(protocol=PROTOCOL, run_id="other")), "run"),
        (Message(state_request=StateRequest(run_id=swarm.run.run_id)), "protocol"),
    ):
        assert await refusal(await dial_ann(eve, swarm), message) == reason


async def test_offer_cannot_be_replayed(swarm: MemorySwarm, eve: GrpcTransport) -> None:
    message = offer(swarm)
    assert await refusal(await dial_ann(eve, swarm), message) == ""
    await swarm.until(lambda: swarm.events(ANN.peer_id, "skip"))
    assert await refusal(await dial_ann(eve, swarm), message) == "replayed"


@pytest.mark.realtime
async def test_two_hundred_idle_streams_from_one_peer_do_not_block_other_exchanges(
    swarm: MemorySwarm, eve: GrpcTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    streams = 200
    monkeypatch.setattr(
        "peer.node.request_server.FIRST_MESSAGE_TIMEOUT_S", 2 * DEADLINE_S
    )  # accepted streams stay open
    swarm.join(BEN.peer_id, network=GrpcNetwork(swarm.hub, BEN))

    def accepted_offers() -> int:
        return sum(event["role"] == "responder" for event in swarm.events(ANN.peer_id, "exchange"))

    async def wait_until_closed(stream: OutboundStream) -> None:
        with suppress(Unreachable):
            await stream.receive(2 * DEADLINE_S)

    await swarm.until(accepted_offers)
    reading = {asyncio.create_task(wait_until_closed(await dial_ann(eve, swarm))) for _ in range(streams)}
    await swarm.until(lambda: sum(not task.done() for task in reading) <= MAX_SILENT_STREAMS)
    before = accepted_offers()
    await swarm.until(lambda: accepted_offers() >= before + 3)
    assert sum(not task.done() for task in reading) > MAX_SILENT_STREAMS / 2  # They were there all along.
    await eve.close()
    await asyncio.gather(*reading)


@pytest.mark.slow
@pytest.mark.virtual
async def test_a_partner_that_ascends_the_gradient_is_reported_with_the_command_that_blocks_it(tmp_path: Path) -> None:
    run = tiny_run(rounds=100_000)
    run = replace(run, exchange=replace(run.exchange, per_round=16))  # A report takes dozens of sweeps.
    # The loss has to keep falling. On a plateau, Eve's deltas do no measurable harm.
    swarm = MemorySwarm(tmp_path, replace(run, inner=replace(run.inner, lr=5e-4)).sign(ANN))
    honest = ("ann", "ben", "cat", "dan")  # Ann compares Eve with the other three.
    for name in honest:
        swarm.join(name)
    await swarm.train(5, *honest)
    swarm.join("eve")
    await swarm.until(lambda: swarm.events("eve", "start"))
    swarm.node("eve").validator.eval_fn = None  # Eve hides her loss
    swarm.node("eve").replica.state.validation = None
    swarm.node("eve").replica.add_delta = lambda delta, factor: None  # type: ignore[method-assign]  # and stays put.
    for weight in swarm.node("eve").replica.state.weights.values():
        weight.register_hook(lambda gradient: -gradient)  # type: ignore[no-untyped-call]
    await swarm.until(lambda: "peer run block eve" in fold(swarm.events("ann")).alarms.get("distrust", ""))
    await swarm.until(lambda: swarm.events("ann", "round")[-1]["loss"] < 4.0)  # An untrained model has a loss of 5.5.
    await swarm.stop()
