"""How peers find and reach each other: the DHT, gRPC streams with TLS, and NAT traversal.

Start with `base`, the interface that all other packages use. `network` implements it for the internet, and
`memory_network` for simulations.

This is the only package that imports gRPC, so the environment variables that configure gRPC are set here.
"""

import os

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # otherwise gRPC prints errors in addition to raising them
# By default, gRPC restarts its threads in every forked process, such as a data loader worker.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# gRPC's thread pool wakes several threads for each packet that arrives, which is a large part of a peer's CPU time on
# a home connection (benchmarks/network_cost.py). Its older poller wakes one. gRPC ignores names that it does not know.
os.environ.setdefault(
    "GRPC_EXPERIMENTS",
    "-event_engine_client,-event_engine_listener,-event_engine_for_all_other_endpoints,-pollset_alternative",
)
