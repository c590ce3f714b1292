"""`WeightsFetcher` returns the model on which the run has ended, or until then, the one with the most work."""

import asyncio
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch

from peer.errors import ConfigError, Unreachable
from peer.lm.export.loading import checkpoint_weights, load_weights
from peer.lm.export.model_card import Layout, model_card
from peer.lm.export.model_source import ModelSource
from peer.lm.export.swarm_weights import WeightsFetcher, export_layout
from peer.lm.export.verification import Verifier
from peer.lm.manifest import Manifest
from peer.membership.member_list import MemberList
from peer.net.memory_network import MemoryHub
from peer.net.wire.peer_pb2 import Message
from peer.progress.stage import Stage, Standing
from peer.replica.fingerprinting import measure_fingerprint
from peer.replica.state import Tensors
from peer.run.access import AccessList
from peer.run.amendment import Amendment, Rollback
from peer.statesync.transfer import SLOW_TIMEOUT_S
from peer.system import runtime
from peer.system.home import Home
from tests.statesync.fake_donor import RUN, FakeDonor, Fault, die_after, initial_weights, stall, start_client
from tests.support.memory_swarm import MemorySwarm, tiny_run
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
    hub: MemoryHub, measure: bool = True, run: Manifest = RUN, amendment: Amendment | None = None
) -> ModelSource:
    """Fetch weights as a client that does not participate in the run."""
    members = MemberList(await start_client(hub, "client"), run)
    members.amendments.current = amendment or Amendment()
    with tempfile.TemporaryDirectory() as folder:
        found = await WeightsFetcher(
            run, export_layout(run), members, verifier() if measure else None, Path(folder), 0.0
        ).fetch()
        assert not list(Path(folder).iterdir())
    return found


def is_model(found: ModelSource, weights: Tensors) -> bool:
    return torch.equal(flat(found.weights), flat(weights))


async def finish(*donors: FakeDonor, stage: Stage = Stage.FINAL) -> None:
    """Publish the records of donors that have ended the run on their weights."""
    for donor in donors:
        donor.state.round = RUN.rounds
        await donor.publish(RUN.rounds, stage=stage, fingerprint=measure_fingerprint(donor.state))


async def leave(hub: MemoryHub, *donors: FakeDonor) -> None:
    for donor in donors:
        await donor.network.withdraw(hub.records[donor.run.run_id, donor.name])
        hub.kill(donor.name)


# ---------------------------------------------------------------- after the end


async def test_the_model_with_the_most_finishers_is_exported_from_its_only_holder_that_is_online() -> None:
    hub = MemoryHub()
    ann, ben, cat, dan, late = await serve(
        hub, ann=trained(), ben=trained(), cat=trained(), dan=trained(30), late=trained(40)
    )
    dan.round_tokens = late.round_tokens = 10**5
    await finish(ann, ben, cat, dan)
    await late.publish(99)
    await leave(hub, ann, ben)
    found = await fetch(hub, measure=False)
    assert is_model(found, trained()) and (found.standing, found.warnings) == (Standing.FINAL, [])
    assert (cat.served, dan.served, late.served) == (1, 0, 0)


async def test_no_other_model_is_exported_while_the_finishers_are_offline() -> None:
    hub = MemoryHub()
    ann, late = await serve(hub, ann=trained(), late=trained(30))
    await finish(ann)
    await leave(hub, ann)
    with pytest.raises(Unreachable, match=r"has ended.* ask peer ann .* --serve"):
        await fetch(hub)
    assert not late.served


async def test_weights_that_do_not_match_the_recorded_fingerprint_are_skipped() -> None:
    hub = MemoryHub()
    eve, ann = await serve(hub, eve=trained(), ann=trained())
    eve.round_tokens *= 2
    await finish(eve, ann)
    eve.state.weights = trained(22)
    assert is_model(await fetch(hub), trained()) and eve.served


async def test_a_success_does_not_count_after_an_extension() -> None:
    hub = MemoryHub()
    ann, _ = await serve(hub, ORGANIZED, ann=trained(), ben=trained(30))
    await finish(ann)
    await leave(hub, ann)
    found = await fetch(hub, run=ORGANIZED, amendment=Amendment(1, rounds=2 * RUN.rounds))
    assert is_model(found, trained(30)) and found.standing is Standing.INTERIM


async def test_an_unconfirmed_end_is_exported_with_a_warning() -> None:
    hub = MemoryHub()
    await finish(*await serve(hub, ann=trained(), ben=trained(30)), stage=Stage.UNCONFIRMED)
    found = await fetch(hub)
    assert ["unconfirmed" in each for each in found.warnings] == [True]


# ---------------------------------------------------------------- during the run


async def test_a_member_that_is_offline_with_more_work_is_named() -> None:
    hub = MemoryHub()
    ann, _ = await serve(hub, ann=honest(0), ben=honest(1))
    await ann.publish(10, tokens=10**6)
    await leave(hub, ann)
    messages = collect_messages()
    assert is_model(await fetch(hub, measure=False), honest(1))
    assert any("peer ann is offline" in each for each in messages)


async def test_the_model_with_the_most_work_is_exported_measured_and_described() -> None:
    hub = MemoryHub()
    donors = await serve(hub, ann=honest(0), ben=honest(1), cat=honest(2))
    await donors[1].publish(10, tokens=10**6)
    found = await fetch(hub)
    assert is_model(found, honest(1)) and [each.served for each in donors] == [0, 1, 0]
    assert found.measurement and found.measurement.loss == pytest.approx(loss_of(found.weights), rel=1e-5)
    card = model_card(found, RUN, Layout())
    assert all(fact in card for fact in (f"{found.measurement.loss:.4f} on", "a sentence", "peer ben"))
    assert "Warning" not in card


async def test_work_that_the_time_does_not_allow_and_a_broken_model_are_skipped() -> None:
    hub = MemoryHub()
    eve, mal, _ = await serve(hub, ORGANIZED, eve=trained(22), mal=noise(), ann=trained())
    await eve.publish(10, tokens=10**17)
    await mal.publish(10, tokens=10**6)
    amendment = Amendment(1, start_s=runtime.time() - 10**4, max_speed=1000)
    assert is_model(await fetch(hub, run=ORGANIZED, amendment=amendment), trained())
    assert (eve.served, mal.served) == (0, 1)


@pytest.mark.parametrize(("recent_tokens", "donor"), [(10**6, "server"), (0, "ann")])
async def test_an_auxiliary_peer_is_preferred_unless_it_is_far_behind(recent_tokens: int, donor: str) -> None:
    hub = MemoryHub()
    ann, _ = await serve(hub, ORGANIZED, ann=honest(0), server=honest(1))
    await ann.publish(10, tokens=10**6, recent_tokens=recent_tokens)
    amendment = Amendment(1, AccessList(auxiliaries={"server": "server"}))
    assert f"peer {donor}" in (await fetch(hub, run=ORGANIZED, amendment=amendment)).origin


async def test_missing_peers_are_an_error_with_the_reason() -> None:
    hub = MemoryHub()
    with pytest.raises(Unreachable, match=r"sent its weights \(none was found\); .* peer join --serve"):
        await fetch(hub)
    (ann,) = await serve(hub, ann=trained())
    ann.serve_run(replace(RUN, seed=RUN.seed + 1))
    with pytest.raises(Unreachable, match=f"no peer of run {RUN.run_id} sent its weights \\(ann: run: the remote"):
        await fetch(hub)


async def test_a_server_that_is_down_is_named() -> None:
    amendment = Amendment(access=AccessList(auxiliaries={"s" * 32: "/dns/example.org/tcp/7700/p2p/K"}))
    with pytest.raises(Unreachable, match=r"example\.org"):
        await fetch(MemoryHub(), run=ORGANIZED, amendment=amendment)


async def test_blocked_peers_are_not_asked_and_a_blocked_client_is_refused() -> None:
    hub = MemoryHub()
    ann, ben = await serve(hub, ORGANIZED, ann=honest(0), ben=honest(1))
    amendment = Amendment(access=AccessList(frozenset({"ann"})))
    assert is_model(await fetch(hub, run=ORGANIZED, amendment=amendment), honest(1))
    ben.members.amendments.current = Amendment(1, AccessList(frozenset({"client"})))
    with pytest.raises(Unreachable, match="blocked"):
        await fetch(hub, run=ORGANIZED, amendment=amendment)
    assert ann.served == 0


# ---------------------------------------------------------------- warnings and refusals


@pytest.mark.parametrize(
    ("models", "round", "measure", "warning"),
    [
        (lambda: [trained()], 10, False, "not measured"),
        (lambda: [initial_weights(0)] * 3, 10, True, "untrained"),
        (lambda: [trained()] * 3, 0, True, "untrained"),
    ],
    ids=["unmeasured", "initial weights", "round 0"],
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


async def test_only_weights_that_follow_the_latest_rollback_are_exported() -> None:
    hub = MemoryHub()
    amendment = Amendment(7, rollback=Rollback(7, 5, "0" * 64))
    ann, _ = await serve(hub, ORGANIZED, ann=honest(0), ben=honest(1))
    with pytest.raises(Unreachable, match="rollback"):
        await fetch(hub, run=ORGANIZED, amendment=amendment)
    ann.state.generation = 7
    await ann.publish(5, tokens=1)
    assert is_model(await fetch(hub, run=ORGANIZED, amendment=amendment), honest(0))


# ---------------------------------------------------------------- failing peers


def trickle(pause_s: float) -> Fault:
    async def fault(donor: FakeDonor, message: Message) -> None:
        await asyncio.sleep(pause_s)

    return fault


async def send_nothing(donor: FakeDonor, message: Message) -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize("kind", ["dies", "stalls", "is silent"])
async def test_the_next_peer_is_asked_if_one_fails(kind: str) -> None:
    hub = MemoryHub()
    eve, _ = await serve(hub, eve=trained(), ann=honest(0))
    await eve.publish(10, tokens=10**6)
    eve.fault = {"dies": die_after(2), "stalls": stall, "is silent": send_nothing}[kind]
    began_s = runtime.monotonic()
    assert is_model(await fetch(hub), honest(0)) and eve.served
    assert runtime.monotonic() - began_s <= SLOW_TIMEOUT_S + 30  # virtual seconds


async def test_a_slow_peer_is_awaited_if_it_is_the_only_one_but_not_forever() -> None:
    hub = MemoryHub()
    (ann,) = await serve(hub, ann=trained())
    ann.fault = trickle(19)
    assert is_model(await fetch(hub), trained())

    async def delay_header(donor: FakeDonor, message: Message) -> None:
        await asyncio.sleep(110 if message.HasField("state_header") else 19)

    ann.fault = delay_header
    messages = collect_messages()
    with pytest.raises(Unreachable, match="too slowly"):
        await fetch(hub)
    assert any("skipping peer ann" in message for message in messages)


# ---------------------------------------------------------------- from a home


async def test_the_checkpoint_of_a_peer_that_ended_unconfirmed_has_a_warning(tmp_path: Path) -> None:
    run = tiny_run(rounds=3)
    swarm = MemorySwarm(tmp_path, replace(run, exchange=replace(run.exchange, per_round=0)))
    for name in ("ann", "ben"):
        swarm.join(name)
    assert (await swarm.end())["ann"].verdict == "unconfirmed"
    found = checkpoint_weights(Home(tmp_path / "ann"), Manifest.load(Home(tmp_path / "ann").manifest))
    assert any("unconfirmed" in each for each in found.warnings)
