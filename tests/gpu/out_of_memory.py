"""Fail each allocation on the device "twin" in turn; test_second_device.py runs these tests.

The oracle is the same operation without a fault. Afterwards, the state must equal that result or the state before the
operation, bit for bit, and the peer must be able to train.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

from peer.averaging.delta_queue import DeltaQueue
from peer.averaging.exchange import Exchange
from peer.averaging.gate import Gate
from peer.averaging.partners import PartnerTable
from peer.errors import OutOfMemory, ProtocolError
from peer.lm.optim.config import InnerConfig
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.checkpoints.checkpointer import Checkpointer
from peer.replica.replica import Replica
from peer.replica.state import SCALARS, State, Tensors
from peer.replica.validator import Validator
from peer.replica.weights_view import WeightsView
from peer.run.definition import OuterConfig, Run
from peer.statesync.replacement import Cause, Challenger
from peer.statesync.replacer import StateReplacer
from peer.statesync.swarm_view import Group
from peer.system.event_log import EventLog
from peer.system.home import Home
from tests.support.false_claims import claim
from tests.support.memory_swarm import MemorySwarm, real_time_run, saved_state
from tests.support.second_device import twin
from tests.support.second_device.twin import CARD
from tests.support.tensors import Pair, normal

GPU: Any = twin
RUN = Run("test", rounds=100, inner_steps=100, outer=OuterConfig(gain=2.0, lag_rounds=1.0))
SHAPES = {"layers.0.fc.weight": (8, 4), "norm.weight": (4,), "norm.running_var": (4,)}

Fingerprint = dict[str, object]


def random_weights(seed: int) -> Tensors:
    """Return weights that are close to those of other seeds, and closer to the optimum at 0 for a higher seed."""
    return {name: 1 + 0.01 * normal(*shape, seed=seed) - 0.05 * seed for name, shape in SHAPES.items()}


class Peer:
    """A replica on the device that minimizes the mean square of its weights, and whose next outer step is pending."""

    def __init__(self, optimizer: str = "adamw", offloaded: bool = False, seed: int = 0, steps: int = 1) -> None:
        self.weights = {name: weight.to("twin") for name, weight in random_weights(seed).items()}
        inner = InnerConfig(optimizer=optimizer, lr=1e-3, rank=2).build(self.weights)
        self.state = State(self.weights, buffers={"count": torch.full((2,), float(seed)).to("twin")}, init_hash="same")
        self.replica = Replica(RUN, self.state, inner, {"anchor": SHAPES} if offloaded else {}, now=lambda: 0.0)
        self.validator = Validator(self.replica, self.loss, lambda event: None)
        self.replacer = StateReplacer(self.validator, Home("unused"), lambda event: None)
        for _ in range(steps):
            self.step()

    def loss(self) -> Tensor:
        return torch.stack([weight.square().mean() for weight in self.weights.values()]).mean()

    def step(self) -> None:
        for weight in self.weights.values():
            weight.grad = weight.clone()
        self.replica.step(loss=self.loss())


def fingerprint(state: State) -> Fingerprint:
    parts = {"model": state.model_tensors, "anchor": state.anchor, **state.inner}
    values = {f"{part}/{name}": each.tolist() for part, named in parts.items() for name, each in named.items()}
    return values | {name: getattr(state, name) for name in SCALARS}


def on_host(state: State) -> State:
    def copy(tensors: Any) -> Tensors:
        return {name: each.to("cpu", copy=True) for name, each in tensors.items()}

    inner = {slot: copy(named) for slot, named in state.inner.items()}
    return replace(
        state, weights=copy(state.weights), buffers=copy(state.buffers), anchor=copy(state.anchor), inner=inner
    )


@contextmanager
def failing(fails: Callable[[int], bool]) -> Iterator[list[str]]:
    """Fail the allocations whose numbers are chosen by `fails`, and yield the list of the failed operations."""
    numbers = count()
    failed: list[str] = []

    def allocate(name: str) -> None:
        if fails(next(numbers)):
            failed.append(name)
            raise torch.OutOfMemoryError

    before = CARD.on_allocation
    CARD.on_allocation = allocate
    try:
        yield failed
    finally:
        CARD.on_allocation = before


def outcomes(prepare: Callable[[], tuple[Peer, Callable[[], object]]], keys: Callable[[str], bool] = bool) -> list[str]:
    """Run an operation with a fault at each of its allocations: once, and from that allocation on.

    Args:
        prepare: Returns a new peer and the operation.
        keys: Selects the parts of the state that are compared.

    Returns:
        For each fault, "after" or "before", depending on which state the operation has left.
    """

    def state_of(peer: Peer) -> Fingerprint:
        return {key: value for key, value in fingerprint(peer.replica.capture()).items() if keys(key)}

    peer, operation = prepare()
    before = state_of(peer)
    operation()
    after = state_of(peer)
    found: list[str] = []
    for first in count():
        for fails in (first.__eq__, first.__le__):
            peer, operation = prepare()
            with failing(fails) as failed:
                operation()
            if not failed:
                return found
            left = state_of(peer)
            assert left in (after, before), f"allocation {first} in {failed[0]}"
            found.append("after" if left == after else "before")
            loss = float(peer.loss())
            peer.step()
            assert float(peer.loss()) < loss
    raise AssertionError


def test_the_oracle_notices_an_operation_that_stops_halfway() -> None:
    def prepare() -> tuple[Peer, Callable[[], object]]:
        def halve() -> None:
            with suppress(torch.OutOfMemoryError):
                for weight in peer.weights.values():
                    weight.copy_(weight / 2)

        peer = Peer()
        return peer, halve

    with pytest.raises(AssertionError, match="allocation 1 in div"):
        outcomes(prepare)


@pytest.mark.parametrize("leg", [1, 2, 3])
def test_encoding_ends_the_exchange_as_busy(leg: int) -> None:
    pair = Pair(random_weights(0), random_weights(1)).run()
    batch, previous = next(pair.layout.split(max(1, leg - 1), pair.responder._legs[max(0, leg - 2)]))
    peer = Peer(offloaded=True)
    before = fingerprint(peer.replica.capture())
    view = WeightsView(peer.state, peer.replica.lock)

    def encode() -> bytes:
        view.norm(recompute=True)
        with view.computing():
            rows = view.read(batch.gather)
            if leg == 1:
                return batch.codec.sketch(rows, bytes(16))
            return (batch.codec.encode if leg == 2 else batch.codec.reply)(rows, previous, bytes(16))

    expected = encode()
    reasons = []
    for first in count():
        try:
            with failing(first.__eq__):
                assert encode() == expected
            break
        except ProtocolError as error:
            reasons.append(error.reason)
    assert len(reasons) > 10 and set(reasons) == {"busy"}
    assert fingerprint(peer.replica.capture()) == before
    peer.step()


def queue_delta(peer: Peer, pair: Pair) -> Callable[[], None]:
    """Queue the delta of an exchange, and return a function that applies it."""
    deltas = DeltaQueue(peer.replica, Gate(PartnerTable()), 1, Random(0))
    exchange = Exchange("responder", "ben", bytes(16), sweeps=1.0, protocol=pair.responder, slices=(0,), model_norm=1e3)
    adding = deltas.add(exchange)
    assert adding is not None

    def apply() -> None:
        peer.replica.queue.serve()
        deltas.record_result(adding, exchange)
        assert deltas.fault is None and not deltas.pending

    return apply


@pytest.mark.parametrize(("codec", "offloaded"), [("modulo", True), ("none", False)])
def test_a_delta_is_applied_completely_or_not_at_all(codec: str, offloaded: bool) -> None:
    pair = Pair(random_weights(1), random_weights(0), codec).run()
    assert len(pair.layout.batches) == 3

    def prepare() -> tuple[Peer, Callable[[], object]]:
        peer = Peer(offloaded=offloaded, steps=0)
        apply = queue_delta(peer, pair)
        peer.step()  # so that the slope before the delta is measured too
        return peer, apply

    found = outcomes(prepare)
    assert "before" not in found
    assert found.count("after") > 4


def test_the_measurement_of_a_delta_does_not_interrupt_a_step() -> None:
    pair = Pair(random_weights(1), random_weights(0), "none").run()

    def prepare() -> tuple[Peer, Callable[[], object]]:
        peer = Peer()
        queue_delta(peer, pair)()
        return peer, lambda: [hook() for hook in peer.replica.step_hooks]

    assert len(outcomes(prepare)) > 4


@pytest.mark.parametrize(("optimizer", "offloaded"), [("adamw", False), ("lordo", True)])
def test_an_outer_step_and_the_end_of_a_round_always_complete(optimizer: str, offloaded: bool) -> None:
    def prepare() -> tuple[Peer, Callable[[], object]]:
        def end_round() -> None:
            assert peer.replica.check_finite()
            assert math.isfinite(peer.replica.end_round().loss)
            assert not peer.replica.clock.steps

        peer = Peer(optimizer, offloaded)
        return peer, end_round

    peer, end_round = prepare()
    before = peer.weights["norm.weight"].tolist()
    end_round()
    assert peer.weights["norm.weight"].tolist() != before

    def is_inner(key: str) -> bool:
        return key.startswith(("basis", "exp_avg"))

    assert set(outcomes(prepare, lambda key: not is_inner(key))) == {"after"}
    if optimizer == "lordo":  # A matrix keeps its old basis and the moments that belong to it.
        assert set(outcomes(prepare, is_inner)) == {"before", "after"}


def test_a_validation_is_skipped() -> None:
    def prepare() -> tuple[Peer, Callable[[], object]]:
        def validate() -> None:
            peer.validator.validate(1.0)
            assert peer.replica.weights_status == "trained"

        peer = Peer()
        return peer, validate

    assert len(outcomes(prepare)) > 10


@pytest.mark.parametrize(("optimizer", "steps"), [("adamw", 0), ("adamw", 1), ("lordo", 1)])
def test_a_checkpoint_is_loaded_completely_or_not_at_all(optimizer: str, steps: int) -> None:
    saved = on_host(Peer(optimizer, seed=1, steps=2).replica.capture())

    def prepare() -> tuple[Peer, Callable[[], object]]:
        def load() -> None:
            with suppress(OutOfMemory):
                peer.replica.load_state(saved)

        peer = Peer(optimizer, steps=steps)
        return peer, load

    # A peer that has trained already has all the tensors that it needs.
    assert set(outcomes(prepare)) == (set() if steps else {"before"})
    peer, load = prepare()
    load()
    assert fingerprint(peer.replica.capture()) == fingerprint(saved)


@pytest.mark.parametrize(("optimizer", "offloaded"), [("adamw", True), ("lordo", False)])
def test_a_donors_state_is_adopted_only_after_it_has_been_measured(optimizer: str, offloaded: bool) -> None:
    donor = Peer(optimizer, seed=8)
    claim(donor.replica, 50, 10**6)
    served = on_host(donor.replica.capture())
    ahead = Challenger(Group(frozenset({"ben", "cat"}), donor.replica.summary), Cause.MORE_WORK)
    actions = []

    def prepare() -> tuple[Peer, Callable[[], object]]:
        peer = Peer(optimizer, offloaded)
        return peer, lambda: actions.append(peer.replacer.consider(replace(served), ahead).replaces)

    assert set(outcomes(prepare)) == {"before"}
    assert actions[0] and actions[-1] and set(actions[1:-1]) == {False}


@pytest.mark.parametrize("offloaded", [False, True])
def test_checkpoints_are_saved_without_any_free_memory_on_the_device(tmp_path: Path, offloaded: bool) -> None:
    peer = Peer(offloaded=offloaded)
    checkpoints = Checkpointer(tmp_path, RUN.run_id, EventLog(tmp_path / "events"))
    with failing(lambda number: True):
        checkpoints.save_in_background(peer.replica.capture())
        assert checkpoints.save(peer.replica.capture())
    checkpoints.close()
    saved = [checkpoint.read(entry.path, RUN.run_id).state for entry in checkpoint_list.entries(tmp_path)]
    assert list(map(fingerprint, saved)) == 2 * [fingerprint(peer.replica.capture())]
    peer.step()


async def test_a_daemon_with_memory_only_for_its_inner_steps_trains_serves_and_saves(tmp_path: Path) -> None:
    def is_beside_training(number: int) -> bool:
        return not any(map(GPU.is_called_from, ("accumulate", "clip_gradients", "_step_part", "_reset_scaler")))

    swarm = MemorySwarm(tmp_path, real_time_run(rounds=10**6, inner_steps=2))
    swarm.join("ann")
    await swarm.train(1, "ann")
    with failing(is_beside_training):
        swarm.join("ben", device="cpu")
        await swarm.until(lambda: any("out of memory" in each["detail"] for each in swarm.events("ben", "skip")))
        await swarm.train(2, "ann")
        ends = await swarm.stop()
    assert swarm.events("ben", "start")[0]["how"] == "caught-up"
    assert ends["ann"].reason == "signal"
    assert saved_state(swarm, "ann").round == swarm.events("ann", "round")[-1]["round"]
    assert not [message for message in swarm.messages if "skipping the step" in message]
