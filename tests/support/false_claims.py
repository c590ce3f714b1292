"""Lets a test lie about the progress of a model."""

from peer.membership.work_counter import WorkCounter
from peer.replica.replica import Replica


def counter_of(tokens: int) -> WorkCounter:
    """Return the counter of a model that a stranger has trained."""
    return WorkCounter().add("stranger", tokens)


def claim(replica: Replica, round: int, tokens: int) -> None:
    """Move a replica to a round, and raise its count to `tokens` with work that nobody has done."""
    state = replica.state
    invented = tokens - state.tokens
    state.counter = state.counter.add("stranger", invented)
    state.settled_tokens += invented
    replica.set_round(round)
