"""Starts the ranks of a torch.distributed job with torchrun's environment variables, but without its supervision."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.support.fork_server import Process
from tests.support.ports import choose_port
from tests.support.process_swarm import Processes

EXIT_DEADLINE_S = 240.0


@dataclass(frozen=True)
class RunningJob:
    processes: Processes
    names: list[str]
    ranks: list[Process]

    def log(self, rank: int) -> str:
        return self.processes.log(self.names[rank])

    def wait(self, *ranks: int) -> list[int]:
        """Wait for some ranks, by default all, and return their exit statuses."""
        statuses = []
        for rank in ranks or range(len(self.ranks)):
            statuses.append(self.ranks[rank].wait(EXIT_DEADLINE_S))
            del self.processes.processes[self.names[rank]]
        return statuses

    def succeed(self) -> None:
        assert not any(self.wait()), "\n".join(self.processes.log(name)[-1500:] for name in self.names)


def start_job(processes: Processes, name: str, size: int, script: Path, *arguments: str | Path) -> RunningJob:
    """Run a script in `size` ranks, or as a plain process if `size` is 0."""
    common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(choose_port()), "TORCHELASTIC_RUN_ID": name}
    common |= {"WORLD_SIZE": str(size), "LOCAL_WORLD_SIZE": str(size), "GROUP_RANK": "0"}
    names = [f"{name}-{rank}" for rank in range(size or 1)]
    processes.command = [sys.executable, "-P", script]
    ranks = []
    for rank, each in enumerate(names):
        processes.environment = os.environ | common | {"RANK": str(rank), "LOCAL_RANK": str(rank)} if size else None
        ranks.append(processes.start(each, *arguments))
    processes.environment = None
    return RunningJob(processes, names, ranks)
