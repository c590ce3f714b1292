"""What a user sees of a running peer.

Start with `status`, which is derived from the log of `peer.events`. `prometheus` and `dashboard` present it. All of
this works from another process, by reading a peer's home. The peer itself only uses `status` to summarize its log.
"""
