"""A stop signal to a whole job also kills the workers of its data loaders, and the peer still saves its last step."""

import os
import signal
import sys
from pathlib import Path

import pytest

from peer.replica.checkpoints import checkpoint_list
from tests.support.jobs import start_job
from tests.support.process_swarm import Processes

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("loader_script.py")
STEPS = 5
DEADLINE_S = 120


def assert_saved(processes: Processes, log: str = "ann") -> None:
    assert checkpoint_list.newest(processes.folder / "ann") is not None, processes.log(log)
    assert checkpoint_list.select(processes.folder / "ann", "latest").step >= STEPS
    assert len(processes.events("ann", "stop")) == 1


@pytest.mark.parametrize("style", ["plain", "with"])
@pytest.mark.parametrize(
    ("name", "moment"),
    [
        ("SIGTERM", "wait"),
        ("SIGTERM", "save"),
        ("SIGTERM", "workers first"),
        ("SIGHUP", "save"),
        ("SIGINT", "wait"),
        ("SIGINT", "save"),
    ],
)
def test_a_script_saves_whenever_its_workers_die(processes: Processes, name: str, moment: str, style: str) -> None:
    processes.command = [sys.executable, "-P", SCRIPT]
    status = processes.start("ann", processes.folder / "ann", name, moment, style).wait(DEADLINE_S)
    assert_saved(processes)
    assert status and (name == "SIGINT" or status == -signal.Signals[name])
    assert processes.events("ann", "stop")[0]["reason"] == "signal"


def test_a_handler_that_exits_on_every_signal_does_not_interrupt_the_save(processes: Processes) -> None:
    processes.command = [sys.executable, "-P", SCRIPT]
    assert processes.start("ann", processes.folder / "ann", "SIGTERM", "save", "own handler").wait(DEADLINE_S)
    assert_saved(processes)


@pytest.mark.realtime
def test_a_signal_to_the_process_group_of_a_peer_with_a_real_network_saves(processes: Processes) -> None:
    processes.command = [sys.executable, "-P", SCRIPT]
    assert processes.start("ann", processes.folder / "ann", "SIGTERM", "group", "plain").wait(DEADLINE_S)
    assert_saved(processes)


@pytest.mark.realtime
@pytest.mark.parametrize(("moment", "style"), [("save", "plain"), ("wait", "with"), ("workers first", "plain")])
def test_a_job_saves_whenever_its_workers_die(processes: Processes, moment: str, style: str) -> None:
    job = start_job(processes, "ann", 2, SCRIPT, processes.folder / "ann", "SIGTERM", moment, style)
    assert all(job.wait())
    assert_saved(processes, "ann-0")


FRAMEWORK = """
import sys, torch, peer
from pathlib import Path
from torch.utils.data import DataLoader
from peer.net.memory_network import MemoryHub, MemoryNetwork
from tests.integrations import test_integrations as examples
home = Path(sys.argv[1])
swarm = peer.Swarm(peer.Run("loaders", rounds=10**6, inner_steps=5), home, network=MemoryNetwork(MemoryHub(), "ann"))
"""
TRAINER = """
settings = {"dataloader_num_workers": 2, "dataloader_persistent_workers": True, "save_strategy": "no"}
trainer = examples.make_trainer(home.parent, disable_tqdm=True, **settings)
peer.integrations.connect(trainer, swarm, eval_batches=0)
trainer.train()
"""
LIGHTNING = """
examples.DataLoader = lambda *data, **options: DataLoader(*data, num_workers=1, persistent_workers=True, **options)
examples.fit("lightning.pytorch", swarm)
"""


@pytest.mark.realtime
@pytest.mark.parametrize("script", [TRAINER, LIGHTNING], ids=["Trainer", "Lightning"])
def test_a_framework_saves_on_a_signal_to_its_process_group(processes: Processes, script: str) -> None:
    path = f"import sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r})"
    processes.command = [sys.executable, "-P", "-c", path + FRAMEWORK + script]
    process = processes.start("ann", processes.folder / "ann")
    processes.until(lambda: len(processes.events("ann", "round")) >= 3)
    os.killpg(process.pid, signal.SIGTERM)
    process.wait(DEADLINE_S)
    assert_saved(processes)
    assert checkpoint_list.select(processes.folder / "ann", "latest").round >= 3
