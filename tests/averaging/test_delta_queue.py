"""Oversized and harmful deltas are refused or reverted, and counted against the partner."""

from __future__ import annotations

import time
from pathlib import Path
from statistics import median

import pytest
import torch

from peer.core.validation import Validation
from peer.replica.validator import LossGuard
from tests.support.exchange_peer import ExchangePeer, training, until
from tests.support.faulty_stream import FaultyNetwork
from tests.support.memory_network import MemoryHub
from tests.support.virtual_time import use_virtual_time

HONEST = ("ben", "cat", "dan", "fay")


@pytest.fixture(autouse=True)
async def virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    use_virtual_time(monkeypatch)


def peers(folder: Path) -> tuple[ExchangePeer, ExchangePeer, list[ExchangePeer]]:
    """Return Ann, Eve, and four others."""
    hub = MemoryHub()
    ann, eve, *others = (ExchangePeer(FaultyNetwork(hub, name), folder) for name in ("ann", "eve", *HONEST))
    return ann, eve, others


async def exchange(initiator: ExchangePeer, partner: ExchangePeer) -> None:
    """Run one exchange and wait until its delta is applied."""
    await initiator.offer_to(partner.name)
    await until(lambda: initiator.is_idle and partner.is_idle)


async def is_checked(peer: ExchangePeer, partner: ExchangePeer, loss_after: float = 1.0) -> bool:
    """Have the partner offer an exchange that changes the peer's loss from 1; return whether the peer checks it."""
    losses = [[loss_after], [1.0]]
    peer.replica.guard = LossGuard(losses.pop)
    await exchange(partner, peer)
    return not losses


async def test_partner_with_a_different_model_is_refused_and_banned(tmp_path: Path) -> None:
    ann, eve, others = peers(tmp_path)
    async with training(ann, eve, *others):
        for other in others:
            await exchange(ann, other)
        before = ann.weights()
        for seed in range(3):
            for weight in eve.state.weights.values():
                weight.copy_(torch.randn(weight.shape, generator=torch.Generator().manual_seed(seed)))
            await exchange(ann, eve)
        assert [event["reason"] for event in ann.events("skip")] == ["proportion"] * 3
        assert "times the outlier threshold" in ann.events("skip")[0]["detail"]
        assert ann.averager.counts.failed == 3

        await eve.offer_to("ann")
        assert eve.events("skip")[-1]["reason"] == "banned"
        assert len(ann.events("skip")) == 3, "offers of a banned peer fill the log"
        assert all(torch.equal(ann.state.weights[name], weight) for name, weight in before.items())


async def test_delta_is_suspicious_if_it_is_an_outlier_or_its_partner_was_harmful(tmp_path: Path) -> None:
    ann, eve, others = peers(tmp_path)
    async with training(ann, eve, *others):
        suspicious = [await is_checked(ann, other) for other in others]
        typical = median(event["delta_norm"] for event in ann.events("exchange"))
        size = sum(weight.numel() for weight in ann.state.weights.values())
        for times in (3, 1, 1):
            for name, weight in eve.state.weights.items():
                noise = torch.randn(weight.shape, generator=torch.Generator().manual_seed(0))
                weight.copy_(ann.state.weights[name] + times * typical / size**0.5 * noise)
            suspicious.append(await is_checked(ann, eve, loss_after=times))
    assert suspicious == [True, False, False, False, True, True, False]


async def test_every_delta_from_a_distant_model_with_different_validation_data_is_suspicious(tmp_path: Path) -> None:
    suspicious = list[bool]()
    ann, eve, _ = peers(tmp_path)
    ann.state.validation = Validation(2.0, 0, "run")
    initial = ann.weights()
    async with training(ann, eve):
        for dataset in ("run", "run", "other"):
            eve.state.validation = Validation(2.0, 0, dataset)
            for name, weight in eve.state.weights.items():
                ann.state.weights[name].copy_(initial[name])
                weight.copy_(0.5 * initial[name])
            suspicious.append(await is_checked(ann, eve))
    assert suspicious[1:] == [False, True]


async def test_late_delta_does_not_change_the_served_final_model(tmp_path: Path) -> None:
    ann, eve, _ = peers(tmp_path)
    async with training(ann, eve):
        before, ann.replica.is_final = ann.weights(), True
        await exchange(ann, eve)
    assert [event["reason"] for event in ann.events("skip")] == ["finished"]
    assert all(torch.equal(ann.state.weights[name], weight) for name, weight in before.items())


async def test_a_harmful_delta_is_reverted_and_counted_against_the_partner(tmp_path: Path) -> None:
    ann, eve, _ = peers(tmp_path)
    async with training(ann, eve):
        before = ann.weights()
        assert await is_checked(ann, eve, loss_after=2.0)
        await until(lambda: ann.events("skip"))
        assert all(torch.allclose(ann.state.weights[name], weight, atol=1e-5) for name, weight in before.items())
        (skip,), (done,) = ann.events("skip"), ann.events("exchange")
        assert (skip["partner"], skip["outcome"], skip["reason"]) == ("eve", "failed", "harmful")
        assert skip["exchange_id"] == done["exchange_id"]
        assert ann.averager._stats.scores.backoff("eve").failures
        assert eve.averager.counts.exchanges == 1 and not eve.events("skip")

        for _ in range(2):
            assert await is_checked(ann, eve, loss_after=2.0)
        await until(lambda: ann.averager._stats.scores.is_banned("eve", time.monotonic()))
