"""`peer join`, and the other commands that run peers.

Start with `daemon`. `config` has the settings, `startup` selects the run, and `setup` builds the trainer.
"""
