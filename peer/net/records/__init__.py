"""What a peer publishes about itself, as plain values.

Start with `member`, which is the signed record. It contains a `summary` of the training state, which consists of the
values of `peer.progress`.
"""
