"""A peer that is killed or leaves while it saves in the background keeps a valid checkpoint."""

import os
import signal
import sys
import threading
from fnmatch import fnmatch
from pathlib import Path

import pytest
import torch
from torch import nn

import peer
from peer.events import EventRecord
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.replica.checkpoints import checkpoint
from tests.support import fork_server
from tests.support.process_swarm import DEADLINE_S

RUN = peer.Run("counting", rounds=1_000_000, inner_steps=1)


def open_swarm(home: Path, events: list[EventRecord] | None = None) -> peer.Swarm:
    events = [] if events is None else events
    return peer.Swarm(RUN, home, organize=False, network=MemoryNetwork(MemoryHub(), "ann"), on_event=events.append)


def counting_optimizer(swarm: peer.Swarm) -> peer.Optimizer:
    """Return an optimizer that keeps every weight equal to the number of steps, so that a torn checkpoint shows."""
    model = nn.ParameterList(torch.zeros(500_000) for _ in range(4))
    for weight in model.parameters():
        weight.grad = -torch.ones_like(weight)
    return peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters(), lr=1.0))


def saved_step(home: Path) -> int:
    """Return the step of the latest checkpoint after checking that all its weights belong to that step."""
    loaded = checkpoint.load(home, RUN.run_id)
    assert loaded is not None and not loaded.warnings
    assert all((weight == loaded.state.step).all() for weight in loaded.state.weights.values())
    return loaded.state.step


def train_until_killed(home: str, moment: str) -> None:
    """Train until the writer thread opens or renames a matching path."""

    def kill(event: str, arguments: tuple[object, ...]) -> None:
        is_writer = threading.current_thread().name.startswith("checkpoint")
        if is_writer and event in ("open", "os.rename") and fnmatch(f"{event} {arguments[0]}", moment):
            os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(kill)
    with open_swarm(Path(home)) as swarm:
        optimizer = counting_optimizer(swarm)
        while True:
            optimizer.step()


@pytest.mark.slow
def test_a_kill_during_a_background_save_leaves_a_checkpoint_of_a_single_step(tmp_path: Path) -> None:
    with open_swarm(tmp_path) as swarm:
        counting_optimizer(swarm).step()
    script = "import sys, tests.library.test_background_saves as test; test.train_until_killed(*sys.argv[1:])"
    # The folder of the checkpoints is opened for fsync right after the rename.
    moments = {"open */.new-*/optimizer.safetensors": 1, "os.rename */.new-*": 1, "open */checkpoints": 2}
    for moment, step in moments.items():
        command = [sys.executable, "-c", script, str(tmp_path), moment]
        ended = fork_server.run(command, DEADLINE_S, cwd=Path(__file__).parents[2])
        assert ended.returncode == -signal.SIGKILL
        assert saved_step(tmp_path) == step
    with open_swarm(tmp_path) as swarm:
        counting_optimizer(swarm).step()
    assert saved_step(tmp_path) == 3
    assert not list(tmp_path.rglob(f"{checkpoint.NEW}*"))


def test_leaving_waits_for_the_save_in_flight_and_stops_the_writer(tmp_path: Path) -> None:
    events: list[EventRecord] = []
    before = set(threading.enumerate())
    with open_swarm(tmp_path, events) as swarm:
        optimizer = counting_optimizer(swarm)
        optimizer.step()
        optimizer.step()
    assert not [thread for thread in set(threading.enumerate()) - before if thread.name.startswith("checkpoint")]
    saved = [event["round"] for event in events if event["event"] == "checkpoint"]
    assert (saved[0], saved[-1], events[-1]["event"]) == (1, 2, "stop")
    assert saved_step(tmp_path) == 2
