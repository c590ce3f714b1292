"""A server keeps the run's history, and serves the rollbacks of an organizer whose home never trains."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from torch import nn

import peer
from peer.auxiliary import mix
from peer.errors import ConfigError
from peer.membership.member_list import MemberList
from peer.monitoring.run_report import RunReport, build_report, gather_evidence
from peer.net.base import Network
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.organizing.rollback import AT_THE_END, roll_back
from peer.organizing.session import Session
from peer.progress.validation import PRIVATE_PREFIX
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.checkpoints.history import RunHistory, read_history
from peer.run import organizer
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.simulation.virtual_runtime import VirtualProcess
from peer.system import files, runtime
from peer.system.home import Home
from tests.statesync.fake_donor import start_client
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script

pytestmark = pytest.mark.virtual


SERVER, ANN, BEN, EVE = (each * 32 for each in "sabe")
ROUND_S, STEP_S = 20.0, 5.0


class Member(Script):
    """Descends a parabola, on which the loss tells how far the weights have come."""

    eval_s = 0.0
    step_s = STEP_S
    start = 0.0
    damage = 0.0
    dataset = "shared"

    def main(self) -> bool:
        model = nn.ParameterDict({"w": nn.Parameter(torch.full((64,), self.start))})

        def eval_fn() -> float:
            runtime.sleep(self.eval_s)
            return loss_of(model["w"])

        eval_fn.dataset = self.dataset  # type: ignore[attr-defined]
        opt = peer.Optimizer(self.swarm, model, torch.optim.SGD(model.parameters(), lr=0.005), eval_fn=eval_fn)
        while not opt.finished:
            runtime.sleep(self.step_s)
            model["w"].grad = model["w"].detach() - 1
            if self.damage:
                model["w"].data += self.damage * torch.tensor([runtime.rng().gauss(0, 1) for _ in range(64)])
            opt.step()
        return opt.finish()


class Server(Script):
    def main(self) -> bool:
        mix(self.swarm)
        return True


def loss_of(weights: torch.Tensor) -> float:
    return float((weights.detach() - 1).square().mean())


@dataclass(frozen=True)
class MemorySession(Session):
    """A session on the in-memory network. It must be used in a thread of a `VirtualProcess`."""

    hub: MemoryHub = field(kw_only=True)
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)

    @property
    def addresses(self) -> list[str]:
        return ["hub"]

    def connect[T](self, work: Callable[[Network], Awaitable[T]]) -> T:
        async def run() -> T:
            network = MemoryNetwork(self.hub, "laptop")
            await network.start(lambda _: asyncio.sleep(0))
            try:
                return await work(network)
            finally:
                await network.close()

        return runtime.wait(asyncio.run_coroutine_threadsafe(run(), self.loop))


class Community(MemorySwarm):
    """A run with a server, and an organizer who only signs."""

    def __init__(self, folder: Path, rounds: int = 1000) -> None:
        self.laptop = Home(folder / "laptop")
        exchange = peer.ExchangeConfig(per_round=4)
        run = peer.Run("community", rounds=rounds, round_seconds=ROUND_S, exchange=exchange)
        super().__init__(folder, peer.create_run(run, self.laptop.path))
        self.store = AmendmentStore(self.run, self.laptop.amendment(self.run.run_id))
        self.sign(replace(self.draft, access=replace(self.draft.access, auxiliaries={SERVER: f"{SERVER}:1"})))
        for name in (SERVER, ANN, BEN, EVE):
            Home(folder / name).create()
            Home(folder / name).amendment(self.run.run_id).write_bytes(
                self.laptop.amendment(self.run.run_id).read_bytes()
            )

    @property
    def draft(self) -> Amendment:
        return organizer.draft_amendment(self.run, self.store.current, confirmed=True, start_over=False)

    def sign(self, amendment: Amendment) -> None:
        organizer.sign_and_save(self.store, amendment, organizer.organizer_key(self.laptop, self.run))

    async def publish(self, amendment: Amendment) -> None:
        self.sign(amendment)
        network = MemoryNetwork(self.hub, "laptop")
        await network.start(lambda _: asyncio.sleep(0))
        assert await self.store.synchronize(network)
        await network.close()

    async def roll_back(self, name: str) -> None:
        """Run `peer run rollback`."""
        session = MemorySession(self.run, self.laptop, say=self.messages.append, hub=self.hub)
        await VirtualProcess("laptop").start_thread(lambda: roll_back(session, name))

    async def show(self) -> RunReport:
        """Return what `peer run show` prints."""
        store = AmendmentStore(self.run, self.laptop.amendment(self.run.run_id))
        members = MemberList(await start_client(self.hub, "laptop"), self.run, store, is_client=True)
        evidence = await gather_evidence(members)
        await members.network.close()
        return build_report(self.run, members.amendment, evidence)

    @property
    def history(self) -> RunHistory:
        return read_history(Home(self.folder / SERVER), self.run.run_id, self.store.current.access)

    def has_rolled_back(self, name: str) -> bool:
        return any(each["reason"] == "rollback" for each in self.events(name, "state-decision"))


async def test_nobody_trains_or_reports_a_rollback_until_its_holder_is_online(tmp_path: Path) -> None:
    swarm = Community(tmp_path)
    server, ann, _ = Server(swarm, SERVER, serve=True), Member(swarm, ANN), Member(swarm, BEN)
    await ann.reach(8)
    await server.stop()
    chosen = swarm.history.checkpoints[0]
    await swarm.publish(organizer.with_rollback(swarm.draft, swarm.run, chosen.round, chosen.sha256, SERVER))
    await asyncio.sleep(2 * STEP_S)
    steps = [swarm.node(each).replica.state.step for each in (ANN, BEN)]
    await asyncio.sleep(5 * ROUND_S)
    assert steps == [swarm.node(each).replica.state.step for each in (ANN, BEN)]
    assert ann.alarms("awaiting-rollback")[-1]["on"] and not any(
        "rolled the run back" in each for each in swarm.messages
    )

    Server(swarm, SERVER, serve=True)
    await swarm.until(lambda: swarm.has_rolled_back(ANN))
    state = swarm.node(ANN).replica.state
    assert (state.round, state.tokens) == (chosen.round, chosen.tokens)
    await swarm.train(2, ANN, BEN)
    assert swarm.has_rolled_back(BEN) and not ann.alarms("awaiting-rollback")[-1]["on"]
    await swarm.stop()


async def test_without_a_server_a_member_serves_the_checkpoint(tmp_path: Path) -> None:
    swarm = Community(tmp_path)
    with pytest.raises(ConfigError, match="there is no checkpoint"):
        await swarm.roll_back("best")
    ann, _ = Member(swarm, ANN), Member(swarm, BEN)
    await ann.reach(4)
    await swarm.roll_back("1")
    assert swarm.has_rolled_back(ANN) or swarm.has_rolled_back(BEN)
    await swarm.until(lambda: swarm.has_rolled_back(ANN) and swarm.has_rolled_back(BEN))
    assert max(swarm.node(each).replica.state.round for each in (ANN, BEN)) <= 2
    assert not swarm.laptop.checkpoints.exists()
    await swarm.stop()


async def test_a_loop_that_stands_still_through_a_rollback_and_the_end_gets_the_final_model(tmp_path: Path) -> None:
    swarm = Community(tmp_path, rounds=4)
    ann, ben = Member(swarm, ANN), Member(swarm, BEN)
    await ann.reach(2)
    eve = Member(swarm, EVE)  # She does not hold the checkpoint.
    await eve.until(lambda: eve.phase == "training")
    eve.step_s = 100 * ROUND_S
    await asyncio.sleep(2 * STEP_S)
    await swarm.roll_back("1")
    assert await ann.result and await ben.result and not swarm.has_rolled_back(EVE)
    assert await eve.result and swarm.has_rolled_back(EVE)


async def test_a_peer_gives_up_on_lost_weights_when_the_run_would_have_ended(tmp_path: Path) -> None:
    swarm = Community(tmp_path, rounds=20)
    ann = Member(swarm, ANN)
    await ann.reach(2)
    await swarm.publish(organizer.with_rollback(swarm.draft, swarm.run, 1, "0" * 64, SERVER))
    began_s = runtime.monotonic()
    assert not await ann.result
    assert (ann.round, ann.verdict) == (2, "unconfirmed") and runtime.monotonic() - began_s >= 19 * ROUND_S


@pytest.mark.slow
async def test_a_server_saves_with_the_losses_that_members_measure_in_turns(tmp_path: Path) -> None:
    swarm = Community(tmp_path)
    Server(swarm, SERVER, serve=True)
    members = [Member(swarm, each) for each in (ANN, BEN, EVE)]
    for member in members:
        member.eval_s = 0.02 * 8.5 * ROUND_S
    await members[0].reach(30)
    history = swarm.history
    assert 9 <= len(history.curve) <= 12 and {each.peer_id for each in history.curve} == {ANN, BEN, EVE}
    assert all(each.validation for each in history.checkpoints) and not history.jumps
    measured = [each for each in checkpoint_list.entries(tmp_path / SERVER) if each.measured and each.round > 5]
    assert len(measured) >= 3
    # Every tenth exchange of a member is with the server, which is one in 2.5 rounds.
    rounds = [each["partner_round"] for each in swarm.events(SERVER, "exchange")]
    gap = max(later - earlier for earlier, later in pairwise(rounds))
    assert gap <= 3
    for entry in measured:
        true_loss = loss_of(checkpoint.read(entry.path, entry.run_id).state.weights["w"])
        # The loss falls by a tenth per round. Measuring it and publishing the record take up to three rounds,
        # and the server's momentum carries it ahead by up to the time between two of its exchanges.
        assert entry.validation and 0.9 ** (3 + gap) < true_loss / entry.validation.loss < 1.05
    await swarm.stop()


async def test_best_restores_the_count_from_before_a_lie_that_did_not_harm_the_loss(tmp_path: Path) -> None:
    swarm = Community(tmp_path)
    Server(swarm, SERVER, serve=True)
    ann, eve = Member(swarm, ANN), Member(swarm, EVE)
    await ann.reach(8)
    await swarm.between_steps(EVE, lambda state: setattr(state, "counter", state.counter.add(EVE, 1000)))
    await ann.reach(14)
    (jump,) = swarm.history.jumps
    assert jump.peer_id == EVE and swarm.run.limits.are_near(jump.round, 8)  # The server's round follows the members'.
    await eve.stop()
    await swarm.publish(replace(swarm.draft, access=organizer.with_blocked(swarm.draft.access, [EVE], True)))
    await swarm.roll_back("best")
    await swarm.until(lambda: swarm.has_rolled_back(ANN))
    assert 0 < swarm.node(ANN).replica.state.counter.work_of(EVE) <= 8 * ROUND_S / STEP_S
    await swarm.stop()


@pytest.mark.slow
async def test_a_server_with_a_full_disk_keeps_its_way_back_and_says_so(tmp_path: Path) -> None:
    swarm = Community(tmp_path)
    server, ann = Server(swarm, SERVER, serve=True), Member(swarm, ANN)
    await ann.reach(12)
    before = swarm.history.checkpoints
    real = files.free_bytes
    with patch.object(files, "free_bytes", lambda path: 0 if SERVER in str(path) else real(path)):
        await ann.reach(20)
        assert server.alarms("saving")[-1]["on"]
        assert len(before) >= 4 and {each.name for each in before[:3]} <= {
            each.name for each in swarm.history.checkpoints
        }
        await swarm.roll_back(before[0].name)
        await swarm.until(lambda: swarm.has_rolled_back(ANN))
    await swarm.stop()


async def test_the_latest_checkpoint_is_that_of_the_server_whose_list_is_shown(tmp_path: Path) -> None:
    swarm = Community(tmp_path)
    Server(swarm, SERVER, serve=True)
    ann = Member(swarm, ANN)
    await ann.reach(10)
    access = replace(swarm.draft.access, auxiliaries={each: f"{each}:1" for each in (SERVER, BEN)})
    await swarm.publish(replace(swarm.draft, access=access))
    Server(swarm, BEN, serve=True)  # Its id is the lower one, and it has fewer checkpoints.
    await ann.reach(14)
    assert read_history(Home(tmp_path / BEN), swarm.run.run_id, access).checkpoints
    shown = await swarm.show()
    await swarm.roll_back("latest")
    order = AmendmentStore(swarm.run, swarm.laptop.amendment(swarm.run.run_id)).current.rollback
    assert order and order.donor == shown.history_of == SERVER
    await swarm.stop()


async def test_an_abandoned_checkpoint_is_marked_and_restored_only_by_its_name(tmp_path: Path) -> None:
    swarm = Community(tmp_path)
    Server(swarm, SERVER, serve=True)
    await Member(swarm, ANN).reach(10)
    first = swarm.history.checkpoints[0]
    await swarm.roll_back(first.name)
    amendment = AmendmentStore(swarm.run, swarm.laptop.amendment(swarm.run.run_id)).current
    kept, *_, last = swarm.history.after_rollbacks(amendment).checkpoints
    assert (kept.is_abandoned, last.is_abandoned) == (False, True)
    for name in (str(last.round), "latest"):
        with pytest.raises(ConfigError, match="abandoned"):
            await swarm.roll_back(name)
    await swarm.roll_back(last.name)
    amendment = AmendmentStore(swarm.run, swarm.laptop.amendment(swarm.run.run_id)).current
    assert swarm.node(SERVER).replica.state.round == last.round
    assert not amendment.has_abandoned(last.generation, last.round)
    await swarm.stop()


@pytest.mark.slow
async def test_the_screen_names_who_damages_the_weights_and_since_when(tmp_path: Path) -> None:
    class Comparable(Member):
        start = 2.0  # Distances from a model of zeros are not limited.

    swarm = Community(tmp_path)
    Server(swarm, SERVER, serve=True)
    ann, _, eve = (Comparable(swarm, each) for each in (ANN, BEN, EVE))
    await ann.reach(6)
    assert not (await swarm.show()).refused
    eve.damage = 1.0
    await ann.reach(30)  # A member needs refusals in eight rounds, and Eve spends some rounds on downloads.
    await eve.stop()
    report = await swarm.show()
    (refused,) = report.refused
    assert refused.peer_id == EVE and 5 <= refused.first_round <= 9 and len(refused.by) > 1
    assert any(EVE in each for each in report.attention)
    await swarm.roll_back(report.history.checkpoints[0].name)
    await swarm.until(lambda: swarm.has_rolled_back(ANN))
    assert not (await swarm.show()).refused
    await swarm.stop()


async def test_a_loss_on_a_members_own_data_is_no_part_of_the_runs_history(tmp_path: Path) -> None:
    class Outsider(Member):
        dataset = f"{PRIVATE_PREFIX}text"

    swarm = Community(tmp_path)
    Outsider(swarm, BEN)
    await Member(swarm, ANN).reach(4)
    await swarm.stop()
    assert swarm.events(BEN, "validation")
    for name in (ANN, BEN):
        history = read_history(Home(tmp_path / name), swarm.run.run_id, swarm.store.current.access)
        assert {each.peer_id for each in history.curve} == {ANN}
        assert {each.validation.dataset for each in history.checkpoints if each.validation} == {"shared"}


async def test_a_server_waits_for_members_once_a_finished_run_is_rolled_back_and_extended(tmp_path: Path) -> None:
    swarm = Community(tmp_path, rounds=4)
    server = Server(swarm, SERVER, serve=True)
    ann = Member(swarm, ANN)
    await ann.reach(3)
    await swarm.until(lambda: server.phase == "training")
    assert await ann.result
    await swarm.until(lambda: server.phase == "serving")
    swarm.node(SERVER).replica.clock.set_following()  # as after a report from a member that has ended first
    await swarm.roll_back(swarm.history.checkpoints[-1].name)
    assert AT_THE_END in swarm.messages
    swarm.store = AmendmentStore(swarm.run, swarm.laptop.amendment(swarm.run.run_id))
    await swarm.publish(replace(swarm.draft, rounds=100))
    await asyncio.sleep(6 * ROUND_S)
    assert server.phase == "training"
    await swarm.stop()
    assert swarm.events(SERVER, "stop")[-1]["reason"] == "signal"
