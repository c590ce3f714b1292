"""Peer discovery and transport.

This is the only package that imports gRPC, so the environment variables that configure gRPC are set here.
"""

import os

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # otherwise gRPC prints errors in addition to raising them
# By default, gRPC restarts its threads in every forked process, such as a data loader worker.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
