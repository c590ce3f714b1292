"""Which peers are alive, and what most of them hold.

Start with `member_list`, which publishes this peer's record and reads those of the others. `sampling` keeps that cheap
in a large swarm, and `quorum` has the one vote that all decisions use. `peer.run.access` decides who may join.
"""
