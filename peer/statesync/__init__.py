"""How a peer gets the swarm's model: find out what most peers hold, download it, and check it.

Start with `sync`. `replacement` decides whether to take another peer's weights, `fetcher` and `server` are the two ends
of a download, and `witnesses` checks it. `resume`, `recovery` and `rollback` continue from a state in the peer's own
home.
"""
