"""`peer.system.cpu`: a step reuses the previous step's memory, as measured by page faults."""

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="with another C library nothing is changed")

SCRIPT = """
from peer.system.cpu import keep_freed_memory, release_freed_memory, use_one_arena
use_one_arena()
import resource, threading, torch
keep_freed_memory()

def take_steps():
    for step in range(16):
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        tensors = [torch.ones(size << 18) for size in (1, 3, 8, 40, 100)]
        del tensors
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)

def resident_pages():
    return int(open("/proc/self/statm").read().split()[1])

thread = threading.Thread(target=take_steps)
thread.start()
thread.join()
before = resident_pages()
release_freed_memory()
print(before - resident_pages())
"""
STEP_PAGES = (152 << 20) // 4096


@pytest.mark.slow
def test_step_reuses_memory_and_releases_it_on_request() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=True)
    faults, released = map(int, done.stdout.split())
    assert faults < 0.02 * STEP_PAGES
    assert released > 0.9 * STEP_PAGES
