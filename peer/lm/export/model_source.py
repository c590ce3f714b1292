"""A model's tensors, together with where they came from and what is known about their quality."""

import math
from dataclasses import dataclass, field

from peer.membership.credits import Credit
from peer.net.records.summary import CLEAR_MARGIN
from peer.progress.stage import Standing
from peer.progress.validation import Validation, with_margin
from peer.replica.state import Tensors
from peer.run.amendment import Amendment

MIN_IMPROVEMENT = 0.001
"""Relative improvement over the baseline loss below which a model counts as untrained."""


@dataclass(frozen=True)
class MeasuredLoss:
    """A validation loss that was measured on this machine, in nats per token.

    Attributes:
        loss: Loss of the model.
        baseline_loss: Loss of the baseline on the same text.
        baseline: Description of the baseline, such as "the initial weights".
        data: Description of the text, without local paths.
        tokens: Number of predicted tokens.
        is_learned: Whether the loss on training data is lower than that of the baseline. It is measured only if the
            validation loss is too high, which is also what learning a small file by heart does.
    """

    loss: float
    baseline_loss: float
    baseline: str
    data: str
    tokens: int
    is_learned: bool = False

    @property
    def is_broken(self) -> bool:
        """Whether the loss is not finite or is clearly higher than that of the baseline, unless `is_learned`."""
        is_higher = self.loss > with_margin(self.baseline_loss, CLEAR_MARGIN)
        return not math.isfinite(self.loss) or (is_higher and not self.is_learned)

    def __str__(self) -> str:
        baseline = f"{self.baseline_loss:.4f} for {self.baseline}"
        return f"{self.loss:.4f} on {self.tokens:,} tokens of {self.data}, compared with {baseline}"


@dataclass(frozen=True)
class ModelSource:
    """A model's tensors and the evidence for their quality.

    Attributes:
        round: Round of the checkpoint, or the one that the donor reports.
        origin: How the weights were obtained, such as "a checkpoint of one peer".
        measurement: The loss of these weights, or None if it was not measured.
        recorded: The last validation result that is stored in the checkpoint. It may predate the weights.
        credits: The invited members of the run and their work in these weights.
        standing: Whether the run has ended on these weights.
        general: The loss of a fine-tuned model and of its base model on general text, or None if it was not measured.
        amendment: The organizer's changes to the run.
    """

    weights: Tensors
    round: int
    origin: str
    measurement: MeasuredLoss | None = None
    recorded: Validation | None = None
    credits: tuple[Credit, ...] = ()
    standing: Standing = Standing.INTERIM
    general: MeasuredLoss | None = None
    amendment: Amendment = field(default_factory=Amendment)

    @property
    def validation_loss(self) -> str:
        """Description of the validation loss and of how it was obtained."""
        if self.measurement:
            return str(self.measurement)
        if self.recorded:
            when = f"recorded during training at round {self.recorded.round}"
            return f"{self.recorded.loss:.4f}, {when}; the checkpoint does not say on how many tokens"
        return "not measured"

    @property
    def general_loss(self) -> str:
        """Description of the loss on general text, and of its change by fine-tuning."""
        if self.general is None:
            return "not measured"
        return f"{self.general} (a change of {self.general.loss - self.general.baseline_loss:+.4f})"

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
        if self.standing is Standing.UNCONFIRMED:
            found.append(
                "this model is unconfirmed: its peer has ended without confirming that the other peers hold it too; "
                "complete the final averaging by starting the peers again with --serve, and export it again"
            )
        if not (measured or self.recorded or self.standing is Standing.FINAL):
            found.append("this model is unverified: its loss was not measured; export it with --data FILE")
        return found

    def __str__(self) -> str:
        return f"round {self.round}, {self.origin}"
