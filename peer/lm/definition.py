"""A run as the commands that need no model see it. Unlike a `Manifest`, it is loaded without torch."""

from peer.run.definition import Run

MIN_WARMUP_STEPS, MAX_WARMUP_SHARE = 100, 0.1


def min_warmup_tokens(tokens_per_step: int, budget: int) -> float:
    """Return the shortest warm-up of a language model: `MIN_WARMUP_STEPS` steps or `MAX_WARMUP_SHARE` of the budget."""
    return min(MIN_WARMUP_STEPS * tokens_per_step, MAX_WARMUP_SHARE * budget)


class Definition(Run):
    """Any run, with the learning rate schedule of a `Manifest` if its task is to train a language model."""

    def _min_warmup_tokens(self, budget: int) -> float:
        match self.task:
            case {"config": dict(), "tokenizer": str(), "data": {"batch": int(batch), "sequence_length": int(length)}}:
                return min_warmup_tokens(batch * length, budget)
        return super()._min_warmup_tokens(budget)
