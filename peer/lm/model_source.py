"""A model's tensors, together with the checkpoint or the peers that they came from."""

from __future__ import annotations

from dataclasses import dataclass

from peer.core.state import Tensors
from peer.units import counted


@dataclass(frozen=True)
class PeerWeights:
    """A contributor to the average, with its self-reported token count."""

    peer_id: str
    round: int
    tokens: int


@dataclass(frozen=True)
class ModelSource:
    """A model's tensors and the peers that contributed them.

    Attributes:
        divergence: Divergence of the averaged models (see `peer.lm.evaluation.WeightSpread`), or None for a local
            checkpoint.
    """

    weights: Tensors
    peers: tuple[PeerWeights, ...]
    divergence: float | None = None

    @property
    def round(self) -> int:
        """The highest round number among the contributing peers."""
        return max(peer.round for peer in self.peers)

    def __str__(self) -> str:
        if self.divergence is None:
            return f"round {self.round}, a checkpoint of one peer"
        peers = counted(len(self.peers), "peer")
        return f"round {self.round}, the average of {peers} with a divergence of {self.divergence:.2%}"
