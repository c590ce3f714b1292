"""Installs the device "twin" in every Python process that has this folder and the repository on its PYTHONPATH."""

import tests.support.same_priority.sitecustomize  # noqa: F401  shadowed by this file
from tests.support.second_device import twin

twin.install("peer", "benchmarks")
