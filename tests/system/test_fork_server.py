"""A forked program behaves like one that was started with `subprocess`."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import fork_server
from tests.support.process_swarm import DEADLINE_S

pytestmark = pytest.mark.slow

REPORT = """
import atexit, os, signal, sys, tempfile
atexit.register(lambda: print(hasattr(sys, "last_value"), file=sys.stderr))
print(sys.argv, sys.path, os.getcwd(), tempfile.gettempdir(), os.listdir("/proc/self/fd"), "peer" in sys.modules)
print([signal.getsignal(each) for each in (signal.SIGINT, signal.SIGCHLD)], flush=True)
"""


@pytest.mark.parametrize(
    "ending",
    ["print(1)", "sys.exit(3)", "sys.exit('no')", "1 / 0", "raise KeyboardInterrupt", "signal.raise_signal(15)"],
)
def test_output_and_exit_status_match_a_new_interpreter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    command = [sys.executable, "-c", REPORT + ending, "argument"]
    expected = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    forked = fork_server.run(command, DEADLINE_S, cwd=tmp_path)
    assert (forked.returncode, forked.stdout) == (expected.returncode, expected.stdout)
    assert forked.stderr.splitlines()[-2:] == expected.stderr.splitlines()[-2:]
