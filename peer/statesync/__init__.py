"""How a peer gets the swarm's model: find the one with the most work, download it, and check it.

Start with `sync`. `replacement` decides whether to take another peer's weights, and `fetcher` and `server` are the two
ends of a download. `replacer` loads a downloaded state, or one from the peer's own home.
"""
