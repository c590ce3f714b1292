"""The workarounds with which hivemind is loaded have their effect. Imports cannot be undone, hence the subprocesses."""

import subprocess
import sys
from pathlib import Path

import pytest

from peer.net.dht_time import dht_time
from peer.net.hivemind_import import PACKAGE
from peer.net.hivemind_node import load_hivemind


def run(code: str) -> str:
    """Return the output of a new interpreter with warnings as errors; fail on any stderr output."""
    done = subprocess.run([sys.executable, "-W", "error", "-c", code], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_a_network_needs_no_torch_prints_nothing_and_starts_no_process() -> None:
    code = """
import asyncio, pathlib, psutil, sys, tempfile
from peer.net.identity import Identity
from peer.net.network import InternetNetwork

async def main():
    with tempfile.TemporaryDirectory() as home:
        network = InternetNetwork(Identity.generate(), pathlib.Path(home))
        await network.start(None)
        print(len(network.bootstraps) > 0)
        print(psutil.Process().children())
        await network.close()

asyncio.run(main())
print({"torch", "transformers", "numpy", "hivemind"} & set(sys.modules))
"""
    assert run(code) == "True\n[]\nset()\n"


@pytest.mark.slow
def test_a_cancelled_lookup_prints_nothing() -> None:
    code = """
import asyncio, gc
from peer.net.hivemind_import import import_hivemind

async def main():
    ids = [import_hivemind("dht.routing").DHTID(1)]
    lookup = asyncio.create_task(import_hivemind("dht.traverse").traverse_dht(ids, ids, 1, 1, 1, ask_nobody))
    await asked.wait()
    lookup.cancel()
    await asyncio.wait([lookup])
    del lookup
    gc.collect()

async def ask_nobody(*_):
    asked.set()
    await asyncio.Future()

asked = asyncio.Event()
asyncio.run(main())
"""
    assert run(code) == ""


def test_every_module_of_hivemind_reads_the_shared_clock() -> None:
    load_hivemind()
    modules = [module for name, module in sys.modules.items() if name.startswith(PACKAGE)]
    assert {vars(module)["get_dht_time"] for module in modules if "get_dht_time" in vars(module)} == {dht_time}


@pytest.mark.realtime
@pytest.mark.parametrize("hivemind", ["before", "after"])
def test_networks_in_threads_do_not_interfere_with_the_host_program(hivemind: str) -> None:
    command = [sys.executable, "-m", "tests.net.host_program", hivemind]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], start_new_session=True, capture_output=True, text=True, timeout=180
    )
    assert (done.returncode, done.stderr) == (0, "")
