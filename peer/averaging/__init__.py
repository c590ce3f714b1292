"""Pairwise averaging of the weights, concurrently with training.

Start with `averager`, which has the course of an exchange. `matchmaker` chooses the next partner, `pacing` the time and
the size, and `protocol` and `codec` define what is sent. `gate` decides which partners are refused.
"""
