"""Settings of the inner optimizer. This module does not import torch, so that manifests load quickly."""

from dataclasses import dataclass
from pkgutil import resolve_name
from typing import Annotated

from pydantic import AfterValidator, Field
lazy import torch

from peer.lm.optim import INNER_OPTIMIZERS
from peer.run.amendment import MAX_LR, MIN_LR


def _check_registered(name: str) -> str:
    if name not in INNER_OPTIMIZERS:
        raise ValueError(f"'{name}' is not an inner optimizer; choose one of: {', '.join(INNER_OPTIMIZERS)}")
    return name


OptimizerName = Annotated[str, AfterValidator(_check_registered)]


@dataclass(frozen=True, kw_only=True)
class InnerConfig:
    """Settings of the inner optimizer, corresponding to the [inner] section of a manifest.

    Attributes:
        optimizer: "adamw", "muon", "lordo", or another key of `peer.lm.optim.INNER_OPTIMIZERS`.
        lr: Learning rate at the peak of the schedule.
        embedding_lr_scale: Factor applied to `lr` for embeddings and output heads. If None, it defaults to 1.
        vector_lr_scale: Factor applied to `lr` for normalization gains and biases. If None, it defaults to 1.
        momentum: Momentum factor for Muon. If None, it defaults to 0.95.
        beta1: Decay rate of Adam's first moment.
        beta2: Decay rate of Adam's second moment.
        epsilon: Term that is added to the denominator of Adam's update.
        weight_decay: Decoupled weight decay, as in AdamW.
        clip: Maximum gradient norm. Gradients with a larger norm are clipped.
        rank: Rank of LoRDO's subspace. If 0, one twelfth of each matrix's smaller dimension is used.
        omega: Weight of the low-rank term in the LoRDO update.
    """

    optimizer: OptimizerName = "adamw"
    lr: Annotated[float, Field(ge=MIN_LR, le=MAX_LR)]
    embedding_lr_scale: Annotated[float, Field(ge=1e-3, le=1e3)] | None = None
    vector_lr_scale: Annotated[float, Field(ge=1e-3, le=1e3)] | None = None
    momentum: Annotated[float, Field(gt=0, le=0.99999)] | None = None
    beta1: Annotated[float, Field(ge=0, le=0.99999)] = 0.9
    beta2: Annotated[float, Field(ge=0, le=0.99999)] = 0.95
    epsilon: Annotated[float, Field(ge=1e-20, le=1)] = 1e-8
    weight_decay: Annotated[float, Field(ge=0, le=10)] = 0.1
    clip: Annotated[float, Field(ge=1e-6, le=1e6)] = 1.0
    rank: Annotated[int, Field(ge=0, le=2**16)] = 0
    omega: Annotated[float, Field(ge=0.01, le=1)] = 0.5

    def build(self, weights: dict[str, torch.Tensor], seed: int = 0) -> torch.optim.Optimizer:
        """Create the optimizer for a dictionary of named parameters."""
        optimizer: torch.optim.Optimizer = resolve_name(INNER_OPTIMIZERS[self.optimizer])(weights, self, seed)
        return optimizer
