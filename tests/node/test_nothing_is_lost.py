"""End-to-end tests of common situations in which a swarm could lose its trained model."""

import asyncio
import math
import random
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from peer.errors import ConfigError
from peer.lm.manifest import Manifest
from peer.monitoring.status import fold
from peer.progress.validation import Validation
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.state import State, all_finite
from peer.run import organizer
from peer.run.amendment import Amendment, Rollback
from peer.run.amendment_store import AmendmentStore
from peer.run.schedule import ScheduleConfig
from peer.system.home import Home
from tests.statesync.fake_donor import FakeDonor
from tests.support.memorizer import memorize
from tests.support.memory_swarm import CORPUS, MemorySwarm, tiny_run

pytestmark = pytest.mark.virtual

RUN = tiny_run(rounds=5000, schedule=ScheduleConfig("constant", 0.0, 0.0, 1.0))
RUN = replace(RUN, inner=replace(RUN.inner, lr=0.01))


@pytest.fixture
def swarm(tmp_path: Path) -> MemorySwarm:
    return MemorySwarm(tmp_path, RUN)


def losses(swarm: MemorySwarm, name: str) -> list[float]:
    return [event["loss"] for event in swarm.events(name, "validation")]


def saved_state(swarm: MemorySwarm, name: str, which: str = "latest") -> State:
    return checkpoint.read(checkpoint_list.select(swarm.folder / name, which).path, swarm.run.run_id).state


async def start_donor(swarm: MemorySwarm, state: State) -> FakeDonor:
    """Serve a state as the peer "eve", which does not train."""
    donor = FakeDonor(swarm.hub, "eve", 0, state.round, swarm.run)
    vars(donor.state).update(vars(state))
    donor.round_tokens = 0
    await donor.start()
    return donor


@pytest.mark.slow
@pytest.mark.parametrize("round", [40, 26], ids=["far ahead", "at the same round"])
async def test_joiner_that_trained_alone_adopts_the_model_of_returning_peers(swarm: MemorySwarm, round: int) -> None:
    await swarm.join("ann", rounds=25)
    await swarm.join("new", rounds=1)
    slow, trained = saved_state(swarm, "new"), saved_state(swarm, "ann")
    assert slow.validation and trained.validation
    slow = replace(slow, round=round, validation=replace(slow.validation, round=round))
    checkpoint.save(swarm.folder / "new", slow, RUN.run_id)

    donor = await start_donor(swarm, slow)
    await swarm.join("ann", rounds=3)
    assert not donor.served and not swarm.events("ann", "exchange")
    assert losses(swarm, "ann")[-1] < 1.05 * trained.validation.loss

    await start_donor(swarm, trained)
    await swarm.join("new", rounds=1)
    assert swarm.events("new", "start")[-1]["round"] == 25
    assert losses(swarm, "new")[-1] < 1.1 * trained.validation.loss
    replaced = saved_state(swarm, "new", "replaced")
    assert all(weight.equal(slow.weights[name]) for name, weight in replaced.weights.items())


async def test_a_donor_that_lies_about_its_loss_is_measured_and_rejected(swarm: MemorySwarm) -> None:
    await swarm.join("ann", rounds=10)
    state = saved_state(swarm, "ann")
    assert state.validation
    junk = {name: weight.flip(0) for name, weight in state.anchor.items()}
    forged = replace(state, round=20, counter=state.counter.add("eve", state.tokens))  # A loss alone has no effect.
    await start_donor(swarm, replace(forged, weights=junk, validation=Validation(0.1, 10, state.validation.dataset)))
    await swarm.join("ann", rounds=3)
    assert {(each["replaced"], each["reason"]) for each in swarm.events("ann", "state-decision")} == {(False, "worse")}
    assert losses(swarm, "ann")[-1] < 1.05 * state.validation.loss


@pytest.mark.slow
async def test_a_sole_partner_that_has_memorized_the_validation_set_is_rejected(swarm: MemorySwarm) -> None:
    await swarm.join("ann", rounds=25)
    state = memorize(swarm.run, swarm.folder / "eve")
    assert state.validation and state.validation.loss < losses(swarm, "ann")[-1] / 2
    await start_donor(swarm, state)
    assert (await swarm.join("ann", rounds=1)).round == 26
    assert {each["reason"] for each in swarm.events("ann", "state-decision")} == {"worse"}


@pytest.mark.parametrize("source", ["anchor", "checkpoint", "eve"])
async def test_peer_recovers_from_a_nan_weight(swarm: MemorySwarm, source: str) -> None:
    swarm.join("ann")
    await swarm.train(5, "ann")
    await swarm.until(lambda: swarm.events("ann", "checkpoint"))
    if source == "eve":
        donor = await swarm.between_steps("ann", lambda _: checkpoint.load(swarm.folder / "ann", RUN.run_id))
        assert donor is not None
        await start_donor(swarm, replace(donor.state, validation=None))

    checkpoints = swarm.node("ann").checkpoints

    def spoil(state: State) -> None:
        for tensors in [state.weights] if source == "anchor" else [state.weights, state.anchor]:
            next(iter(tensors.values())).data[0, 0] = math.nan
        if source == "eve":
            checkpoints.flush()
            shutil.rmtree(swarm.folder / "ann" / "checkpoints")

    await swarm.between_steps("ann", spoil)
    await swarm.until(lambda: swarm.events("ann", "state-decision"))
    await swarm.train(3, "ann")
    await swarm.stop()
    assert swarm.events("ann", "state-decision")[0]["source"] == source
    assert all(event["loss"] is not None for event in swarm.events("ann", "round"))
    assert losses(swarm, "ann")[-1] < losses(swarm, "ann")[0]
    kept = checkpoint_list.entries(swarm.folder / "ann")
    assert kept and all(all_finite(checkpoint.read(each.path, RUN.run_id).state.weights) for each in kept)


async def test_repeatedly_diverging_peer_exits_with_an_error_and_an_intact_checkpoint(swarm: MemorySwarm) -> None:
    swarm.join("ann")
    await swarm.train(3, "ann")
    trainer = swarm.daemon("ann").trainer
    assert trainer
    layer = trainer.model.get_submodule("transformer.ln_f")
    await swarm.between_steps("ann", lambda _: layer.register_forward_hook(lambda *call: call[2] * math.nan))
    with pytest.raises(ConfigError, match="diverged again"):
        await swarm.peers.pop("ann").result
    assert swarm.events("ann", "stop")[0]["reason"] == "error"
    assert all_finite(saved_state(swarm, "ann").weights)


@pytest.mark.slow
async def test_bad_data_raises_an_alarm_and_a_restored_copy_beats_the_degraded_model(swarm: MemorySwarm) -> None:
    await swarm.join("ann", rounds=15)
    shutil.copytree(swarm.folder / "ann" / "checkpoints", swarm.folder / "ben" / "checkpoints")
    good, bad_data = losses(swarm, "ann")[-1], swarm.folder / "bad.txt"
    bad_data.write_text("".join(random.Random(0).choices("#$%&*+<=>@", k=20_000)))
    swarm.join("ann", data=(str(bad_data),))
    await swarm.until(lambda: fold(swarm.events("ann")).alarms and losses(swarm, "ann")[-1] > 1.2 * good)
    await swarm.train(10, "ann")
    swarm.join("ben")
    await swarm.until(lambda: any(event["replaced"] for event in swarm.events("ann", "state-decision")))
    await swarm.train(1, "ben")
    assert swarm.events("ben", "start")[0]["how"] == "resumed"
    assert losses(swarm, "ben")[0] < 1.05 * good


def memorizing_run(folder: Path) -> Manifest:
    (folder / "small.txt").write_text(CORPUS.read_text()[:2100])
    data = replace(RUN.data, corpus=(str(folder / "small.txt"),), batch=8)
    return replace(RUN, config=RUN.config | {"n_embd": 32}, shards=1, data=data, inner_steps=10)


@pytest.mark.slow
async def test_overfitting_raises_an_alarm_and_the_best_weights_are_kept(swarm: MemorySwarm) -> None:
    swarm.run = memorizing_run(swarm.folder)
    swarm.join("ann")
    await swarm.until(lambda: "overfitting" in fold(swarm.events("ann")).alarms)
    await swarm.train(10, "ann")
    await swarm.stop()
    best = min(swarm.events("ann", "validation"), key=lambda event: event["loss"])
    last = swarm.events("ann", "validation")[-1]
    assert last["loss"] > best["loss"] == last["best_loss"] and last["epoch"] > best["epoch"]
    assert (await swarm.join("ann", checkpoint="best", rounds=1)).round == best["round"] + 1
    assert losses(swarm, "ann")[-1] < last["loss"]


@pytest.mark.parametrize(("best_is_newer", "expected"), [(True, 1), (False, 0)])
async def test_resuming_mentions_better_weights_only_if_they_are_newer(
    swarm: MemorySwarm, best_is_newer: bool, expected: int
) -> None:
    await swarm.join("ann", rounds=1)
    state = saved_state(swarm, "ann")
    for kind, loss in [("regular", 3.0), ("best", 2.0)][:: 1 if best_is_newer else -1]:
        await asyncio.sleep(1)
        state.validation = Validation(loss, state.round, "data")
        checkpoint.save(swarm.folder / "ann", state, swarm.run.run_id, checkpoint.Label(kind, measured=True))  # type: ignore[arg-type]
    await swarm.join("ann", rounds=1)
    assert sum("restart with --checkpoint best" in message for message in swarm.messages) == expected


async def test_late_joiner_learns_from_a_serving_peer_that_the_run_is_finished(swarm: MemorySwarm) -> None:
    swarm.run = replace(RUN, rounds=3)
    await swarm.join("ann")
    final = saved_state(swarm, "ann")
    swarm.join("ann", serve=True)
    await swarm.until(lambda: swarm.hub.records[swarm.run.run_id, "ann"].addresses)
    stop = await swarm.join("ben")
    assert (stop.reason, stop.round) == ("finished", 3) and not swarm.events("ben", "round")
    swarm.join("cat", serve=True)  # a mirror
    await swarm.until(lambda: swarm.events("cat", "start"))
    await swarm.stop()
    assert all(weight.equal(final.weights[name]) for name, weight in saved_state(swarm, "cat").weights.items())


async def test_a_rollback_reaches_a_training_peer_and_one_that_was_offline(swarm: MemorySwarm) -> None:
    home = Home(swarm.folder / "ann")
    run = swarm.run = organizer.create_run(RUN, home.path)
    await swarm.join("ann", rounds=1)
    early = checkpoint_list.select(home.path, "latest")
    shutil.copytree(early.path, home.rollback)
    swarm.join("ann")
    await swarm.train(10, "ann")
    await swarm.join("cat", rounds=1)
    await swarm.join_and_exchange("ben")
    before, store = losses(swarm, "ann"), AmendmentStore(run, home.amendment(run.run_id))
    version = store.current.version + 1
    order = Amendment(version, lr=1e-9, rollback=Rollback(version, early.round, early.sha256))
    organizer.sign_and_save(store, order, organizer.organizer_key(home, run))
    for name in ("ann", "ben", "cat"):
        if name == "cat":
            swarm.join(name)
        await swarm.until(lambda: "rollback" in {each["reason"] for each in swarm.events(name, "state-decision")})  # noqa: B023
        await swarm.train(2, name)
        assert losses(swarm, name)[-1] > 1.1 * before[-1]  # the worse model is kept, because the organizer ordered it
    await swarm.stop()
    assert checkpoint_list.select(home.path, "best").generation == version
