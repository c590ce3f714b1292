"""Checks that the ranks of a job train one model together."""

import torch
from torch import Tensor, nn

from peer.distributed.job import Job
from peer.distributed.rendezvous import has_process_group
from peer.errors import ConfigError
from peer.node.stepper import StepperOptions
from peer.replica.frozen import sample_values
from peer.replica.model_checks import is_sharded
from peer.replica.state import Tensors

MAX_DIFFERENCE = 0.1
"""Fraction by which the updates of two ranks may differ. GPUs of different types do not round alike."""

ROUNDING = 1e-6
"""Difference between two updates, relative to the weights, that is always accepted."""

AVERAGING_ADVICE = (
    "the ranks must average their gradients in every step; run the forward pass through DistributedDataParallel, "
    "without local SGD, or apply fully_shard"
)


class UpdateCheck:
    """Makes sure that all ranks change their weights alike, since the swarm sees only those of the leader.

    It compares a sample of the updates, and not the gradients, because an optimizer may average these itself.

    Args:
        job: The job. Every rank must create this object, and make the same calls.
        weights: This rank's `State.weights`. Buffers and sharded parameters are not compared.
    """

    def __init__(self, job: Job, weights: Tensors) -> None:
        self._job = job
        self._parameters = {name: each for name, each in weights.items() if each.requires_grad}
        self._before: Tensors = {}

    @property
    def has_begun(self) -> bool:
        """Whether the next call to `finish` compares the ranks."""
        return bool(self._before)

    def begin(self) -> None:
        """Sample the weights between two steps."""
        self._before = sample_values(self._parameters)

    def finish(self) -> None:
        """Raise `ConfigError` on the leader if the ranks have made different changes since `begin`."""
        if not self.has_begun:
            return
        after = sample_values(self._parameters)
        ranks: list[Tensor] = self._job.gather(torch.cat([after[name] - each for name, each in self._before.items()]))
        self._before = {}
        sizes = [len(each) for each in after.values()]
        for rank, updates in enumerate(ranks[1:], 1):
            for name, own, other in zip(after, torch.split(ranks[0], sizes), torch.split(updates, sizes), strict=True):
                if (other - own).norm() > MAX_DIFFERENCE * own.norm() + ROUNDING * after[name].norm():
                    raise ConfigError(
                        f"ranks 0 and {rank} have updated '{name}' differently, so the work of rank {rank} would be "
                        f"lost: {AVERAGING_ADVICE}"
                    )


class JoinCheck:
    """Refuses DDP's ``Join``, in which a rank that has run out of data no longer calls the optimizer."""

    def __init__(self, model: nn.Module) -> None:
        self._wrappers = [each for each in model.modules() if isinstance(each, nn.parallel.DistributedDataParallel)]

    def check(self) -> None:
        """Raise `ConfigError` if a ``Join`` lets some ranks continue without the others."""
        if any(
            each._join_config.enable and not each._join_config.throw_on_early_termination for each in self._wrappers
        ):
            raise ConfigError(
                "Join lets a rank that has run out of data skip step(), but all ranks must call it to receive the "
                "swarm's changes; remove Join and use peer.ShardSampler, which gives all ranks the same number of "
                "batches, or pass throw_on_early_termination=True"
            )


def check_job(model: nn.Module, optimizer: torch.optim.Optimizer, options: StepperOptions) -> None:
    """Raise `ConfigError` if a job cannot train with these arguments of `peer.Optimizer`."""
    if not has_process_group():
        raise ConfigError(
            "WORLD_SIZE makes this process part of a job, but it has no process group; call init_process_group before "
            "creating peer.Optimizer. If each process is meant to be a peer by itself, unset RANK and WORLD_SIZE"
        )
    if hasattr(optimizer, "averager"):  # `UpdateCheck` would notice local SGD only after its warm-up.
        raise ConfigError(f"{type(optimizer).__name__} lets the weights of the ranks differ, but {AVERAGING_ADVICE}")
    if options.observer is not None and is_sharded(model):
        raise ConfigError("an observer runs only on rank 0, so it cannot measure a sharded model; use eval_fn")
