"""Whole swarms in one process, on a virtual clock. This is `peer simulate`.

Start with `virtual_swarm`, which runs the real peers on `virtual_runtime` and the connections of `network_model`.
`synchronous` has the published methods that they are compared with, and `runner` runs a grid of experiments.
"""
