"""The processes that a test starts do not outlive a killed pytest."""

import sys
from pathlib import Path

import pytest

from tests.support.process_swarm import Processes, children, gone

OWNER = """
import signal, sys
from pathlib import Path
sys.path.insert(0, sys.argv[1])
from tests.support.process_swarm import Processes
processes = Processes(Path(sys.argv[2]))
processes.command = ["sleep"]
processes.start("running", "600")
processes.start("suspended", "600").send_signal(signal.SIGSTOP)
print("started", flush=True)
signal.pause()
"""


@pytest.mark.realtime
def test_processes_exit_when_their_owner_is_killed(processes: Processes, tmp_path: Path) -> None:
    processes.command = [sys.executable, "-c", OWNER]
    owner = processes.start("owner", Path(__file__).parents[2], tmp_path)
    processes.until(lambda: "started" in processes.log("owner"))
    started = children(owner.pid)
    assert len(started) >= 2
    processes.kill("owner")
    processes.until(lambda: gone(started), 60)
