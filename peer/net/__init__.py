"""How peers find and reach each other: the DHT, gRPC streams with TLS, and NAT traversal.

Start with `base`, the interface that all other packages use. `network` implements it for the internet, and
`memory_network` for simulations.

This is the only package that imports gRPC, so the environment variables that configure gRPC are set here.
"""

import os

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # otherwise gRPC prints errors in addition to raising them
# By default, gRPC restarts its threads in every forked process, such as a data loader worker.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
