"""Workers do not outlive the process that has started them."""

import subprocess
import sys

CRASHING_OWNER = """
import os
from peer.system.subprocesses import worker_pool

pool = worker_pool(1)
pool.submit(print, "working", flush=True).result()
os._exit(0)
"""


def test_a_worker_exits_when_the_owner_of_its_pool_crashes() -> None:
    """The output ends only once the worker has closed it too."""
    ended = subprocess.run([sys.executable, "-c", CRASHING_OWNER], capture_output=True, timeout=60, check=True)
    assert ended.stdout == b"working\n"
