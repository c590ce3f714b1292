"""`peer.net.hivemind_node` imports only hivemind's DHT. Uses subprocesses because imports cannot be undone."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest


def run(code: str) -> str:
    """Return the output of a new interpreter with warnings as errors; fail on any stderr output."""
    done = subprocess.run([sys.executable, "-W", "error", "-c", code], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_a_network_runs_without_torch_and_prints_nothing() -> None:
    code = """
import asyncio, pathlib, sys, tempfile
from peer.net.identity import Identity
from peer.net.network import InternetNetwork

async def main():
    with tempfile.TemporaryDirectory() as home:
        network = InternetNetwork(Identity.generate(), pathlib.Path(home))
        await network.start(None)
        print(len(network.bootstraps) > 0)
        await network.close()

asyncio.run(main())
print({"torch", "transformers", "numpy", "hivemind"} & set(sys.modules))
"""
    assert run(code) == "True\nset()\n"


@pytest.mark.realtime
@pytest.mark.parametrize("hivemind", ["before", "after"])
def test_networks_in_threads_do_not_interfere_with_the_host_program(hivemind: str) -> None:
    command = [sys.executable, "-m", "tests.net.host_program", hivemind]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], start_new_session=True, capture_output=True, text=True, timeout=180
    )
    assert (done.returncode, done.stderr) == (0, "")
