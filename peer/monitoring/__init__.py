"""What a user sees of a running peer.

Start with `status`, which is derived from the log of `peer.events`. `prometheus` and `dashboard` present it. All of
this only reads a peer's home, so it works from another process, and training does not depend on it.
"""
