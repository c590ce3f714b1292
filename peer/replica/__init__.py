"""One copy of the model: its rounds, its inner and outer steps, its validation and its checkpoints.

Start with `replica`. `outer_rule` chooses the outer gain and the step size, which `outer_step` applies. `step_queue`
and `weights_lock` let other threads reach the weights. This package opens no connection.
"""
