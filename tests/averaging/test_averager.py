"""In-memory exchanges between two peers: completed, declined, and interrupted by lost messages."""

from __future__ import annotations

import asyncio
import gc
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import torch

from peer.averaging.base import MAX_ACTIVE
from peer.averaging.exchange import Exchange
from peer.core.compression import TensorDelta
from peer.core.framing import FRAME_BYTES
from peer.core.version import PROTOCOL
from peer.errors import Unreachable
from peer.lm.evaluation import WeightSpread
from peer.wire.peer_pb2 import Frame, Inquiry, Layout, Message, Offer, Outcome
from tests.support.exchange_peer import DEADLINE_S, RUN, ExchangePeer, training, until
from tests.support.faulty_stream import FaultyNetwork, FaultyStream, MessageFault, stuck
from tests.support.memory_network import MemoryHub
from tests.support.virtual_time import use_virtual_time


@pytest.fixture(autouse=True)
async def virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    use_virtual_time(monkeypatch)


@asynccontextmanager
async def pair(folder: Path, offering: str = "ann") -> AsyncIterator[tuple[ExchangePeer, ExchangePeer]]:
    """Start Ann and Ben, who train and know each other. Those in `offering` initiate exchanges automatically."""
    hub = MemoryHub()
    ann, ben = (ExchangePeer(FaultyNetwork(hub, name), folder) for name in ("ann", "ben"))
    async with training(ann, ben, offering=[peer for peer in (ann, ben) if peer.name in offering]):
        yield ann, ben


def total(*peers: ExchangePeer) -> torch.Tensor:
    return torch.stack([peer.state.weights["w"] for peer in peers]).double().sum(0)


def distance(*peers: ExchangePeer) -> float:
    """Return the divergence of two peers' weights, as the swarm evaluation computes it."""
    spread = WeightSpread()
    for peer in peers:
        spread.add(peer.state.weights)
    assert spread.divergence is not None
    return math.sqrt(2) * spread.divergence


def cut_once(body: str) -> MessageFault:
    """Break the stream instead of sending the first message of the given kind."""
    left = [body]

    async def cut(stream: FaultyStream, message: Message, sending: bool) -> Message:
        if sending and message.WhichOneof("body") in left:
            left.clear()
            await stream.close()
            raise Unreachable("cut")
        return message

    return cut


# ------------------------------------------------------------------ completed exchanges


async def test_both_sides_apply_the_delta_to_weights_and_anchor_and_preserve_the_mean(tmp_path: Path) -> None:
    async with pair(tmp_path) as (ann, ben):
        mean, before = total(ann, ben), distance(ann, ben)
        await until(lambda: ann.averager.counts.exchanges == ben.averager.counts.exchanges == RUN.exchange.per_round)
        await until(lambda: torch.allclose(total(ann, ben), mean, atol=1e-5))
        assert distance(ann, ben) < 0.3 * before
        for peer, role in ((ann, "initiator"), (ben, "responder")):
            assert torch.equal(peer.state.weights["w"], peer.state.anchor["w"])
            assert not peer.state.outer["momentum"]["w"].any()
            assert {event["role"] for event in peer.events("exchange")} == {role}
        for ours, theirs in zip(ann.events("exchange"), ben.events("exchange"), strict=True):
            for key in ("exchange_id", "delta_norm", "divergence"):
                assert ours[key] == theirs[key]
            assert ours["bytes_sent"] == theirs["bytes_received"]
        assert ann.events("exchange")[0]["divergence"] == pytest.approx(before, rel=0.25)


async def test_deltas_are_freed_without_the_garbage_collector(tmp_path: Path) -> None:
    gc.disable()
    gc.freeze()  # hides the objects of earlier tests
    try:
        async with pair(tmp_path) as (ann, ben):
            await until(
                lambda: ann.averager.counts.exchanges == ben.averager.counts.exchanges == RUN.exchange.per_round
            )
            await until(lambda: not any(type(each) is TensorDelta for each in gc.get_objects()))
    finally:
        gc.unfreeze()
        gc.enable()


async def test_exchanges_are_spread_over_the_round(tmp_path: Path) -> None:
    async with pair(tmp_path) as (ann, ben):
        for done in range(RUN.exchange.per_round):
            ann.replica.move_to((done + 0.49) / RUN.exchange.per_round)
            await asyncio.sleep(1)
            assert ann.averager.counts.exchanges == done
            ann.replica.move_to((done + 0.51) / RUN.exchange.per_round)
            await asyncio.sleep(1)
        assert ann.averager.counts.exchanges == RUN.exchange.per_round
        ann.state.round = ben.state.round = 1
        await until(lambda: ann.averager.counts.exchanges > RUN.exchange.per_round)


async def test_simultaneous_offers_do_not_deadlock(tmp_path: Path) -> None:
    async with pair(tmp_path, offering="ann ben") as (ann, ben):
        mean = total(ann, ben)
        for round in range(5):
            ann.state.round = ben.state.round = round
            for peer in (ann, ben):
                await until(partial(has_exchanges, peer, (round + 1) * RUN.exchange.per_round))
        assert ann.averager.counts.failed == ben.averager.counts.failed == 0
        await until(lambda: torch.allclose(total(ann, ben), mean, atol=1e-4))


def has_exchanges(peer: ExchangePeer, number: int) -> bool:
    return peer.averager.counts.exchanges >= number


# ------------------------------------------------------------------ declined offers


async def test_a_declined_offer_is_counted_on_both_sides_with_its_reason(tmp_path: Path) -> None:
    async with pair(tmp_path) as (ann, ben):
        ben.state.round = RUN.exchange.max_lag + 1
        await until(lambda: ann.events("skip") and ben.events("skip"))
        for peer, partner in ((ann, "ben"), (ben, "ann")):
            event = peer.events("skip")[0]
            assert (event["partner"], event["outcome"], event["reason"]) == (partner, "declined", "lag")
            assert event["detail"]
        assert ann.averager.counts.exchanges == 0


async def test_missing_partner_is_logged_with_the_reason(tmp_path: Path) -> None:
    reasons = {}
    for state in ("alone", "busy", "incompatible", "blocked"):
        hub, folder = MemoryHub(), tmp_path / state
        folder.mkdir()
        ann = ExchangePeer(FaultyNetwork(hub, "ann"), folder)
        ben = ExchangePeer(FaultyNetwork(hub, "ben"), folder, init_hash="other" if state == "incompatible" else "same")
        if state == "busy":
            ben.averager._deltas.pending = [Exchange("responder", "cat", b"")] * MAX_ACTIVE
        async with training(ann, *([] if state == "alone" else [ben]), offering=[ann]):
            if state == "blocked":
                hub.kill("ben")
            await until(partial(ann.events, "skip"))
            reasons[state] = ann.events("skip")[0]["reason"]
    assert reasons == {"alone": "alone", "busy": "busy", "incompatible": "init-hash", "blocked": "unreachable"}


async def test_leaving_peer_declines_offers(tmp_path: Path) -> None:
    async with pair(tmp_path) as (ann, ben):
        await ben.averager.close(0.1)
        await until(lambda: ann.events("skip"))
        assert ann.events("skip")[0]["reason"] == "stopping"


async def test_leaving_peer_accepts_no_delta_that_it_cannot_apply(tmp_path: Path) -> None:
    """Its training stops after it accepts the offer, but before the initiator's next message."""
    left = asyncio.Event()

    async def wait(stream: FaultyStream, message: Message, sending: bool) -> Message:
        if sending and not message.HasField("offer"):
            await left.wait()
        return message

    async with pair(tmp_path, offering="") as (ann, ben):
        ann.network.fault = wait
        before = distance(ann, ben)
        offering = asyncio.create_task(ann.offer_to("ben"))
        await until(lambda: ben.averager._open)
        await ben.averager.close(0.1)
        ben.replica.is_active = False
        left.set()
        await offering
        await until(lambda: not ben.averager._open)
        assert (ann.averager.counts.exchanges, ben.averager.counts.exchanges) == (0, 0)
        assert distance(ann, ben) == before
        assert ben.events("skip")[0]["reason"] == "stopping"


# ------------------------------------------------------------------ interrupted exchanges


async def test_initiator_queries_the_outcome_after_a_lost_done_and_both_apply_the_delta(tmp_path: Path) -> None:
    async with pair(tmp_path) as (ann, ben):
        mean = total(ann, ben)
        ben.network.fault = cut_once("done")
        await until(lambda: ann.events("exchange") and ben.events("exchange"))
        assert ann.averager.counts.failed == 0
        assert ann.events("exchange")[0]["divergence"] is None  # it was in the lost message
        assert ben.events("exchange")[0]["divergence"] is not None
        await until(lambda: torch.allclose(total(ann, ben), mean, atol=1e-5))


async def test_lost_done_stays_in_doubt_if_the_partner_never_returns(tmp_path: Path) -> None:
    async with pair(tmp_path) as (ann, ben):
        before = ann.weights()

        async def vanish(stream: FaultyStream, message: Message, sending: bool) -> Message:
            if sending and message.HasField("done"):
                ben.network.vanish()
            return message

        ben.network.fault = vanish
        await until(lambda: ann.events("skip"))
        assert ann.events("skip")[0]["reason"] == "in-doubt"
        assert torch.equal(ann.state.weights["w"], before["w"])


async def test_lost_answer_changes_neither_peer_and_the_next_exchange_succeeds(tmp_path: Path) -> None:
    async with pair(tmp_path, offering="") as (ann, ben):
        before = distance(ann, ben)
        ben.network.fault = cut_once("answer")
        await ann.offer_to("ben")
        assert (ann.events("skip")[0]["reason"], ben.events("skip")[0]["reason"]) == ("unreachable", "lost")
        assert distance(ann, ben) == before
        await ann.offer_to("ben")
        assert ann.averager.counts.exchanges == 1


async def test_failed_exchange_counts_toward_the_round_budget(tmp_path: Path) -> None:
    async with pair(tmp_path, offering="") as (ann, ben):
        ben.network.fault = cut_once("frame")
        await ann.offer_to("ben")
        assert ann.averager.counts.exchanges == 0
        size_bytes = ann.averager.counts.bytes_sent + ann.averager.counts.bytes_received
        assert size_bytes > 100
        assert ann.averager._schedule.spent(size_bytes)
        assert not ann.averager._schedule.spent(size_bytes + 1)


async def test_silent_partner_times_out(tmp_path: Path) -> None:
    async with pair(tmp_path) as (ann, ben):
        ben.network.fault = stuck("layout")
        await until(lambda: ann.events("skip"))
        assert ann.events("skip")[0]["reason"] == "silent"


@pytest.mark.parametrize(
    ("reason", "malformed"),
    [
        ("malformed", Message(layout=Layout(ranks=[7] * 99))),
        ("oversized", Message(frame=Frame(leg=1, payload=bytes(FRAME_BYTES)))),
    ],
)
async def test_a_message_of_the_wrong_shape_or_length_is_refused_and_counted_on_both_sides(
    tmp_path: Path, reason: str, malformed: Message
) -> None:
    async def replace(stream: FaultyStream, message: Message, sending: bool) -> Message:
        return malformed if not sending and message.WhichOneof("body") == malformed.WhichOneof("body") else message

    async with pair(tmp_path, offering="") as (ann, ben):
        before = distance(ann, ben)
        ben.network.fault = replace
        await ann.offer_to("ben")
        await until(lambda: ben.events("skip"))
        for peer in (ann, ben):
            assert peer.averager.counts.failed == 1
            assert [event["reason"] for event in peer.events("skip")] == [reason]
        assert distance(ann, ben) == before


async def test_inquiry_aborts_an_open_exchange_and_its_offer_cannot_be_replayed(tmp_path: Path) -> None:
    offer = Offer(protocol=PROTOCOL, run_id=RUN.run_id, init_hash="same", peer_id="ann", exchange_id=bytes(16))
    offer.codec, offer.budget_bytes, offer.weight, offer.compute_ms = "rank-int4", 10_000, 0.5, 100
    async with pair(tmp_path, offering="") as (ann, ben):

        async def ask(message: Message) -> Message:
            stream = await ann.network.dial("ben:1", DEADLINE_S)
            await stream.send(message, DEADLINE_S)
            answer = await stream.receive(DEADLINE_S)
            assert answer is not None
            return answer

        assert (await ask(Message(offer=offer))).answer.accepted
        for exchange_id, result in ((bytes(16), Outcome.NOT_APPLIED), (bytes(15) + b"x", Outcome.UNKNOWN)):
            answer = await ask(Message(inquiry=Inquiry(exchange_id=exchange_id)))
            assert answer.outcome.result == result
        await until(lambda: ben.averager.counts.failed == 1)
        assert (await ask(Message(offer=offer))).answer.reason == "replayed"


@pytest.mark.parametrize("offering", ["ann", "ben"])
async def test_local_non_finite_weights_are_not_blamed_on_the_partner(tmp_path: Path, offering: str) -> None:
    async with pair(tmp_path, offering) as (ann, ben):
        ann.state.weights["w"].fill_(math.nan)
        await until(lambda: ann.events("skip") and ben.events("skip"))
        assert ann.events("skip")[0]["reason"] == "diverged"
        assert ben.events("skip")[0]["detail"].startswith("the remote peer reported")
