"""Which peers are alive, and what most of them hold.

Start with `member_list`, which publishes this peer's record and reads those of the others. `sampling` keeps that cheap
in a large swarm, and `quorum` has the one vote that all decisions use. `work_counter` counts the work of each member in
a model. `peer.run.access` decides who may join.
"""
