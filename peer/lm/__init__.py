"""The application: language models, trained through the library's public API.

Start with `manifest`, which defines a run, and `daemon`, which is `peer join`. `fine_tuning` derives a run from a
pretrained model. `data`, `models`, `optim` and `training` are the parts of a training step, and `export` writes the
result. The library does not import this package.
"""

import os
import sys

# By default, transformers downloads GPU code from the Hub, and runs it. RWKV ignores the variable, but needs `kernels`.
os.environ["USE_HUB_KERNELS"] = "NO"
sys.modules.setdefault("kernels", None)  # type: ignore[arg-type]

EVALUATED_TOKENS = 131_072
"""Default number of tokens used for evaluation.

Evaluating gpt-125m on this many tokens takes a few minutes on two CPU cores.
"""
