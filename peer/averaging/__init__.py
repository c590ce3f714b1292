"""Pairwise averaging of the weights, concurrently with training.

Start with `averager`, which lists the parts that an exchange passes through. `matchmaker` chooses the next partner,
and `pacing` spreads exchanges over a share of the uplink. `protocol` and `codec` define what is sent. `gate` decides
which partners are refused. `auxiliary` has the rules of an exchange with an auxiliary peer, whose weight is set in
`peer.replica.auxiliary`.
"""
