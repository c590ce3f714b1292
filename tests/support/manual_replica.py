"""A real replica with a few tensors and no model, on a virtual clock controlled by the test."""

import asyncio

import torch

from peer.replica.replica import Replica
from peer.replica.state import State, Tensors
from peer.run.definition import Run


class ManualReplica(Replica):
    """A replica whose weights count as trained. Its clock reads `now_s`."""

    def __init__(self, run: Run, weights: Tensors, rounds: float = 0.0, init_hash: str = "same") -> None:
        self.now_s = 0.0
        optimizer = torch.optim.SGD(weights.values())
        super().__init__(run, State(weights, init_hash=init_hash), optimizer, now=lambda: self.now_s)
        self.weights_status = "trained"
        self.move_to(rounds)

    def move_to(self, rounds: float) -> None:
        """Set the round and its completed fraction."""
        self.state.round, self.now_s = int(rounds), 0.0
        self.clock.begin_round()
        self.now_s = rounds % 1 * (self.run.round_seconds or 0.0)
        self.clock.steps = int(rounds % 1 * (self.run.inner_steps or 0))

    async def serve_queue(self, interval_s: float) -> None:
        """Run queued jobs on the event loop until cancelled, as a training thread does between steps."""
        while True:
            self.queue.serve()
            await asyncio.sleep(interval_s)
