"""`WeightsFetcher` returns the honest peers' model, whatever a minority claims or sends."""

from __future__ import annotations

import asyncio
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from peer.errors import ConfigError, Unreachable
from peer.lm.export.loading import load_weights
from peer.lm.export.model_card import Layout, model_card
from peer.lm.export.model_source import ModelSource
from peer.lm.export.swarm_weights import WeightsFetcher, export_layout
from peer.lm.export.verification import Verifier
from peer.lm.manifest import Manifest
from peer.membership.member_list import MemberList
from peer.net.memory_network import MemoryHub
from peer.net.records.member import Claims
from peer.net.records.summary import StateSummary
from peer.net.records.validation import Validation
from peer.net.version import Version
from peer.net.wire.peer_pb2 import Message
from peer.replica.state import Tensors
from peer.run.access import AccessList
from peer.run.amendment import Amendment, Rollback
from peer.system import runtime
from tests.statesync.fake_donor import RUN, FakeDonor, Fault, die_after, initial_weights, stall, start_client
from tests.support.messages import collect_messages

pytestmark = pytest.mark.virtual

ORGANIZED = replace(RUN, organizer="00" * 32, secret="11" * 16)
TEXT = np.frombuffer(b"Call me Ishmael. Some years ago, ", np.uint8).astype(np.uint16)
BATCH = torch.from_numpy(TEXT.astype(np.int64))[None]


@cache
def trained(steps: int = 20) -> Tensors:
    """Return the run's weights after training on the validation text."""
    model = RUN.initial_model()
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(steps):
        torch.autograd.backward(torch.nn.functional.cross_entropy(model(BATCH[:, :-1]).logits[0], BATCH[0, 1:]))
        optimizer.step()
        optimizer.zero_grad()
    return {name: weight.detach() for name, weight in model.named_parameters()}


def with_noise(weights: Tensors, scale: float, seed: int) -> Tensors:
    generator = torch.Generator().manual_seed(seed)
    return {name: each + scale * torch.randn(each.shape, generator=generator) for name, each in weights.items()}


def honest(seed: int) -> Tensors:
    return with_noise(trained(), 1e-3, seed)


def noise(seed: int = 0) -> Tensors:
    return with_noise(initial_weights(0), 1.0, seed)


def loss_of(weights: Tensors) -> float:
    with torch.no_grad():
        logits = load_weights(RUN.initial_model(), weights)(BATCH[:, :-1]).logits
    return float(torch.nn.functional.cross_entropy(logits[0], BATCH[0, 1:]))


def flat(weights: Tensors) -> torch.Tensor:
    return torch.cat([weights[name].flatten() for name in trained()])


@cache
def verifier() -> Verifier:
    return Verifier(RUN, TEXT, "a sentence", torch.device("cpu"))


async def serve(hub: MemoryHub, run: Manifest = RUN, round: int = 10, /, **models: Tensors) -> list[FakeDonor]:
    """Start a donor for each model."""
    donors = [FakeDonor(hub, name, 0, round, run) for name in models]
    for donor in donors:
        donor.state.weights = models[donor.name]
        await donor.start()
    return donors


async def fetch(
    hub: MemoryHub, count: int | None = 3, measure: bool = True, run: Manifest = RUN, amendment: Amendment | None = None
) -> ModelSource:
    """Fetch weights as a client that does not participate in the run."""
    members = MemberList(await start_client(hub, "client"), run)
    members.amendments.current = amendment or Amendment()
    with tempfile.TemporaryDirectory() as folder:
        found = await WeightsFetcher(
            run, export_layout(run), members, verifier() if measure else None, Path(folder), 0.0
        ).fetch(count)
        assert not list(Path(folder).iterdir())
    return found


def agreeing(found: ModelSource) -> set[str]:
    return {each.peer_id for each in found.peers if each.agrees}


def assert_honest(found: ModelSource) -> None:
    """Assert that the weights are within three times the honest peers' spread of an honest model."""
    spread = 1.1 * (flat(honest(0)) - flat(honest(1))).norm()
    assert min((flat(found.weights) - flat(honest(seed))).norm() for seed in range(20)) <= 3 * spread


# ---------------------------------------------------------------- honest peers


async def test_the_result_for_honest_peers_is_about_their_mean() -> None:
    hub = MemoryHub()
    ann, *_ = await serve(hub, ann=honest(0), ben=honest(1), cat=honest(2))
    await ann.publish(10, work_weight=1e9)
    found = await fetch(hub, measure=False)
    mean = torch.stack([flat(honest(seed)) for seed in range(3)]).mean(0)
    assert (flat(found.weights) - mean).norm() < 0.02 * (flat(honest(0)) - mean).norm()
    assert (found.round, agreeing(found), found.warnings) == (10, {"ann", "ben", "cat"}, [])


async def test_the_exported_model_is_measured_and_described() -> None:
    hub = MemoryHub()
    await serve(hub, ann=honest(0), ben=honest(1), cat=honest(2))
    found = await fetch(hub)
    assert found.measurement and found.measurement.loss == pytest.approx(loss_of(found.weights), rel=1e-5)
    card = model_card(found, RUN, Layout())
    assert all(fact in card for fact in (f"{found.measurement.loss:.4f} on a sentence", "3 of 3", "`ben`"))
    assert "Warning" not in card


@pytest.mark.slow
async def test_three_random_peers_are_asked_whatever_they_claim() -> None:
    hub = MemoryHub()
    donors = await serve(hub, **{f"peer{number}": trained() for number in range(5)})
    await donors[0].publish(99, work_weight=1e15, tokens=10**15)
    await donors[1].publish(0, age_s=30, work_weight=1e-9)
    asked = Counter[str]()
    for _ in range(30):
        found = await fetch(hub, measure=False)
        asked.update(agreeing(found))
        assert torch.equal(flat(found.weights), flat(trained()))
    assert sum(donor.served for donor in donors) == 90
    assert all(0 < asked[donor.name] < 30 for donor in donors)  # fails by chance once in a million times


async def test_missing_peers_are_an_error_with_the_reason() -> None:
    hub = MemoryHub()
    with pytest.raises(Unreachable, match=r"sent its weights \(none was found\); .* peer join --serve"):
        await fetch(hub)
    (ann,) = await serve(hub, ann=trained())
    ann.serve_run(replace(RUN, seed=RUN.seed + 1))
    with pytest.raises(Unreachable, match=f"no peer of run {RUN.run_id} sent its weights \\(ann: run: the remote"):
        await fetch(hub)


async def test_blocked_peers_are_not_asked_and_a_blocked_client_is_refused() -> None:
    hub = MemoryHub()
    ann, ben = await serve(hub, ORGANIZED, ann=honest(0), ben=honest(1))
    amendment = Amendment(access=AccessList(frozenset({"ann"})))
    assert agreeing(await fetch(hub, run=ORGANIZED, amendment=amendment)) == {"ben"}
    ben.members.amendments.current = Amendment(1, AccessList(frozenset({"client"})))
    with pytest.raises(Unreachable, match="blocked"):
        await fetch(hub, run=ORGANIZED, amendment=amendment)
    assert ann.served == 0


# ---------------------------------------------------------------- warnings and refusals


@pytest.mark.parametrize(
    ("models", "round", "measure", "warning"),
    [
        (lambda: [trained()], 10, True, "believe peer0"),
        (lambda: [trained()] * 2, 10, False, "fewer than 3 peers"),
        (lambda: [initial_weights(0)] * 3, 10, True, "untrained"),
        (lambda: [trained()] * 3, 0, False, "untrained"),
        (lambda: [trained(), initial_weights(5)], 10, True, "no majority"),
    ],
    ids=["one", "two unmeasured", "initial weights", "round 0", "tie"],
)
async def test_an_untrained_or_unverifiable_model_has_a_warning(
    models: Callable[[], list[Tensors]], round: int, measure: bool, warning: str
) -> None:
    hub = MemoryHub()
    await serve(hub, RUN, round, **{f"peer{number}": each for number, each in enumerate(models())})
    found = await fetch(hub, measure=measure)
    assert any(torch.equal(flat(found.weights), flat(each)) for each in models())
    assert len(found.warnings) == bool(warning) and all(warning in each for each in found.warnings)
    assert all(each in model_card(found, RUN, Layout()) for each in found.warnings)


async def test_garbage_is_refused_even_if_all_peers_agree() -> None:
    hub = MemoryHub()
    await serve(hub, ann=noise(), ben=noise(), cat=noise())
    with pytest.raises(ConfigError, match="clearly worse"):
        await fetch(hub)


# ---------------------------------------------------------------- dishonest peers


@pytest.mark.parametrize("measure", [True, False])
@pytest.mark.parametrize(("peers", "count"), [(2, 3), (20, 3), (20, 8), (20, 21)])
async def test_noise_from_the_peer_with_the_highest_work_weight_is_not_exported(
    peers: int, count: int, measure: bool
) -> None:
    hub = MemoryHub()
    eve, *_ = await serve(hub, eve=noise(), **{f"peer{seed}": honest(seed) for seed in range(peers)})
    await eve.publish(11, work_weight=1e15)
    found = await fetch(hub, count, measure)
    assert_honest(found)
    assert "eve" not in agreeing(found) and 0 <= found.agreeing - min(peers, count) <= 1  # The number of models is odd.


async def test_a_nearby_model_with_the_lowest_loss_does_not_win() -> None:
    assert loss_of(trained(22)) < loss_of(honest(0))
    assert (flat(trained(22)) - flat(trained())).norm() < 0.2 * flat(trained()).norm()
    hub = MemoryHub()
    await serve(hub, eve=trained(22), ann=honest(0), ben=honest(1))
    assert agreeing(await fetch(hub)) == {"ann", "ben"}


@pytest.mark.parametrize("peers", [1, 2])
async def test_a_model_that_agrees_and_has_the_lowest_loss_gets_no_more_than_its_share(peers: int) -> None:
    models = {f"peer{seed}": with_noise(trained(), 0.02, seed) for seed in range(peers)}
    mean = torch.stack([flat(each) for each in models.values()]).mean(0)
    direction = {name: trained(30)[name] - each for name, each in trained().items()}
    spread = (flat(models["peer0"]) - flat(trained())).norm()
    eve = {name: each + 1.5 * spread / flat(direction).norm() * direction[name] for name, each in trained().items()}
    hub = MemoryHub()
    await serve(hub, eve=eve, **models)
    found = await fetch(hub)
    assert "eve" in agreeing(found) and found.measurement and loss_of(eve) < found.measurement.loss
    assert (flat(found.weights) - mean).norm() <= 1.01 * (flat(eve) - mean).norm() / (peers + 1)
    assert ["eve" in each for each in found.warnings] == [True] * (peers == 1)


async def test_a_minority_that_claims_a_rollback_is_not_preferred() -> None:
    hub = MemoryHub()
    amendment = Amendment(7, rollback=Rollback(7, 5, "0" * 64))
    donors = await serve(hub, ORGANIZED, eve=trained(22), ann=honest(0), ben=honest(1))
    for donor in donors:
        donor.state.generation = 7
        await donor.publish(10)
        if donor.name == "eve":
            with pytest.raises(Unreachable, match="rollback"):
                await fetch(hub, run=ORGANIZED, amendment=amendment)
    assert_honest(await fetch(hub, run=ORGANIZED, amendment=amendment))


UINT64 = st.sampled_from([0, 10]) | st.integers(0, 2**64 - 1)
SUMMARIES = st.builds(
    StateSummary,
    round=UINT64,
    generation=st.just(0) | UINT64,
    validation=st.none() | st.builds(Validation, st.floats(), UINT64, st.text()),
    weights=st.sampled_from(["missing", "initial", "trained"]),
    tokens=UINT64,
    init_hash=st.text(),
    work_weight=st.floats(),
)
RECORDS = st.fixed_dictionaries(
    {
        "round": UINT64,
        "shard": UINT64,
        "claims": st.builds(Claims, st.floats(), st.floats(), st.floats(), st.tuples(st.text()), SUMMARIES),
        "node": st.text(),
        "swarm_size": st.floats(),
    },
    optional={"version": st.just(Version()) | st.builds(Version, UINT64, st.text()), "expires_s": st.floats()},
)
HEADERS = st.fixed_dictionaries(
    {"round": UINT64, "tokens": UINT64, "snapshot_id": UINT64, "init_hash": st.text().map("same".__add__) | st.text()},
    optional={"generation": UINT64},
)
FACTORS = st.sampled_from([0.0, 1.0]) | st.floats(-2, 2) | st.floats(width=32)


@pytest.mark.slow
@given(RECORDS, HEADERS, st.tuples(FACTORS, FACTORS, FACTORS), st.integers(2, 4), st.booleans())
def test_one_peer_with_arbitrary_claims_and_weights_does_not_change_the_result(
    record: dict[str, Any], header: dict[str, Any], factors: tuple[float, float, float], peers: int, measure: bool
) -> None:
    async def forge_header(donor: FakeDonor, message: Message) -> None:
        for name, value in header.items() if message.HasField("state_header") else ():
            setattr(message.state_header, name, value)

    async def export() -> ModelSource:
        # Mix a copy of an honest model, the direction that lowers the validation loss, and noise.
        copy = honest(0)
        better = trained(22)
        random = noise()
        scale, progress, amplitude = factors
        weights = {
            name: scale * copy[name] + progress * (better[name] - copy[name]) + amplitude * 0.01 * random[name]
            for name in copy
        }
        hub = MemoryHub()
        eve, *_ = await serve(hub, eve=weights, **{f"peer{seed}": honest(seed) for seed in range(peers)})
        eve.fault = forge_header
        hub.records[RUN.run_id, "eve"] = replace(hub.records[RUN.run_id, "eve"], **record)
        return await fetch(hub, measure=measure)

    found = asyncio.run(export())
    assert_honest(found)
    assert found.round == 10
    assert bool(found.warnings) == (len(found.peers) < 3)


def trickle(pause_s: float) -> Fault:
    async def fault(donor: FakeDonor, message: Message) -> None:
        await asyncio.sleep(pause_s)

    return fault


async def send_nothing(donor: FakeDonor, message: Message) -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize("peers", [2, 3])
@pytest.mark.parametrize("kind", ["dies", "stalls", "trickles", "is silent"])
async def test_a_failing_peer_does_not_hold_up_the_export(kind: str, peers: int) -> None:
    hub = MemoryHub()
    eve, *_ = await serve(hub, eve=trained(), **{f"peer{seed}": honest(seed) for seed in range(peers)})
    eve.fault = {"dies": die_after(2), "stalls": stall, "trickles": trickle(19), "is silent": send_nothing}[kind]
    began_s = runtime.monotonic()
    found = await fetch(hub, count=peers + 1)
    assert runtime.monotonic() - began_s < 30  # virtual seconds
    assert eve.served and found.agreeing == peers and bool(found.warnings) == (peers < 3)


async def test_a_slow_peer_is_awaited_if_it_is_the_only_one_but_not_forever() -> None:
    hub = MemoryHub()
    (ann,) = await serve(hub, ann=trained())
    ann.fault = trickle(19)
    assert agreeing(await fetch(hub)) == {"ann"}

    async def delay_header(donor: FakeDonor, message: Message) -> None:
        await asyncio.sleep(110 if message.HasField("state_header") else 19)

    ann.fault = delay_header
    messages = collect_messages()
    with pytest.raises(Unreachable, match="too slowly"):
        await fetch(hub)
    assert any("skipping peer ann" in message for message in messages)


# ---------------------------------------------------------------- the default sample


@pytest.mark.parametrize(("peers", "downloads"), [(1, 1), (3, 3), (8, 5), (30, 5)])
async def test_an_honest_swarm_is_exported_from_at_most_five_peers(peers: int, downloads: int) -> None:
    hub = MemoryHub()
    await serve(hub, **{f"peer{number}": honest(number) for number in range(peers)})
    found = await fetch(hub, None, measure=False)
    assert len(found.peers) == downloads and found.vote and found.vote.is_majority


@pytest.mark.slow
@pytest.mark.parametrize("peers", [8, 20])
async def test_two_colluders_never_supply_the_model(peers: int) -> None:
    hub = MemoryHub()
    crafted = with_noise(trained(), 5e-3, 99)
    await serve(hub, eve=crafted, mal=crafted, **{f"peer{number}": honest(number) for number in range(peers - 2)})
    met = Counter[int]()
    for _ in range(20):
        found = await fetch(hub, None, measure=False)
        met[len({"eve", "mal"} & {each.peer_id for each in found.peers})] += 1
        assert not agreeing(found) & {"eve", "mal"} and not found.warnings
    assert met[2]
