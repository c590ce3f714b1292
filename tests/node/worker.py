"""A script whose weights show how far it has been trained, and whose speed a test chooses."""

import torch
from torch import nn

import peer
from peer.run.definition import ExchangeConfig
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script

ROUND_S = 4.0
RUN = peer.Run("counted", rounds=5000, round_seconds=ROUND_S, exchange=ExchangeConfig(per_round=4))


class Worker(Script):
    """Moves its weights from -1 toward 0, farther with a larger batch. The loss falls from 4 to 3."""

    def __init__(
        self, swarm: MemorySwarm, name: str, batch: int = 1, step_s: float = 2.0, eval_s: float | None = 0.0
    ) -> None:
        super().__init__(swarm, name)
        self.batch = batch
        self.step_s = step_s
        self.eval_s = eval_s
        self.weight = nn.Parameter(-torch.ones(64))

    @property
    def count(self) -> int:
        return self.optimizer.progress.work

    @property
    def trained(self) -> float:
        return 1 + float(self.weight.detach().mean())

    @property
    def adoptions(self) -> list[str]:
        return [each["reason"] for each in self.events("state-decision") if each["replaced"]]

    def evaluate(self) -> float:
        runtime.sleep(self.eval_s or 0.0)
        return 3 + float(self.weight.square().mean())

    def main(self) -> bool:
        inner = torch.optim.SGD([self.weight], lr=2e-4 * self.batch**0.5)
        model = nn.ParameterDict({"w": self.weight})
        eval_fn = None if self.eval_s is None else self.evaluate
        self.optimizer = peer.Optimizer(self.swarm, model, inner, private_eval_fn=eval_fn)
        while not self.optimizer.finished:
            runtime.sleep(self.step_s)
            self.weight.grad = self.weight.detach().clone()
            self.optimizer.step(work=self.batch)
            self.steps += 1
        return self.optimizer.finish()
