"""Peer discovery and transport. Only this package imports gRPC, which can only be configured by the environment."""

import os

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # gRPC would also print the errors that it raises
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")  # gRPC would restart its threads in every data loader worker
