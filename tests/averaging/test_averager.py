"""In-memory exchanges between two peers: completed, declined, and interrupted by lost messages."""

import asyncio
import gc
import math
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from peer.averaging.delta import Delta
from peer.averaging.pacing import BandwidthBudget
from peer.errors import Unreachable
from peer.lm.training.evaluation import WeightSpread
from peer.net.base import cancel_tasks
from peer.net.ledbat import MAX_FRAME_BYTES
from peer.net.memory_network import MemoryHub
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Ack, Frame, Inquiry, Message, Offer, Outcome
from peer.replica.step_queue import StepQueue
from peer.system import runtime
from tests.averaging.exchange_peer import DEADLINE_S, RUN, SLICED, ExchangePeer, training, until
from tests.averaging.faulty_stream import FaultyNetwork, FaultyStream, MessageFault, stuck
from tests.averaging.shaped_network import ShapedNetwork, Uplink

pytestmark = pytest.mark.virtual


@asynccontextmanager
async def pair(folder: Path, offering: str = "ann") -> AsyncIterator[tuple[ExchangePeer, ExchangePeer]]:
    """Start Ann and Ben, who train and know each other. Those in `offering` initiate exchanges automatically."""
    hub = MemoryHub()
    ann, ben = (ExchangePeer(FaultyNetwork(hub, name), folder) for name in ("ann", "ben"))
    async with training(ann, ben, offering=[peer for peer in (ann, ben) if peer.name in offering]):
        yield ann, ben


async def leave(peer: ExchangePeer) -> None:
    """Start and cancel the task of an averager, which then ends its open exchanges."""
    with peer.averager.suspend():
        running = asyncio.create_task(peer.averager.run())
        await asyncio.sleep(0)
        await cancel_tasks([running])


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


async def test_both_sides_apply_the_delta_to_the_weights_and_preserve_the_mean(tmp_path: Path) -> None:
    async with pair(tmp_path) as (ann, ben):
        mean, before = total(ann, ben), distance(ann, ben)
        await until(lambda: ann.averager.counts.exchanges == ben.averager.counts.exchanges == 4)
        await until(lambda: torch.allclose(total(ann, ben), mean, atol=1e-5))
        assert distance(ann, ben) < 0.3 * before
        for peer, role in ((ann, "initiator"), (ben, "responder")):
            assert {event["role"] for event in peer.events("exchange")} == {role}
        for ours, theirs in zip(ann.events("exchange"), ben.events("exchange"), strict=True):
            for key in ("exchange_id", "delta_norm", "slices"):
                assert ours[key] == theirs[key]
            assert ours["bytes_sent"] == theirs["bytes_received"]
        assert ann.events("exchange")[0]["divergence"] == pytest.approx(before, rel=0.25)


@pytest.mark.parametrize("offering", ["ann", "ben"])
async def test_the_peer_with_less_upload_sends_two_bits_for_three(tmp_path: Path, offering: str) -> None:
    hub = MemoryHub()
    ann, ben = (
        ExchangePeer(FaultyNetwork(hub, name), tmp_path, shapes={"w": (512, 512)}, budget=BandwidthBudget(1.0, limit))
        for name, limit in (("ann", 1e5), ("ben", 1e6))
    )
    async with training(ann, ben, offering=[peer for peer in (ann, ben) if peer.name == offering]):
        mean, before = total(ann, ben), distance(ann, ben)
        await until(lambda: ann.averager.counts.exchanges == ben.averager.counts.exchanges >= 8)
        await until(lambda: torch.allclose(total(ann, ben), mean, atol=1e-5))
        assert distance(ann, ben) < 0.5 * before
        assert ann.averager.counts.bytes_sent / ben.averager.counts.bytes_sent == pytest.approx(2 / 3, rel=0.1)


async def test_deltas_are_freed_without_the_garbage_collector(tmp_path: Path) -> None:
    gc.disable()
    gc.freeze()  # hides the objects of earlier tests
    try:
        async with pair(tmp_path) as (ann, ben):
            await until(lambda: ann.averager.counts.exchanges == ben.averager.counts.exchanges == 4)
            await until(lambda: not any(type(each) is Delta for each in gc.get_objects()))
    finally:
        gc.enable()


async def test_exchanges_are_spread_over_the_round(tmp_path: Path) -> None:
    assert RUN.round_seconds is not None
    async with pair(tmp_path, offering="ann ben") as (ann, _):
        for quarter in range(1, 5):
            await asyncio.sleep(RUN.round_seconds / 4)
            assert 0.4 < ann.averager.counts.exchanges / (quarter / 4 * RUN.exchange.per_round) < 1.2


@pytest.mark.slow
@pytest.mark.parametrize("delays_s", [(0.0, 0.0), (0.3, 0.3), (0.05, 1.0, 0.3)], ids=str)
async def test_concurrent_exchanges_never_share_a_slice(tmp_path: Path, delays_s: tuple[float, ...]) -> None:
    """All peers start at the same time, so their offers cross."""
    hub = MemoryHub()
    networks = [ShapedNetwork(hub, f"peer{number}", Uplink(delay_s=each)) for number, each in enumerate(delays_s)]
    peers = [ExchangePeer(network, tmp_path, shapes=SLICED) for network in networks]
    mean = total(*peers)
    async with training(*peers, offering=peers):
        async with asyncio.timeout(10 * DEADLINE_S):
            while not all(has_exchanges(peer, 12) for peer in peers):
                await asyncio.sleep(0.02)
                for peer in peers:
                    assert_disjoint_slices(peer)
        with ExitStack() as stack:
            for peer in peers:
                stack.enter_context(peer.averager.suspend())
            await until(lambda: all(peer.is_idle for peer in peers))
    assert not any(peer.averager.counts.failed for peer in peers)
    torch.testing.assert_close(total(*peers), mean, rtol=0, atol=1e-4)


def assert_disjoint_slices(peer: ExchangePeer) -> None:
    running = [each for each in peer.averager._open.active if each.protocol is not None]
    slices = [index for each in (*running, *peer.averager._deltas.pending) for index in each.slices]
    assert len(slices) == len(set(slices))


async def test_a_late_crossing_offer_does_not_reuse_a_slice_whose_delta_is_pending(tmp_path: Path) -> None:
    """Ben's offer is delayed until Ann has completed her own exchange with him, which Ben has not yet applied."""
    released = asyncio.Event()

    async def delay(stream: FaultyStream, message: Message, sending: bool) -> Message:
        if sending and message.HasField("offer"):
            await released.wait()
        return message

    async with pair(tmp_path, offering="") as (ann, ben):
        ben.network.fault = delay
        queue, ben.replica.queue = ben.replica.queue, StepQueue(ben.replica.lock)
        ben.replica.queue.serve = queue.serve  # type: ignore[method-assign]  # a step that does not end
        offering = asyncio.create_task(ben.offer_to("ann"))
        await until(lambda: any(each.slices for each in ben.averager._open))
        await ann.offer_to("ben")
        await until(lambda: ann.is_idle)
        released.set()
        await offering
        await until(lambda: ann.is_idle)
        assert (ann.averager.counts.exchanges, ben.averager.counts.exchanges) == (1, 1)
        assert [event["reason"] for peer in (ann, ben) for event in peer.events("skip")] == ["busy", "busy"]


async def test_a_partner_that_stalls_cannot_hold_all_slices(tmp_path: Path) -> None:
    hub = MemoryHub()
    ann, ben, eve = (ExchangePeer(FaultyNetwork(hub, name), tmp_path, shapes=SLICED) for name in ("ann", "ben", "eve"))
    async with training(ann, ben, eve):
        await asyncio.sleep(5)  # The buckets fill.
        for number in range(3):
            await ask(eve, "ann", Message(offer=offer_of(eve, number, range(16))))
        await ann.offer_to("ben")
        assert ann.averager.counts.exchanges == 1
        assert "eve" in ann.averager.partners


async def test_partners_that_stall_together_block_the_slices_for_at_most_a_round(tmp_path: Path) -> None:
    assert RUN.round_seconds is not None
    hub = MemoryHub()
    names = ("ann", "ben", "eve", "mallory")
    ann, ben, *stalling = (ExchangePeer(FaultyNetwork(hub, name), tmp_path, shapes=SLICED) for name in names)
    async with training(ann, ben, *stalling):
        for number, peer in enumerate(stalling):
            await asyncio.sleep(5)  # The buckets fill.
            await ask(peer, "ann", Message(offer=offer_of(peer, number, range(16))))
        await ben.offer_to("ann")
        assert ben.events("skip")[0]["reason"] == "busy"
        await asyncio.sleep(RUN.round_seconds)
        await ben.offer_to("ann")
        assert ann.averager.counts.exchanges == 1
        assert set(ann.averager.partners) == {"eve", "mallory"}


async def test_a_partner_that_is_being_dialed_holds_no_slices(tmp_path: Path) -> None:
    hub = MemoryHub()
    uplinks = {"ann": Uplink(), "ben": Uplink(), "far": Uplink(delay_s=3.0)}
    ann, ben, far = (ExchangePeer(ShapedNetwork(hub, name, each), tmp_path) for name, each in uplinks.items())
    async with training(ann, ben, far):
        dialing = asyncio.create_task(ann.offer_to("far"))
        await ben.offer_to("ann")
        assert ben.averager.counts.exchanges == 1 and not dialing.done()
        dialing.cancel()


def offer_of(peer: ExchangePeer, number: int, slices: Sequence[int]) -> Offer:
    offer = Offer(protocol=PROTOCOL, run_id=RUN.run_id, exchange_id=number.to_bytes(16), compute_ms=60_000)
    offer.MergeFrom(Offer(slices=slices, max_slices=len(slices), summary=peer.replica.summary.to_wire()))
    return offer


async def ask(peer: ExchangePeer, partner: str, message: Message) -> Message:
    """Send a message on a new stream, which stays open, and return the response."""
    stream = await peer.network.dial(f"{partner}:1", DEADLINE_S)
    await stream.send(message, DEADLINE_S)
    response = await stream.receive(DEADLINE_S)
    assert response is not None
    return response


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
        ben.averager._open.is_suspended = state == "busy"
        async with training(ann, *([] if state == "alone" else [ben]), offering=[ann]):
            if state == "blocked":
                hub.kill("ben")
            await until(partial(ann.events, "skip"))
            reasons[state] = ann.events("skip")[0]["reason"]
    assert reasons == {"alone": "alone", "busy": "busy", "incompatible": "init-hash", "blocked": "unreachable"}


async def test_leaving_peer_declines_offers(tmp_path: Path) -> None:
    async with pair(tmp_path) as (ann, ben):
        await leave(ben)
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
        await leave(ben)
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
        await until(lambda: torch.allclose(total(ann, ben), mean, atol=1e-5))


async def test_a_delta_in_doubt_does_not_reach_weights_that_have_replaced_its_own(tmp_path: Path) -> None:
    async with pair(tmp_path, offering="") as (ann, ben):
        rolled_back = ann.weights()

        async def roll_back(stream: FaultyStream, message: Message, sending: bool) -> Message:
            if sending and message.HasField("inquiry"):
                state = replace(ann.replica.capture(), weights=rolled_back, anchor=rolled_back, generation=1)
                await ann.replica.queue.run(lambda _: ann.replica.load_state(state))
            return message

        ann.network.fault = roll_back
        ben.network.fault = cut_once("done")
        await ann.offer_to("ben")
        await until(lambda: ann.is_idle and ben.is_idle)
        assert ann.events("exchange") and ann.state.generation == 1
        assert torch.equal(ann.state.weights["w"], rolled_back["w"])


async def test_lost_done_stays_in_doubt_if_the_partner_never_returns(tmp_path: Path) -> None:
    async with pair(tmp_path, offering="") as (ann, ben):
        before = ann.weights()

        async def vanish(stream: FaultyStream, message: Message, sending: bool) -> Message:
            if sending and message.HasField("done"):
                ben.network.vanish()
            return message

        ben.network.fault = vanish
        await ann.offer_to("ben")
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


async def test_a_peer_whose_partners_are_all_busy_makes_few_offers(tmp_path: Path) -> None:
    assert RUN.round_seconds is not None
    hub = MemoryHub()
    ann, *others = (ExchangePeer(FaultyNetwork(hub, f"peer{number}"), tmp_path) for number in range(9))
    with ExitStack() as stack:
        for other in others:
            stack.enter_context(other.averager.suspend())
        async with training(ann, *others, offering=[ann]):
            await asyncio.sleep(RUN.round_seconds)
    assert 0 < ann.averager.counts.declined <= 3 * RUN.exchange.per_round
    assert not any(other.events("skip") for other in others)


async def test_silent_partner_times_out(tmp_path: Path) -> None:
    async with pair(tmp_path) as (ann, ben):
        ben.network.fault = stuck("frame")
        await until(lambda: ann.events("skip"))
        assert ann.events("skip")[0]["reason"] == "silent"


@pytest.mark.parametrize(
    ("reason", "malformed"),
    [
        ("malformed", Message(ack=Ack(received_bytes=10**9))),
        ("oversized", Message(frame=Frame(payload=bytes(MAX_FRAME_BYTES)))),
    ],
)
async def test_a_message_of_the_wrong_shape_or_length_is_refused_and_counted_on_both_sides(
    tmp_path: Path, reason: str, malformed: Message
) -> None:
    async def replace(stream: FaultyStream, message: Message, sending: bool) -> Message:
        return malformed if not sending and message.HasField("frame") else message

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
    async with pair(tmp_path, offering="") as (ann, ben):
        offer = Message(offer=offer_of(ann, 0, [0]))
        assert (await ask(ann, "ben", offer)).answer.slices
        for exchange_id, result in ((bytes(16), Outcome.NOT_APPLIED), (bytes(15) + b"x", Outcome.UNKNOWN)):
            answer = await ask(ann, "ben", Message(inquiry=Inquiry(exchange_id=exchange_id)))
            assert answer.outcome.result == result
        await until(lambda: ben.averager.counts.failed == 1)
        assert (await ask(ann, "ben", offer)).answer.reason == "replayed"


@pytest.mark.parametrize("offering", ["ann", "ben"])
async def test_local_non_finite_weights_are_not_blamed_on_the_partner(tmp_path: Path, offering: str) -> None:
    async with pair(tmp_path, offering) as (ann, ben):
        ann.state.weights["w"].fill_(math.nan)
        await until(lambda: ann.events("skip") and ben.events("skip"))
        assert ann.events("skip")[0]["reason"] == "diverged"
        assert ben.events("skip")[0]["detail"].startswith("the remote peer reported")


def run_out_of_memory(peer: ExchangePeer) -> None:
    """Make a peer abort every exchange that it has accepted, with the reason "busy"."""

    def read(function: object, has_buffers: bool = False) -> torch.Tensor:
        raise torch.OutOfMemoryError("CUDA out of memory")

    peer.averager.view.norm = lambda recompute=False: 1e3  # type: ignore[method-assign]
    peer.averager.view.read = read  # type: ignore[method-assign]


async def test_a_partner_that_accepts_and_aborts_as_busy_gets_no_more_than_its_turns(tmp_path: Path) -> None:
    hub = MemoryHub()
    ann, *others, eve = (
        ExchangePeer(FaultyNetwork(hub, name), tmp_path) for name in ("ann", "ben", "cat", "dan", "eve")
    )
    run_out_of_memory(eve)
    async with training(ann, *others, eve, offering=[ann]):
        await until(lambda: len(ann.events("exchange", "skip")) >= 40)
    offers = [each["partner"] for each in ann.events("exchange", "skip")]
    assert 0 < offers.count("eve") <= len(offers) / 4 + 1


async def test_running_out_of_memory_does_not_cost_the_partner_its_turn(tmp_path: Path) -> None:
    async with pair(tmp_path, offering="") as (ann, _):
        run_out_of_memory(ann)
        for _attempt in range(12):
            await ann.offer_to("ben")
        assert [each["reason"] for each in ann.events("skip")] == ["busy"] * 12
        assert ann.averager.table.last_exchange("ben") == 0


async def test_a_ban_is_forgotten_while_the_peer_is_paused_for_a_night(tmp_path: Path) -> None:
    async with pair(tmp_path, offering="") as (ann, ben):
        for _ in range(20):
            ann.averager.table.record_offense("ben", runtime.monotonic())
        await ben.offer_to("ann")
        assert [each["reason"] for each in ben.events("skip")] == ["banned"]
    await asyncio.sleep(8 * 3600)
    async with training(ann, ben):
        await ben.offer_to("ann")
        assert ben.events("exchange")


async def test_partners_learn_to_wait_for_a_peer_whose_machine_is_busy(tmp_path: Path) -> None:
    async with pair(tmp_path, offering="") as (ann, ben):
        read = ben.averager.view.read
        ben.averager.view.norm()

        def read_late(function: Any, has_buffers: bool = False) -> torch.Tensor:
            runtime.sleep(12)  # It waits for a core, which takes no CPU time.
            return read(function)

        ben.averager.view.read = read_late  # type: ignore[method-assign]
        for _ in range(3):
            await ann.offer_to("ben")
            await until(lambda: ann.is_idle and ben.is_idle)
        assert [each["event"] for each in ann.events("skip", "exchange")] == ["skip", "exchange", "exchange"]
