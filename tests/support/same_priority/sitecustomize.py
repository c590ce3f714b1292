"""Loaded by every Python subprocess of the tests to keep training at normal priority.

A daemon normally lowers its priority to keep the machine responsive, so concurrent tests would starve it.
"""

import os

os.setpriority = lambda *_: None
