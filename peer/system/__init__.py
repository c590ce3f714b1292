"""The operating system: clock, files, the home folder, signals and processes.

Start with `runtime`, the only source of time, randomness and threads, which the simulator replaces. `home` names the
files of a peer. This package knows nothing about swarms.
"""
