"""peerloom: people who don't know each other train one language model together over ordinary internet links."""

import os

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # read when grpc is imported; it would print what it raises anyway

__version__ = "0.2.0"
