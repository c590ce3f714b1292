"""Peer discovery and transport.

This is the only package that imports gRPC, so the environment variables that configure gRPC are set here.
"""

import os

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # otherwise gRPC prints errors in addition to raising them
# With fork support enabled, gRPC would restart its threads in every data loader worker.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
