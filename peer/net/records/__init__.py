"""What a peer publishes about itself, as plain values.

Start with `member`, which is the signed record. It contains a `summary` of the training state, with the model's
`fingerprint`, its `validation` loss and the swarm's `token_count`.
"""
