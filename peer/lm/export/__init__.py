"""Getting a trained model out of a run.

Start with `model_folder`, which writes it in the format of transformers. Its weights come from a checkpoint (`loading`)
or from a peer (`swarm_weights`), and `verification` measures them first.
"""
