"""Language models: manifests, data, models, training, evaluation and export."""

EVALUATED_TOKENS = 131_072
"""Default number of tokens used for evaluation.

Evaluating gpt-125m on this many tokens takes a few minutes on two CPU cores.
"""
