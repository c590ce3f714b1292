"""Deltas are applied by both sides or by neither, and measured with the gradients of the surrounding steps."""

import asyncio
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
import torch

from peer.averaging import delta as delta_module
from peer.averaging.delta import Delta, SlicedModel
from peer.averaging.score import SUSPICIOUS_SCORE, Effect
from peer.net.memory_network import MemoryHub
from peer.net.wire.peer_pb2 import Message
from peer.progress.stage import Stage
from peer.run.definition import ExchangeConfig
from tests.averaging.exchange_peer import RUN, SHAPES, ExchangePeer, shared_weights, training, until
from tests.averaging.faulty_stream import FaultyNetwork, FaultyStream
from tests.support.manual_replica import ManualReplica

pytestmark = pytest.mark.virtual

HONEST = ("ben", "cat", "dan", "fay")

REFILL_S = 20.0
"""Time in which the token buckets refill. It is shorter than a ban."""


def peers(folder: Path, non_iid: bool = False) -> tuple[ExchangePeer, ExchangePeer, list[ExchangePeer]]:
    """Return Ann, Eve, and four others."""
    hub, run = MemoryHub(), replace(RUN, exchange=ExchangeConfig(non_iid=non_iid))
    ann, eve, *others = (ExchangePeer(FaultyNetwork(hub, name), folder, run) for name in ("ann", "eve", *HONEST))
    return ann, eve, others


async def exchange(initiator: ExchangePeer, partner: ExchangePeer) -> float:
    """Run one exchange, wait until its delta is applied, and return how far the initiator has moved."""
    await asyncio.sleep(REFILL_S)
    before = initiator.weights()["w"]
    await initiator.offer_to(partner.name)
    await until(lambda: initiator.is_idle and partner.is_idle)
    return float((initiator.state.weights["w"] - before).norm())


def garble(peer: ExchangePeer) -> None:
    """Replace a peer's weights by random ones of the same norm."""
    peer.state.weights["w"].copy_(torch.randn(48, 32, generator=torch.Generator().manual_seed(0)))


@pytest.mark.parametrize("non_iid", [False, True])
async def test_a_partner_with_a_different_model_is_refused_unless_the_data_differs(
    tmp_path: Path, non_iid: bool
) -> None:
    ann, eve, others = peers(tmp_path, non_iid)
    garble(eve)
    async with training(ann, eve, *others):
        assert all([await exchange(ann, other) for other in others])
        assert [bool(await exchange(ann, eve)), bool(await exchange(eve, ann))] == [non_iid] * 2
        assert {event["reason"] for event in eve.events("skip")} == (set() if non_iid else {"far"})


async def test_the_weighted_mean_is_exact_although_exchanges_are_refused(tmp_path: Path) -> None:
    """Eve's distance grows through the limit, so that some exchanges are refused by only one of the two sides."""
    ann, eve, others = peers(tmp_path)
    everyone = [ann, eve, *others]
    work_weights = {each.name: 1 + number / 4 for number, each in enumerate(everyone)}
    generator = torch.Generator().manual_seed(0)

    def weighted_sum() -> torch.Tensor:
        return torch.stack([work_weights[each.name] * each.state.weights["w"] for each in everyone]).sum(0)

    by_replica = {each.replica: work_weights[each.name] for each in everyone}
    with patch.object(ManualReplica, "work_weight", property(by_replica.get)):
        async with training(*everyone):
            for noise in torch.linspace(0, 1, 10):
                eve.state.weights["w"] += noise * torch.randn(48, 32, generator=generator)
                before = weighted_sum()
                for one, other in pairwise([*everyone, eve, ann]):
                    await exchange(one, other)
                torch.testing.assert_close(weighted_sum(), before, rtol=0, atol=1e-4)
    assert eve.events("exchange")
    assert {"far"} == {event["reason"] for event in eve.events("skip") if event["outcome"] == "failed"}


async def test_a_peer_that_most_partners_refuse_has_strayed_until_its_state_is_replaced(tmp_path: Path) -> None:
    ann, eve, others = peers(tmp_path)
    garble(eve)
    async with training(ann, eve, *others):
        for one, other in pairwise([ann, *others, ann]):
            await exchange(one, other)
        verdicts = []
        for other in others:
            await exchange(eve, other)
            verdicts.append(eve.averager.has_strayed)
        assert verdicts == [False, False, True, True]
        assert not any(each.averager.has_strayed for each in (ann, *others))
        eve.replica.catch_up(ann.state)
        assert not eve.averager.has_strayed
        assert all([await exchange(eve, other) for other in others])
        assert not eve.averager.has_strayed


async def test_a_sole_partner_that_turns_to_garbage_stays_refused_and_both_know_it(tmp_path: Path) -> None:
    ann, eve, _ = peers(tmp_path)
    async with training(ann, eve):
        assert await exchange(ann, eve)
        garble(eve)
        for _attempt in range(6):
            assert not await exchange(ann, eve)
        assert [event["reason"] for event in ann.events("skip")] == ["far"] * 6
        assert ann.averager.has_strayed and eve.averager.has_strayed  # Their losses then decide which of them moves.


@pytest.mark.parametrize(("partner_step", "is_accepted"), [(0.8, True), (3.0, False)])
async def test_a_sole_partner_may_have_moved_as_far_as_this_peer(
    tmp_path: Path, partner_step: float, is_accepted: bool
) -> None:
    """In the first steps of a run, the weights can change by most of their norm between two exchanges."""
    ann, ben, _ = peers(tmp_path)
    generator = torch.Generator().manual_seed(1)
    async with training(ann, ben):
        assert await exchange(ann, ben)
        for each, step in ((ann, 0.8), (ben, partner_step)):
            each.state.weights["w"] += step * torch.randn(48, 32, generator=generator)
            each.averager.view.norm(recompute=True)
        assert bool(await exchange(ann, ben)) == is_accepted


@pytest.mark.parametrize("variances", [(1e4, 1e4), (1.0, 1e4)])
async def test_large_running_statistics_neither_hide_a_difference_nor_cause_refusals(
    tmp_path: Path, variances: tuple[float, float]
) -> None:
    hub = MemoryHub()
    shapes = {**SHAPES, "norm.running_var": (48, 32)}
    ann, ben, cat = (ExchangePeer(FaultyNetwork(hub, name), tmp_path, shapes=shapes) for name in ("ann", "ben", "cat"))
    for each, variance in zip((ann, ben), variances, strict=True):
        each.state.weights["norm.running_var"].fill_(variance)
    expected = (ann.weights()["w"] - ben.weights()["w"]).norm() / ann.weights()["w"].norm() / 2**0.5
    async with training(ann, ben, cat):
        for _slice in range(2):
            await exchange(ann, ben)
    assert not ann.events("skip")
    assert {event["divergence"] is None for event in ann.events("exchange")} == {False, True}
    assert max(event["divergence"] or 0 for event in ann.events("exchange")) == pytest.approx(float(expected), rel=0.1)
    assert ann.state.weights["norm.running_var"].mean() == pytest.approx(sum(variances) / 2)


async def test_a_partner_that_keeps_sending_invalid_deltas_is_banned(tmp_path: Path) -> None:
    ann, eve, _ = peers(tmp_path, non_iid=True)  # Otherwise, Eve may be the first to refuse, because Ann is far.
    eve.state.weights["w"].mul_(100)
    async with training(ann, eve):
        assert [await exchange(ann, eve) for _ in range(3)] == [0, 0, 0]
        assert [event["reason"] for event in ann.events("skip")] == ["proportion"] * 3
        await eve.offer_to("ann")
        assert eve.events("skip")[-1]["reason"] == "banned"
        assert len(ann.events("skip")) == 3, "offers of a banned peer fill the log"


@pytest.mark.parametrize("change", ["final", "replaced"])
async def test_a_late_delta_changes_neither_final_nor_replaced_weights(tmp_path: Path, change: str) -> None:
    async def change_the_state(stream: FaultyStream, message: Message, sending: bool) -> Message:
        if message.HasField("done") and change == "final":
            ann.replica.end_loop()
            ann.replica.conclusion.record(Stage.FINAL)
        elif message.HasField("done"):
            ann.replica.catch_up(replace(ann.state, generation=1))
        return message

    ann, eve, _ = peers(tmp_path)
    ann.network.fault = change_the_state
    async with training(ann, eve):
        assert await exchange(ann, eve) == 0
        assert ann.averager.counts.exchanges == 1


@pytest.mark.parametrize("role", ["initiator", "responder"])
@pytest.mark.parametrize(("non_iid", "steps_first"), [(False, True), (False, False), (True, True)])
async def test_the_measured_benefit_is_the_decrease_of_a_quadratic_loss(
    tmp_path: Path, role: str, non_iid: bool, steps_first: bool
) -> None:
    ann, eve, _ = peers(tmp_path, non_iid)
    weight, optimum, effects = ann.state.weights["w"], eve.weights()["w"], list[Effect]()
    ann.averager.gate.record_effect = lambda partner, effect: effects.append(effect)  # type: ignore[method-assign]
    ann.replica.optimizer.param_groups[0]["lr"] = 0.0
    serve, ann.replica.queue.serve = ann.replica.queue.serve, lambda: None  # type: ignore[method-assign]

    def step() -> float:
        weight.grad = weight - optimum
        ann.replica.step(work=0)
        return float((weight - optimum).square().sum() / 2)

    async with training(ann, eve):
        before = step()
        await (ann.offer_to("eve") if role == "initiator" else eve.offer_to("ann"))
        await until(lambda: ann.averager._deltas.pending)
        if steps_first:
            step()
        serve()
        after = step()
        ann.averager._deltas.update_scores()
    decreases = [each.pull * each.sweeps * each.benefit for each in effects]
    assert after < 0.9 * before
    assert [each.is_partial for each in effects] == ([] if non_iid else [not steps_first])
    assert all(0 < each <= 1.001 * (before - after) for each in decreases)
    if steps_first and not non_iid:
        assert decreases == pytest.approx([before - after], rel=1e-3)


def test_a_sample_of_a_large_delta_is_bounded_and_unbiased(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delta_module, "MAX_BATCH", 2048)
    monkeypatch.setattr(delta_module, "MAX_SAMPLE", 4096)
    weights = {"w": torch.zeros(256, 128)}
    weights["w"].grad = torch.arange(256.0).remainder(16)[:, None].expand(256, 128)  # constant within each slice
    layout, random, slopes = SlicedModel({"w": (256, 128)}, "none").layout(range(16)), Random(0), []
    for _ in range(200):
        delta = Delta(layout, torch.ones(256 * 128).numpy().tobytes(), b"")
        sample = delta.take_sample(random.sample(range(16), 16))
        delta.add_(0.0, weights)
        slopes.append(sample.slope(weights))
    assert len(set(slopes)) > 10
    assert sum(slopes) / len(slopes) == pytest.approx(float(weights["w"].grad.sum()), rel=0.1)


@pytest.mark.slow
async def test_a_steady_pull_is_recognized_in_a_model_with_ten_million_parameters(tmp_path: Path) -> None:
    hub = MemoryHub()
    shapes: dict[str, tuple[int, ...]] = {f"layer{number}": (1024, 1024) for number in range(10)}
    ann, eve, *others = (
        ExchangePeer(FaultyNetwork(hub, name), tmp_path, shapes=shapes) for name in ("ann", "eve", *HONEST[:3])
    )
    # Each honest peer is the optimum plus its own noise. Eve adds her own noise to Ann's weights instead.
    optimum = shared_weights(shapes)
    pull = {name: each - optimum[name] for name, each in eve.weights().items()}
    ann.replica.optimizer.param_groups[0]["lr"] = 0.0

    def step() -> None:
        for name, weight in ann.state.weights.items():
            weight.grad = weight - optimum[name]
        ann.replica.step(work=0)

    async with training(ann, eve, *others):
        for _ in range(7):
            await asyncio.sleep(30)  # The partners' token buckets refill.
            for partner in (*others, eve):
                for name, weight in eve.state.weights.items() if partner is eve else ():
                    weight.copy_(ann.state.weights[name] + pull[name])
                with patch.object(ann.replica.queue, "serve"):
                    await ann.offer_to(partner.name)
                    step()
                ann.replica.queue.serve()
                step()
                await until(lambda: ann.is_idle)
        ann.averager._deltas.update_scores()
    assert len(ann.events("exchange")) == 28
    assert ann.averager.table.get("eve").score.score < SUSPICIOUS_SCORE
    assert all(ann.averager.table.get(each.name).score.score >= SUSPICIOUS_SCORE for each in others)
