"""Runs the processes of `tests.wan.linear_peers` on the hosts of a `NatTopology`."""

import sys
from pathlib import Path

import psutil

from tests.support.process_swarm import Processes
from tests.wan.nat_topology import Node


class LinearSwarm(Processes):
    """Library peers with a linear model. Their processes end with the topology."""

    def launch(self, host: Node, *names: str) -> psutil.Process:
        """Start one process for the given peers, which wait for `join`. Its log has the first name."""
        command: list[str | Path] = [sys.executable, Path(__file__).with_name("linear_peers.py"), self.folder, *names]
        with self._log(names[0]).open("ab") as log:
            return psutil.Process(host.popen(command, stdout=log, stderr=log).pid)

    def join(self, *names: str) -> None:
        """Let peers join, and wait for the first step of each."""
        for name in names:
            (self.folder / f"{name}.go").touch()
        self.until(lambda: all((self.folder / f"{name}.live").exists() for name in names))
