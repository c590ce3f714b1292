"""One copy of the model: its rounds, its inner and outer steps, its validation and its checkpoints.

Start with `replica`. `outer_rule` chooses the outer gain and the step size from the speeds in `swarm_estimate`, and
`outer_step` applies them. `inner_state` saves and restores the optimizer. `step_queue` and `weights_lock` let other
threads reach the weights. `loss_monitor` raises the alarms about the loss. `auxiliary` is the copy on an auxiliary
peer, and sets its weight. This package opens no connection.
"""
