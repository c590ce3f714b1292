"""On SIGTERM, a script saves and leaves, and does not go on as if its model were final."""

import os
import signal
import sys
import threading
from pathlib import Path

import pytest

import peer
from peer.net.identity import Identity
from peer.replica.checkpoints import checkpoint_list
from tests.support.process_swarm import Processes

pytestmark = pytest.mark.slow

SWARM = """
import signal, sys, time, torch, peer
from pathlib import Path
from peer.net.memory_network import MemoryHub, MemoryNetwork
home = Path(sys.argv[1])
run = peer.Run("preempted", rounds=10**6, inner_steps=2)
swarm = peer.Swarm(run, home, network=MemoryNetwork(MemoryHub(), "ann"))
"""
LOOP = """
model = torch.nn.Linear(2, 2)
opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
while not opt.finished:
    model(torch.ones(2)).sum().backward()
    opt.step()
    time.sleep(0.01 if opt.progress.total_steps < STEPS else 10**6)
opt.finish()
"""
TRAINER = """
from tests.integrations.test_integrations import make_trainer
trainer = make_trainer(home.parent, enable_jit_checkpoint=JIT, disable_tqdm=True, save_strategy="no")
peer.integrations.connect(trainer, swarm)
trainer.train()
"""
LIGHTNING = """
from tests.integrations.test_integrations import fit
fit("lightning.pytorch", swarm)
"""
HANDLER = "signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))\n"


@pytest.mark.parametrize(
    ("script", "statuses"),
    [
        pytest.param(f"STEPS = 10**9{LOOP}", {-signal.SIGTERM}, id="loop"),
        pytest.param(f"import os; swarm.__enter__(); STEPS = 10**9{LOOP}os._exit(0)", {-signal.SIGTERM}, id="with"),
        pytest.param(f"STEPS = 5{LOOP}", {-signal.SIGTERM}, id="endless step"),
        pytest.param(f"{HANDLER}STEPS = 5{LOOP}", {7}, id="own handler"),
        pytest.param(f"JIT = False{TRAINER}", {-signal.SIGTERM}, id="Trainer"),
        # These frameworks handle SIGTERM themselves, and choose the exit status.
        pytest.param(f"JIT = True{TRAINER}", {0}, id="Trainer with JIT checkpoints"),
        pytest.param(LIGHTNING, {0, 128 + signal.SIGTERM}, id="Lightning"),
    ],
)
def test_a_script_saves_its_last_step_and_ends(processes: Processes, script: str, statuses: set[int]) -> None:
    path = processes.folder / "script.py"
    path.write_text(f"import sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r})\n{SWARM}{script}")
    processes.command = [sys.executable, "-P", path]
    process = processes.start("ann", home := processes.folder / "ann")
    processes.until(lambda: len(processes.events("ann", "round")) >= 2)
    process.send_signal(signal.SIGTERM)
    assert process.wait(600) in statuses, processes.log("ann")
    (stop,) = processes.events("ann", "stop")
    assert (stop["reason"], stop["verdict"]) == ("signal", "unfinished")
    assert checkpoint_list.select(home, "latest").round == processes.events("ann", "round")[-1]["round"]


LATE_DELTA = """
signal.signal(signal.SIGTERM, lambda *_: None)  # as in a script that ends by itself
model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
loss = model(torch.ones(2)).sum()
delta = swarm.node.components.replica.queue.post(lambda: model[1].weight.detach().add_(1))
signal.raise_signal(signal.SIGTERM)
concurrent.futures.wait([delta], timeout=1)  # the rest of a slow forward pass
loss.backward()
opt.step()
assert not opt.finish() and delta.done()
"""


def test_a_delta_is_not_applied_between_the_last_forward_and_backward_pass(processes: Processes) -> None:
    processes.command = [sys.executable, "-P", "-c", f"import concurrent.futures{SWARM}{LATE_DELTA}"]
    assert processes.start("ann", processes.folder / "ann").wait(600) == 0, processes.log("ann")


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2])
def test_a_script_saves_when_its_terminal_is_closed_or_its_job_is_warned(processes: Processes, number: int) -> None:
    processes.command = [sys.executable, "-P", "-c", f"{SWARM}STEPS = 5{LOOP}"]
    processes.start("ann", home := processes.folder / "ann")
    processes.until(lambda: len(processes.events("ann", "round")) >= 2)
    processes.stop("ann", number, -number)
    assert processes.events("ann", "stop") and checkpoint_list.select(home, "latest").round == 2


def test_a_script_keeps_its_own_handlers_of_the_warning_signals(processes: Processes) -> None:
    handlers = (
        "import faulthandler; faulthandler.register(signal.SIGUSR1, all_threads=False)\n"
        "signal.signal(signal.SIGUSR2, lambda *_: print('statistics', flush=True))\n"
    )
    processes.command = [sys.executable, "-P", "-c", f"{SWARM}{handlers}STEPS = 5{LOOP}"]
    process = processes.start("ann", processes.folder / "ann")
    processes.until(lambda: len(processes.events("ann", "round")) >= 2)
    process.send_signal(signal.SIGUSR1)
    processes.until(lambda: "most recent call first" in processes.log("ann"))
    process.send_signal(signal.SIGUSR2)
    processes.until(lambda: "statistics" in processes.log("ann"))
    assert not processes.events("ann", "stop")


def test_lightning_still_requeues_its_slurm_job_which_then_resumes(processes: Processes) -> None:
    folder = processes.cwd = processes.folder
    (folder / "scontrol").write_text('#!/bin/sh\necho "$@" >> requests\nkill $PPID\n')
    (folder / "scontrol").chmod(0o700)
    job = {"SLURM_NTASKS": "1", "SLURM_JOB_ID": "7", "SLURM_PROCID": "0", "SLURM_LOCALID": "0", "SLURM_NODEID": "0"}
    paths = {"PATH": f"{folder}:{os.environ['PATH']}", "PYTHONPATH": str(Path(__file__).parents[2])}
    processes.environment = {**os.environ, **job, **paths}
    processes.command = [sys.executable, "-P", "-c", f"{SWARM}{LIGHTNING}"]

    def run_job() -> None:
        before = len(processes.events("ann", "round"))
        process = processes.start("ann", folder / "ann")
        processes.until(lambda: len(processes.events("ann", "round")) >= before + 2)
        process.send_signal(signal.SIGUSR1)
        assert process.wait(600) in (0, 128 + signal.SIGTERM), processes.log("ann")

    run_job()
    run_job()
    assert (folder / "requests").read_text() == 2 * "requeue 7\n"
    assert processes.events("ann", "start")[1]["round"] == processes.events("ann", "stop")[0]["round"] >= 2


@pytest.mark.realtime
def test_a_swarm_can_be_stopped_while_it_fetches_the_definition(tmp_path: Path) -> None:
    link = peer.Run("absent", rounds=1, inner_steps=1).sign(Identity.generate()).link()
    swarm = peer.Swarm(str(link), tmp_path, listen="127.0.0.1")
    (timer := threading.Timer(3.0, swarm.stop)).start()
    with pytest.raises(peer.PeerError, match="was stopped"):
        swarm.open()
    timer.join()
