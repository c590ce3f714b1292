"""Generated histories: real peers meet random faults on a virtual clock, and invariants are checked from outside.

    generate.py     seed → plan: the run, the task, the peers and the faults
    faults.py       one class per kind of fault; add new kinds here
    task.py         the model and its gradients
    work.py         tracers → the work that a model contains
    shadow.py       tracers that follow the weights through a lossy codec
    world.py        the machines, and the training script that runs on them
    run.py          plan → history
    history.py      what has been observed
    invariants.py   history → violations; add new invariants here
    timeline.py     history → text
    mutations.py    bugs that the histories must find

Replay one seed with ``python -m tests.histories 17``, or check many with ``python -m tests.histories --seeds 0:5000``.
"""
