"""An estimate of Adam's second moments for a peer that has downloaded a model without its optimizer state.

Adam divides each gradient by its recent magnitude. A token that a joiner has not seen yet has a tiny but steady
gradient in the output head, so its row would take full-sized steps, and the model would forget the token. The peers
that have seen it remember a much larger magnitude. The mean over the whole matrix stands in for that memory.
"""

import torch

HAS_RARE_ROWS = "has_rare_rows"
"""Key of a parameter group whose matrices have one row per token. Only such groups get the estimate."""


@torch.no_grad()
def estimate_second_moments(optimizer: torch.optim.Optimizer) -> None:
    """Add the mean of each matrix's second moments to all of them, if they come from a single step.

    The estimate has the weight of that one step, so it fades as the peer measures its own moments.
    """
    for group in optimizer.param_groups:
        for weight in group["params"] if group.get(HAS_RARE_ROWS) else ():
            state = optimizer.state.get(weight, {})
            if "exp_avg_sq" in state and state["step"] == 1:
                state["exp_avg_sq"] += state["exp_avg_sq"].mean()
