"""The tasks that run while a peer takes part in the swarm, and the order in which they are stopped."""

from __future__ import annotations

import asyncio
import logging

import torch

from peer.net.base import cancel_tasks
from peer.swarm.components import Components
from peer.swarm.supervisor import supervise_training
from peer.system.cpu import release_freed_memory

TICK_S = 1.0
EXCHANGE_GRACE_S = 1.5
TASK_GRACE_S = 1.0
MAX_SHARD_CHANGES = 4
"""Limit per active period. A change restarts reading, so repeated false claims would make this peer repeat its data."""

logger = logging.getLogger(__name__)


class ActivePeriod:
    """The time between joining or resuming and the next pause or exit. The constructor starts all tasks.

    Call `wait`, `stop_tasks` and `save_and_withdraw`, in this order.

    Args:
        components: The parts of the node.
        last_round: The round after which this peer leaves, even if the run continues.
    """

    def __init__(self, components: Components, last_round: int) -> None:
        self._components = components
        replica = components.replica
        components.observe_swarm()
        self._control_tasks = [
            asyncio.create_task(supervise_training(components, last_round, not replica.clock.run_is_over)),
            asyncio.create_task(components.state_server.run()),
            asyncio.create_task(self._follow_swarm()),
            asyncio.create_task(self._observe_swarm()),
            asyncio.create_task(components.context.gate.closed.wait()),
        ]
        self._exchange_tasks = [
            asyncio.create_task(components.averager.run()),
            asyncio.create_task(components.members.run(self._position, components.collect_claims)),
        ]
        replica.is_active = True

    async def wait(self) -> None:
        """Wait until training is complete, the weights are not finite, a task fails, or the gate closes."""
        await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)

    async def stop_tasks(self) -> None:
        """Stop all tasks. Open exchanges get time to finish, so the tasks that they depend on are stopped last."""
        await cancel_tasks(self._control_tasks, TASK_GRACE_S)
        await self._components.averager.close(EXCHANGE_GRACE_S)
        # A task that has outlasted its grace period is cancelled a second time.
        await cancel_tasks(self._tasks, TASK_GRACE_S)
        self._components.replica.is_active = False

    async def save_and_withdraw(self) -> bool:
        """Save a checkpoint and withdraw this peer's record, and then raise the exception of any failed task.

        Returns:
            False if saving failed.
        """
        components = self._components
        saving = components.replica.queue.run(lambda _: self._save())
        is_saved, _ = await asyncio.gather(saving, components.members.withdraw())
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()
        return is_saved

    @property
    def _tasks(self) -> list[asyncio.Task[object]]:
        return [*self._control_tasks, *self._exchange_tasks]

    def _position(self) -> tuple[int, int]:
        state = self._components.replica.state
        return state.round, state.shard

    def _save(self) -> bool:
        """Save the state and release cached memory, on the training thread."""
        replica = self._components.replica
        replica.is_final = False
        is_saved = self._components.manager.save()
        if not is_saved:
            logger.warning("left the swarm without saving; progress since the last checkpoint will be lost on exit")
        if replica.device.type == "cuda":
            torch.cuda.empty_cache()
        release_freed_memory()
        return is_saved

    async def _observe_swarm(self) -> None:
        """Keep the estimate of the other peers' work current, even while `_follow_swarm` is downloading a state."""
        while True:
            await asyncio.sleep(TICK_S)
            self._components.observe_swarm()

    async def _follow_swarm(self) -> None:
        """Periodically resolve conflicts over data shards and check whether another peer has a better state."""
        components = self._components
        replica = components.replica
        changes = 0
        turns = replica.queue.turns
        while True:
            await asyncio.sleep(TICK_S)
            if changes < MAX_SHARD_CHANGES and self._resolve_shard_conflict():
                changes += 1
            is_paused = replica.queue.turns == turns
            turns = replica.queue.turns
            # A state that is downloaded during a pause would be outdated before the training loop could load it. The
            # final model is the exception, and its donors are about to leave.
            if not is_paused or components.sync.has_missed_end:
                revision = replica.revision
                await components.sync.poll()
                if replica.revision != revision:
                    components.retry_partners()

    def _resolve_shard_conflict(self) -> bool:
        """Move to a free shard if a peer with a lower id reads the same shard, and return whether this peer moved."""
        members = self._components.members
        state = self._components.replica.state
        # Change shards only if all peers are known or if most shards are free.
        if not (members.knows_all or 2 * members.count < self._components.context.run.shards):
            return False
        if not any(each.shard == state.shard and each.peer_id < members.peer_id for each in members.live):
            return False
        free = self._components.find_free_shard()
        if free in {member.shard for member in members.live}:
            return False
        state.shard = free
        return True
