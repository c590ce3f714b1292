"""The life of a peer: connect, catch up, train, pause, finish and leave.

Start with `node`, which has the phases as one coroutine. `components` wires the services that need the model, `ending`
runs the final averaging, and `availability` decides when the peer may train. `peer.Swarm` runs a node in the
background, and `stepper` is the part that runs on the training thread.
"""
