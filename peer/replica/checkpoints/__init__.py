"""Checkpoints on disk.

Start with `checkpointer`, which saves while the peer trains. `save_schedule` decides when, `retention` decides what is
kept, and `checkpoint` describes the files.
"""
