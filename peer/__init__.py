"""peerloom trains one PyTorch model on many machines over ordinary internet connections.

Example:
    ```python
    with peer.Swarm(peer.Run("my-net", rounds=1000, round_seconds=60), home="~/my-net") as swarm:
        opt = peer.Optimizer(swarm, model, torch.optim.AdamW(model.parameters()))
        while not opt.finished:
            loss_fn(model(x), y).backward()
            opt.step()
            opt.zero_grad()
    ```

The public API is imported lazily, so ``import peer`` does not load torch or any networking library.
"""

lazy import peer.integrations as integrations
lazy from peer.errors import PeerError
lazy from peer.lordo import LoRDO
lazy from peer.node.config import SwarmConfig
lazy from peer.optimizer import Optimizer
lazy from peer.run.definition import ExchangeConfig, OuterConfig, Run
lazy from peer.run.organizer import create_run
lazy from peer.run.schedule import ScheduleConfig
lazy from peer.sampler import ShardSampler
lazy from peer.scheduler import Scheduler
lazy from peer.swarm import Swarm

__version__ = "0.10.0"

__all__ = [
    "ExchangeConfig",
    "LoRDO",
    "Optimizer",
    "OuterConfig",
    "PeerError",
    "Run",
    "ScheduleConfig",
    "Scheduler",
    "ShardSampler",
    "Swarm",
    "SwarmConfig",
    "create_run",
    "integrations",
]
