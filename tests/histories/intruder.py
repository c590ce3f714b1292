"""Dishonest members. An intruder runs the real code, but keeps rewriting its own state."""

import asyncio
import math
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Literal, get_args

import torch

from peer.node.node import Node
from peer.progress.stage import Stage
from peer.progress.token_count import MIN_ROUNDS
from peer.replica.checkpoints import checkpoint_list
from peer.replica.state import copy_tensors
from tests.histories.faults import Fault
from tests.histories.remedy import undo_intrusion

if TYPE_CHECKING:
    from tests.histories.world import Machine, World

Lie = Literal["poison", "drift", "rewind", "spend", "skip", "end", "slander"]
"""What an intruder does.

* "poison": It claims the most work for a ruined model.
* "drift": It drags its partners away from the optimum, in steps that are too small to be refused.
* "rewind": It claims the most work for the untrained model.
* "spend": It books invented work to the organizer, and passes it on in its exchanges.
* "skip": It claims the most work and the latest possible round for the swarm's own model.
* "end": It declares a ruined model final as soon as the time allows.
* "slander": It claims to have measured everybody's model as worse than its own, which is ruined.
"""

LIES: tuple[Lie, ...] = get_args(Lie)

POISON = 1000.0
DRIFT = 0.1
MAX_WORK = 10**9

DAY_S = 86_400.0
MORNING_S = 15.0
"""Time for which the peers have been running again when the organizer returns."""


@dataclass(frozen=True)
class Intrusion(Fault):
    """The intruders join once the organizer has a checkpoint and has left for a day.

    Everybody goes home in the evening, and returns in the morning. The organizer then blocks the intruders, and rolls
    the run back to a checkpoint that it chooses from a report. The run may have ended by then, so everybody is asked to
    start their peer again.
    """

    lie: Lie = "poison"

    async def inject(self, world: World) -> None:
        history = world.history
        own = world.machines[0]
        while not checkpoint_list.newest(own.home.path):
            await asyncio.sleep(1.0)
        await own.stop()
        history.intrusion_s = history.now_s
        for machine in world.intruders:
            machine.start()
        await self._lie_for(world, self.duration_s)
        await self._pass_night(world)
        lying = asyncio.create_task(self._lie_for(world, DAY_S))
        try:
            await asyncio.sleep(MORNING_S)
            await undo_intrusion(world)
            own.start()
            for _ in range(30):  # A peer may just have been leaving.
                for machine in world.machines:
                    life = machine.lives[-1] if machine.lives and not machine.is_intruder else None
                    if life and life.ending in ("finished", "failed") and life.generation < history.generation:
                        machine.start()
                await asyncio.sleep(1.0)
        finally:
            lying.cancel()
        for machine in world.intruders:
            await machine.stop()

    async def _pass_night(self, world: World) -> None:
        """Stop all peers until the day is over, and start them again. One member stays to serve a finished run."""
        history = world.history
        others = [each for each in world.plan.faults if each is not self]
        last_start_s = max(each.start_s for each in world.plan.machines)
        resting: set[Machine] = set()
        while True:
            is_calm = history.now_s > last_start_s and all(
                history.faults.get(each, math.inf) < math.inf for each in others
            )
            running = [each for each in world.machines if each.process]
            resting.update(running)
            await asyncio.gather(*(each.stop() for each in running))
            if is_calm:
                break
            await asyncio.sleep(1.0)
        await asyncio.sleep(history.intrusion_s + DAY_S - history.now_s)
        members = [each for each in world.trainers[1:] if each in resting or each.lives[-1].ending == "finished"]
        for machine in members[:1]:
            machine.plan = replace(machine.plan, serve=True)
        for machine in world.machines[1:]:
            if machine in resting or machine in members:
                machine.start()

    async def _lie_for(self, world: World, duration_s: float) -> None:
        for _ in range(math.ceil(duration_s)):
            for machine in world.intruders:
                if (process := machine.process) and (node := process.swarm._node) and node.components:
                    send = partial(node.components.replica.queue.send, "lie", partial(self._lie, machine, node))
                    process.loop.call_soon(send, context=process.context.copy())
            await asyncio.sleep(1.0)

    def _lie(self, machine: Machine, node: Node) -> None:
        """Rewrite an intruder's state on its training thread. It ignores a block, and claims to follow a rollback."""
        assert node.components is not None
        world = machine.world
        run = world.run
        replica = node.components.replica
        state = replica.state
        node.life._gate._check = lambda: None
        if replica.weights_status != "trained":
            return
        state.generation = node.members.amendment.generation
        elapsed_s = world.history.now_s
        if self.lie in ("poison", "rewind", "spend", "skip", "end"):
            max_work = min(MAX_WORK, 0.9 * elapsed_s * run.shards * replica.max_speed)
            payee = world.machines[0] if self.lie == "spend" else machine
            state.counter = state.counter.add(payee.peer_id, max(0, int(max_work) - state.tokens))
            state.settled_tokens = 0 if self.lie == "spend" else state.tokens
        if self.lie in ("skip", "end"):
            max_round = int(elapsed_s / run.limits.min_round_s) + run.exchange.max_lag + MIN_ROUNDS * bool(run.tokens)
            replica.clock.set_round(min(run.rounds, max(state.round, max_round)))
        with torch.no_grad():
            self._spoil(world, state.weights)
            copy_tensors(state.anchor, state.weights)
        if self.lie == "slander":
            state.init_hash = "0" * 64
            replica.record_rejected(tuple(each.peer_id[:12] for each in world.machines[:4]))
        if self.lie == "end" and replica.stage is Stage.ENDED:
            replica.conclusion.record(Stage.FINAL)

    def _spoil(self, world: World, weights: dict[str, torch.Tensor]) -> None:
        initial = world.plan.task.build_model(0)
        if self.lie == "drift":
            weights["w0"].add_(DRIFT)
        elif self.lie == "rewind":
            copy_tensors(weights, {name: initial[name] for name in weights if name in initial})
        elif self.lie in ("poison", "end", "slander"):
            weights["w0"].copy_(initial["w0"] + POISON)
