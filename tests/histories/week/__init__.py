"""Histories of a week, in which honest volunteers with unequal machines come and go, and a few lose a connection.

    schedule.py     seed → week: who is online when, and how each session ends
    scale.py        how a tiny model stands in for gpt-720m, and everything that is scaled
    task.py         a model whose weights show which steps it contains
    world.py        week → observations
    invariants.py   observations → violations, and the share of the donated time that is in the final model
    month.py        a longer run, with two changes of data, an upgrade and a rollback

Replay one seed with ``python -m tests.histories.week 3``, or check many with ``--seeds 0:20``.
"""
