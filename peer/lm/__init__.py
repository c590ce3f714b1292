"""Language models: manifests, data, models, training, evaluation and export."""

EVALUATED_TOKENS = 131_072
"""Default number of tokens to evaluate. This takes a few minutes for gpt-125m on two CPU cores."""
