"""How far a peer has come in a run, and how a model relates to the end of its run."""

from enum import Enum, IntEnum


class Stage(IntEnum):
    """How far a peer has come in a run. Once the run has ended, only an amendment or another model takes it back."""

    TRAINING = 0

    FOLLOWING = 1
    """The peer's training loop has ended before the run. It keeps averaging until the other peers have stopped too."""

    ENDED = 2
    """The peer's model has completed the last round or spent the budget, and is in the final averaging."""

    UNCONFIRMED = 3
    """The final averaging has ended without success. The peer still votes with its model, even after it has left."""

    FINAL = 4
    """The peer holds the model on which the run has ended. Its weights no longer change."""


class Standing(Enum):
    """How a model relates to the end of its run. Each value is the description in the model card."""

    INTERIM = "this is the model of one peer, and is not known to be the result of the run"
    UNCONFIRMED = "this is the last model of a peer that could not confirm that the others hold it too"
    FINAL = "at the end of the run, most peers were measured to hold this model"
    ALONE = "the run has ended on this model, and its peer knew of no other member"
