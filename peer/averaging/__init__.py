"""Pairwise averaging of the weights, concurrently with training.

Start with `averager`, which lists the parts that an exchange passes through. `matchmaker` chooses the next partner,
`pacing` the time and the size, and `protocol` and `codec` define what is sent. `gate` decides which partners are
refused, and `auxiliary` has all that differs with an auxiliary peer.
"""
