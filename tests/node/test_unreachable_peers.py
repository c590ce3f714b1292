"""Dead, unreachable and partitioned peers; the remaining peers keep training and exchanging."""

import asyncio
import math
from dataclasses import replace
from pathlib import Path
from typing import Literal

import pytest

from peer.errors import Unreachable
from peer.lm.daemon.local_swarm import heldout_tokens
from peer.lm.manifest import Manifest
from peer.lm.training.evaluation import PeerLoss, measure_losses
from peer.monitoring.status import fold
from peer.net.base import Reachability, Stream
from peer.net.memory_network import MemoryNetwork
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Member
from peer.replica.state import State, Tensors
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm, tiny_run

pytestmark = pytest.mark.virtual

RUN = tiny_run(rounds=100_000)


# ---------------------------------------------------------------- dead peers


async def test_dead_peer_is_reported_once(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    await swarm.join_and_exchange("ann", "ben")
    ann, record = swarm.node("ann"), (RUN.run_id, "ben")
    # not during an exchange, which would fail once more
    await swarm.until(
        lambda: (
            swarm.hub.records[record] in swarm.members("ann").live
            and not (ann.averager._deltas.pending or ann.averager._open)
        )
    )
    swarm.hub.kill("ben")
    swarm.daemon("ben").stop()

    def failures() -> int:
        return sum(event["reason"] == "unreachable" for event in swarm.events("ann", "skip"))

    await swarm.until(failures)
    rests_until_s = ann.averager.table.backoff("ben").until_s
    await swarm.until(lambda: runtime.monotonic() > rests_until_s + 1)
    assert swarm.hub.records[record] in swarm.members("ann").live  # a renewed record would trigger a retry
    assert failures() == 1
    await swarm.stop()


@pytest.mark.slow
async def test_a_joiner_asks_live_peers_before_those_with_old_records(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    for number in range(50):  # dead for half a minute; the records have not expired
        expires_s = runtime.time() + LIFE_S / 2
        dead = Member(RUN.run_id, f"dead{number}", (f"dead{number}:1",), 99, 0, expires_s)
        swarm.hub.records[RUN.run_id, dead.peer_id] = dead
    swarm.join("ann")
    await swarm.train(3, "ann")
    swarm.join("ben")
    await swarm.until(lambda: len(swarm.events("ben", "exchange")) >= 3)
    partners = [event.get("donor", event.get("partner")) for event in swarm.events("ben")]
    assert [partner for partner in partners if partner][:3] == ["ann"] * 3  # for its state, and for exchanges
    await swarm.stop()


# ---------------------------------------------------------------- peers behind routers


class BehindRouter(MemoryNetwork):
    """A network without relays, on which only peers whose names start with "open" can be dialed."""

    @property
    def reachability(self) -> Reachability:
        if self.peer_id.startswith("open"):
            return super().reachability
        return Reachability("none", "other peers cannot dial this one")

    async def dial(self, address: str, timeout_s: float) -> Stream:
        if not address.startswith("open"):
            raise Unreachable(f"{address} cannot be reached")
        return await super().dial(address, timeout_s)


async def test_undialable_peers_exchange_with_dialable_ones_and_report_it(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN, BehindRouter)
    for name in ("open", "ann", "ben"):
        swarm.join(name)
    await swarm.until(lambda: all(len(swarm.events(name, "exchange")) >= 2 for name in ("ann", "ben")))
    await swarm.until(lambda: all(swarm.events(name, "reachability") for name in swarm.peers))
    await swarm.stop()
    assert [event["route"] for event in swarm.events("open", "reachability")] == ["direct"]
    for name in ("ann", "ben"):
        assert {(event["partner"], event["role"]) for event in swarm.events(name, "exchange")} == {
            ("open", "initiator")
        }
        assert [event["route"] for event in swarm.events(name, "reachability")] == ["none"]
        assert "reachability" in fold(swarm.events(name)).alarms


async def test_peers_train_alone_and_back_off_if_none_is_dialable(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN, BehindRouter)
    for name in ("ann", "ben"):
        swarm.join(name)
    await swarm.until(lambda: all(swarm.events(name, "skip") for name in ("ann", "ben")))
    await swarm.train(3, "ann", "ben")
    await swarm.stop()
    for name, other in (("ann", "ben"), ("ben", "ann")):
        assert not swarm.events(name, "exchange")
        offers = [event for event in swarm.events(name, "skip") if event["reason"] != "state-sync"]
        assert {(event["partner"], event["reason"]) for event in offers} <= {(other, "unreachable"), (None, "alone")}
        attempts = [event for event in offers if event["partner"]]
        assert 1 <= len(attempts) <= math.log2(runtime.monotonic())  # The backoff doubles with each failure.


# ---------------------------------------------------------------- network partitions


class DividedSwarm(MemorySwarm):
    """A swarm that can be partitioned, and evaluated on the validation set during training."""

    def __init__(self, folder: Path, run: Manifest) -> None:
        super().__init__(folder, run)
        self.heldout = heldout_tokens(run)[:8193]

    def round(self, name: str) -> int:
        return self.node(name).replica.clock.round

    async def evaluate(self) -> tuple[PeerLoss, float]:
        """Evaluate all peers and their average; return the result and the highest loss of any peer."""

        def copied(state: State) -> Tensors:
            return {name: weight.detach().clone() for name, weight in state.weights.items()}

        weights = [await self.between_steps(name, copied) for name in self.peers]
        found = await asyncio.to_thread(measure_losses, self.run, self.heldout, weights)
        return found, max(loss for loss in found.peers if loss is not None)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["modulo", pytest.param("none", marks=pytest.mark.release)])
async def test_partitioned_halves_merge_without_losing_progress(
    tmp_path: Path, codec: Literal["modulo", "none"]
) -> None:
    rounds_apart = 95  # Early in the run, the loss falls so fast that it would hide any increase.
    together = 0.08  # the divergence that these peers reach while connected
    tolerance = 0.05  # loss noise, in nats
    names = ("ann", "ben", "cat", "dan")
    swarm = DividedSwarm(tmp_path, replace(RUN, inner_steps=8, exchange=replace(RUN.exchange, codec=codec)))
    await swarm.join_and_exchange(*names)
    swarm.hub.partition(names[:2], names[2:])
    await swarm.train(rounds_apart, *names)
    apart, worst_apart = await swarm.evaluate()
    assert apart.average is not None
    assert (apart.divergence or 0.0) > together
    assert {len(swarm.members(name).live) for name in names} == {1}

    swarm.hub.partition()
    for _ in range(rounds_apart // 3):
        await swarm.train(1, *names)
        found, worst = await swarm.evaluate()
        # One partner adds what the other subtracts, so the rounding errors of a codec cancel in the average.
        assert (found.average or math.inf) <= apart.average + tolerance
        if codec == "none":  # Without them, each peer only moves toward that average.
            assert worst <= max(worst_apart, apart.average) + tolerance
        if (found.divergence or 1.0) <= together and worst <= worst_apart:
            break
    else:
        pytest.fail(f"the halves have not recovered: {found}, after {apart}")
    assert {len(swarm.members(name).live) for name in names} == {3}
    await swarm.stop()


@pytest.mark.slow
async def test_new_majority_joins_an_older_swarm_that_it_discovers_late(tmp_path: Path) -> None:
    lag = RUN.exchange.max_lag
    swarm = DividedSwarm(tmp_path, RUN)
    swarm.hub.partition(["old"])
    swarm.join("old")
    await swarm.train(3 * lag, "old")
    await swarm.join_and_exchange("ann", "ben")
    assert swarm.round("old") - max(swarm.round(name) for name in ("ann", "ben")) > lag
    swarm.hub.partition()

    def has_exchanged_with_old(name: str) -> bool:
        return any(event["partner"] == "old" for event in swarm.events(name, "exchange"))

    await swarm.until(lambda: has_exchanged_with_old("ann") and has_exchanged_with_old("ben"))
    assert not swarm.events("old", "state-sync")
    await swarm.stop()


async def test_the_others_continue_when_one_vanishes(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    await swarm.join_and_exchange("ann", "ben", "cat")
    swarm.hub.kill("cat")
    swarm.daemon("cat").stop()
    before = len(swarm.events("ann", "exchange"))
    await swarm.until(lambda: len(swarm.events("ann", "exchange")) >= before + 3)
    # an exchange with the dead peer may just have ended
    assert {event["partner"] for event in swarm.events("ann", "exchange")[before + 1 :]} == {"ben"}
    await swarm.stop()
