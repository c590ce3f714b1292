"""A sampler that gives each peer its own order of a shared dataset."""

from collections.abc import Iterator, Sized

import torch

from peer.distributed.rendezvous import find_rank
from peer.optimizer import Optimizer, derive_seed


class ShardSampler(torch.utils.data.Sampler[int]):
    """Samples every index once per epoch, in an order that differs between peers, ranks, epochs and restarts.

    Peers come and go, so the dataset is not split between them as by ``DistributedSampler``. The order does not depend
    on the global random state, so the script may fix its seed. There is no need to call ``set_epoch``.

    Args:
        opt: The optimizer, from which the order follows as `Optimizer.seed` does.
        dataset: The dataset to sample from.
        seed: A number that changes the orders of all peers.

    Example:
        ```python
        loader = DataLoader(dataset, batch_size=32, sampler=peer.ShardSampler(opt, dataset))
        ```
    """

    def __init__(self, opt: Optimizer, dataset: Sized, seed: int = 0) -> None:
        self._opt = opt
        self._dataset = dataset
        self._seed = seed

    def __iter__(self) -> Iterator[int]:
        rank, _ = find_rank()
        generator = torch.Generator().manual_seed(derive_seed(self._opt, self._seed) + rank)
        return iter(torch.randperm(len(self._dataset), generator=generator, device="cpu").tolist())

    def __len__(self) -> int:
        return len(self._dataset)
