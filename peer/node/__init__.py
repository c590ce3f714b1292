"""The life of a peer: connect, catch up, train, pause, finish and leave.

Start with `life_cycle`, which has the phases as one coroutine. `components` wires the services that need the model,
`availability`, `access` and `waits` decide when the peer may train, `ending` runs the final averaging, and `announcer`
writes the events. `peer.Swarm` reaches the life cycle through the blocking calls of `node`, and `stepper` is the part
that runs on the training thread.
"""
