"""A model's tensors, together with where they came from and what is known about their quality."""

from __future__ import annotations

import math
from dataclasses import dataclass

from peer.membership.credits import Credit
from peer.membership.quorum import Vote
from peer.net.records.summary import CLEAR_MARGIN
from peer.net.records.validation import Validation, with_margin
from peer.replica.state import Tensors

MIN_PEERS = 3
"""Number of peers that must send their models for one dishonest peer to be outvoted."""

MIN_IMPROVEMENT = 0.001
"""Relative improvement over the baseline loss below which a model counts as untrained."""


@dataclass(frozen=True)
class Measurement:
    """A validation loss that was measured on this machine, in nats per token.

    Attributes:
        loss: Loss of the model.
        baseline_loss: Loss of the baseline on the same text.
        baseline: Description of the baseline, such as "the initial weights".
        data: Description of the text, without local paths.
        is_learned: Whether the loss on training data is lower than that of the baseline. It is measured only if the
            validation loss is too high, which is also what learning a small file by heart does.
    """

    loss: float
    baseline_loss: float
    baseline: str
    data: str
    is_learned: bool = False

    @property
    def is_broken(self) -> bool:
        """Whether the loss is not finite or is clearly higher than that of the baseline, unless `is_learned`."""
        is_higher = self.loss > with_margin(self.baseline_loss, CLEAR_MARGIN)
        return not math.isfinite(self.loss) or (is_higher and not self.is_learned)

    def __str__(self) -> str:
        return f"{self.loss:.4f} on {self.data}, compared with {self.baseline_loss:.4f} for {self.baseline}"


@dataclass(frozen=True)
class PeerReport:
    """A peer whose model was downloaded.

    Attributes:
        round: Self-reported round.
        tokens: Self-reported token count.
        loss: Measured validation loss, or None if there is no validation data.
        agrees: Whether the model is one of those that agree (see `peer.lm.export.agreement`).
    """

    peer_id: str
    round: int
    tokens: int
    loss: float | None
    agrees: bool


@dataclass(frozen=True)
class ModelSource:
    """A model's tensors and the evidence for their quality.

    Attributes:
        round: Round of the checkpoint, or the median of the rounds that the peers report.
        origin: How the weights were obtained, such as "the average of 3 peers".
        measurement: The loss of these weights, or None if it was not measured.
        recorded: The last validation result that is stored in the checkpoint. It may predate the weights.
        peers: The peers whose models were downloaded. This tuple is empty for a checkpoint.
        asked: Number of peers that were asked for their model, including those that did not send it.
        vote: Whether the peers that agree are a majority, or None for a checkpoint.
        credits: The invited members of the run and their work in these weights.
        is_agreed: Whether this is a checkpoint whose peer has measured most others to hold the same model.
    """

    weights: Tensors
    round: int
    origin: str
    measurement: Measurement | None = None
    recorded: Validation | None = None
    peers: tuple[PeerReport, ...] = ()
    asked: int = 0
    vote: Vote | None = None
    credits: tuple[Credit, ...] = ()
    is_agreed: bool = False

    @property
    def agreeing(self) -> int:
        """Number of peers whose models agree."""
        return sum(peer.agrees for peer in self.peers)

    @property
    def validation_loss(self) -> str:
        """Description of the validation loss and of how it was obtained."""
        if self.measurement:
            return str(self.measurement)
        if self.recorded:
            return f"{self.recorded.loss:.4f}, recorded during training at round {self.recorded.round}"
        return "not measured"

    @property
    def warnings(self) -> list[str]:
        """The reasons for which the model may be untrained or wrong."""
        found = []
        measured = self.measurement
        if measured and measured.is_learned:
            found.append(
                f"this model has learned its training data, but its validation loss is above that of "
                f"{measured.baseline}; try it on questions that it was not trained on"
            )
        elif measured and with_margin(measured.loss, MIN_IMPROVEMENT) > measured.baseline_loss:
            found.append(
                f"this model is untrained or overfitted: its validation loss is no better than that of "
                f"{measured.baseline}; export it again later, or select another checkpoint"
            )
        elif self.round == 0:
            found.append("this model is untrained: it has not completed a round; export it again later")
        believed = " and ".join(each.peer_id[:8] for each in self.peers if each.agrees)
        if self.vote and not self.vote.is_majority:
            found.append(
                f"this model is unverified: it has no majority ({self.vote.reason}), so the export had to believe "
                f"{believed}; try again, or ask more peers with --swarm"
            )
        elif 0 < len(self.peers) < MIN_PEERS:
            found.append(
                f"this model is unverified: fewer than {MIN_PEERS} peers sent their models, so the export had to "
                f"believe {believed}; use it only if you trust them"
            )
        if not (measured or self.recorded or self.peers):
            found.append("this model is unverified: its loss was not measured; export it with --data FILE")
        return found

    def __str__(self) -> str:
        return f"round {self.round}, {self.origin}"
