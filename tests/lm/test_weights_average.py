"""`WeightsAverager`: the mean of several peers' weights, tested against `torch.mean`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch

from peer.core.amendment import AccessRules, Amendment
from peer.core.state import Tensors
from peer.errors import Unreachable
from peer.lm.manifest import Manifest
from peer.lm.model_source import ModelSource
from peer.lm.swarm_weights import WeightsAverager
from peer.membership.member_list import MemberList
from peer.wire.peer_pb2 import Message
from tests.support.fake_donor import RUN, WEIGHTS_LAYOUT, FakeDonor, die_after, stall, start_client, start_donors
from tests.support.memory_network import MemoryHub
from tests.support.messages import collect_messages

ORGANIZED = replace(RUN, organizer="00" * 32)


async def average(hub: MemoryHub, count: int, run: Manifest = RUN, rules: AccessRules | None = None) -> ModelSource:
    """Average weights as a client that does not participate in the run."""
    members = MemberList(await start_client(hub, "client"), run)
    members.amendments.current = Amendment(access=rules or AccessRules())
    return await WeightsAverager(run, members, WEIGHTS_LAYOUT, 0.0).average(count)


def assert_mean(found: ModelSource, models: list[Tensors]) -> None:
    expected = {name: torch.stack([each[name].double() for each in models]).mean(0).float() for name in models[0]}
    torch.testing.assert_close(found.weights, expected, rtol=1e-6, atol=1e-7)


def names(found: ModelSource) -> list[str]:
    return [each.peer_id for each in found.peers]


# ---------------------------------------------------------------- honest peers


async def test_the_average_is_the_mean_of_the_models_with_their_divergence() -> None:
    hub = MemoryHub()
    donors = await start_donors(hub, ann=10, ben=10, cat=10)
    messages = collect_messages()
    found = await average(hub, 3)
    assert_mean(found, [donor.state.weights for donor in donors])
    distances = [
        sum(float((donor.state.weights[name] - weight).square().sum()) for name, weight in found.weights.items())
        for donor in donors
    ]
    size = sum(float(weight.square().sum()) for weight in found.weights.values())
    assert found.divergence == pytest.approx((sum(distances) / 3 / size) ** 0.5, rel=1e-5)
    assert set(names(found)) == {"ann", "ben", "cat"}
    assert {(each.round, each.tokens) for each in found.peers} == {(10, 30)}
    assert len([message for message in messages if "sent weights from round 10" in message]) == 3


@pytest.mark.parametrize(
    ("settings", "speeds", "weights"),
    [
        ({}, [100, 200, 700], [1, 2, 7]),
        ({}, [100, 200, 10**6], [1, 2, 20]),  # ten times the median
        ({"max_speed": 300.0}, [100, 200, 700], [1, 2, 3]),
        ({"equal_weights": True}, [100, 200, 700], [1, 1, 1]),
    ],
)
async def test_the_average_is_weighted_by_work(settings: dict[str, Any], speeds: list[int], weights: list[int]) -> None:
    hub, run = MemoryHub(), replace(RUN, exchange=replace(RUN.exchange, **settings))
    donors = await start_donors(hub, run, ann=10, ben=10, cat=10)
    for donor, speed in zip(donors, speeds, strict=True):
        await donor.publish(10, work_weight=speed)
    repeated = [donor.state.weights for donor, weight in zip(donors, weights, strict=True) for _ in range(weight)]
    assert_mean(await average(hub, 3, run), repeated)


async def test_single_peer_is_exported_bitwise() -> None:
    hub = MemoryHub()
    (ann,) = await start_donors(hub, ann=1)
    found = await average(hub, 1)
    assert all(torch.equal(found.weights[name], weight) for name, weight in ann.state.weights.items())
    assert found.divergence == 0.0


async def test_only_the_requested_number_of_peers_is_asked_most_advanced_first() -> None:
    hub = MemoryHub()
    donors = await start_donors(hub, ann=7, ben=10, cat=9, dan=8)
    assert names(await average(hub, 2)) == ["ben", "cat"]
    assert [donor.served for donor in donors] == [0, 1, 1, 0]


async def test_fewer_peers_than_requested_are_averaged_and_none_is_an_error() -> None:
    hub = MemoryHub()
    with pytest.raises(Unreachable, match=r"sent its weights \(none was found\); .* peer join --serve"):
        await average(hub, 1)
    (ann,) = await start_donors(hub, ann=10)
    assert names(await average(hub, 3)) == ["ann"]
    serve_another_run(ann)
    with pytest.raises(Unreachable, match=f"no peer of run {RUN.run_id} sent its weights \\(ann: run: the remote"):
        await average(hub, 1)


async def test_blocked_peers_are_not_asked() -> None:
    hub = MemoryHub()
    ann, _ = await start_donors(hub, ORGANIZED, ann=12, ben=10)
    assert names(await average(hub, 2, ORGANIZED, AccessRules(frozenset({"ann"})))) == ["ben"]
    assert ann.served == 0


async def test_a_download_ends_when_the_client_is_blocked() -> None:
    hub = MemoryHub()
    (ann,) = await start_donors(hub, ORGANIZED, ann=10)

    async def block(donor: FakeDonor, message: Message) -> None:
        donor.members.amendments.current = Amendment(1, AccessRules(frozenset({"client"})))

    ann.fault = block
    with pytest.raises(Unreachable, match="blocked"):
        await average(hub, 1, ORGANIZED)


# ---------------------------------------------------------------- peers that fail


async def test_peer_that_dies_during_the_download_is_replaced_and_excluded() -> None:
    hub = MemoryHub()
    ann, ben, cat = await start_donors(hub, ann=12, ben=10, cat=11)
    ann.fault = die_after(2)  # the header and a chunk
    messages = collect_messages()
    found = await average(hub, 2)
    assert names(found) == ["cat", "ben"]
    assert_mean(found, [ben.state.weights, cat.state.weights])
    assert "skipping peer ann: ann:1 cannot be reached" in messages


async def test_a_silent_peer_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.lm.swarm_weights.DOWNLOAD_S", 0.2)
    hub = MemoryHub()
    (eve,) = await start_donors(hub, eve=10)
    eve.fault = stall
    with pytest.raises(Unreachable, match="eve: the peer sent no weights within"):
        await average(hub, 1)


def serve_nan(donor: FakeDonor) -> None:
    donor.state.weights["transformer.ln_f.bias"] = torch.full((16,), torch.nan)


def serve_another_run(donor: FakeDonor) -> None:
    donor.serve_run(replace(RUN, seed=RUN.seed + 1))


def serve_round_0(donor: FakeDonor) -> None:
    donor.state.round = 0


def serve_a_round_past_the_end(donor: FakeDonor) -> None:
    donor.state.round = RUN.rounds + 1


Attack = Callable[[FakeDonor], None]


@pytest.mark.parametrize(
    ("lie", "reason"),
    [
        (serve_nan, "non-finite: the donor's weights/transformer.ln_f.bias is not finite"),
        (serve_another_run, "run: the remote"),
        (serve_round_0, "malformed: the donor sent round 0; expected 4 to 100"),
        (serve_a_round_past_the_end, "malformed: the donor sent round 101; expected 4 to 100"),
    ],
)
async def test_invalid_weights_are_refused_with_the_reason(lie: Attack, reason: str) -> None:
    hub = MemoryHub()
    ann, eve, ben = await start_donors(hub, ann=10, eve=9, ben=8)
    lie(eve)
    messages = collect_messages()
    found = await average(hub, 2)
    assert names(found) == ["ann", "ben"]
    assert_mean(found, [ann.state.weights, ben.state.weights])
    assert any(reason in message for message in messages)


async def test_a_peer_with_an_implausible_round_does_not_exclude_the_others() -> None:
    hub = MemoryHub()
    await start_donors(hub, eve=90, ann=10, ben=11, cat=9, late=2)
    found = await average(hub, 5)
    assert names(found) == ["ben", "ann", "cat"]


# ---------------------------------------------------------------- peers with different models


def serve_another_origin(donor: FakeDonor) -> None:
    donor.state.init_hash = "other"


def serve_opposite_weights(donor: FakeDonor) -> None:
    donor.state.weights = {name: -weight for name, weight in donor.state.weights.items()}


def serve_huge_weights(donor: FakeDonor) -> None:
    donor.state.weights = {name: torch.full_like(weight, 3e38) for name, weight in donor.state.weights.items()}


def serve_zeros(donor: FakeDonor) -> None:
    donor.state.weights = {name: torch.zeros_like(weight) for name, weight in donor.state.weights.items()}


@pytest.mark.parametrize("round", [12, 7], ids=["first", "last"])
@pytest.mark.parametrize("lie", [serve_another_origin, serve_opposite_weights, serve_huge_weights, serve_zeros])
async def test_majority_selects_the_model_in_any_order(lie: Attack, round: int) -> None:
    hub = MemoryHub()
    eve, *honest = await start_donors(hub, eve=round, ann=10, ben=9, cat=8)
    lie(eve)
    found = await average(hub, 3)
    assert set(names(found)) == {"ann", "ben", "cat"}
    assert_mean(found, [donor.state.weights for donor in honest])
    assert found.divergence is not None and found.divergence < 0.1


async def test_tie_between_models_selects_the_first_with_a_warning() -> None:
    hub = MemoryHub()
    _, eve = await start_donors(hub, ann=9, eve=10)
    serve_opposite_weights(eve)
    messages = collect_messages()
    found = await average(hub, 2)
    assert names(found) == ["eve"]
    assert "split evenly between two models" in messages[-1]


async def test_one_model_is_selected_if_all_peers_differ() -> None:
    hub = MemoryHub()
    for seed, donor in enumerate(await start_donors(hub, ann=12, ben=11, cat=10, dan=9)):
        torch.manual_seed(seed)
        donor.state.weights = {name: torch.randn(weight.shape) for name, weight in donor.state.weights.items()}
    found = await average(hub, 2)
    assert names(found) == ["cat"]


async def test_manifest_initial_weights_select_the_model() -> None:
    hub, run = MemoryHub(), replace(RUN, init_hash="0" * 64)
    ann, _, _ = await start_donors(hub, run, ann=9, eve=10, eva=10)
    ann.state.init_hash = run.init_hash
    messages = collect_messages()
    found = await average(hub, 3, run)
    assert names(found) == ["ann"]
    assert any("init-hash: the donor has the wrong initial weights ('same')" in message for message in messages)


async def test_peer_with_negligible_weight_is_not_downloaded() -> None:
    hub = MemoryHub()
    donors = await start_donors(hub, ann=10, ben=10, cat=10)
    for donor, weight in zip(donors, (1000, 100, 1), strict=True):
        await donor.publish(10, work_weight=weight)
    assert names(await average(hub, 3)) == ["ann", "ben"] and not donors[2].served
