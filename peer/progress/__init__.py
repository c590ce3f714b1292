"""The measures of how far a model has come, as plain values that the network and the training code share.

Start with `stage`. `token_count` bounds the work in a model, `validation` is its loss, and `fingerprint` measures its
distance from other models.
"""
