"""What friends run into on their first day, and what they are told."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.system.home import Home
from tests.support.memory_swarm import MemorySwarm
from tests.support.messages import collect_messages
from tests.support.script import Script

RUN = peer.Run("friends", rounds=30, round_seconds=10)


def friend(swarm: MemorySwarm, name: str, classes: list[int]) -> Script:
    """Start a script that has its own initial weights, and only some of four classes to train and validate on."""

    def loss_of(model: nn.Module, seed: int) -> Tensor:
        return nn.functional.cross_entropy(model(5 * torch.eye(4)[classes]), torch.tensor(classes))

    script = Script(swarm, name)
    torch.manual_seed(classes[0])
    script.model, script.loss_of, script.lr = nn.Sequential(nn.Linear(4, 4)), loss_of, 0.05
    script.options = {"eval_fn": lambda: loss_of(script.model, 0).item()}
    return script


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.parametrize("non_iid", [False, True])
async def test_friends_with_different_classes_end_on_a_model_that_knows_all_of_them(
    tmp_path: Path, non_iid: bool
) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, exchange=replace(RUN.exchange, non_iid=non_iid)))
    ann = friend(swarm, "ann", [0, 1])
    await ann.reach(5)
    ben = friend(swarm, "ben", [2, 3])
    assert all(await asyncio.gather(ann.result, ben.result))
    assert ann.model(5 * torch.eye(4)).argmax(1).tolist() == [0, 1, 2, 3]


def test_a_data_worker_without_a_main_guard_is_told_about_the_guard(tmp_path: Path) -> None:
    code = "import sys; from peer.system.home import Home; Home(sys.argv[1]).lock('', '').__enter__()"
    fork_server = ["sh", "-c", '"$@"; exit', "sh"]  # A worker is a grandchild of its script.
    with Home(tmp_path).lock("run", "ann"):
        done = subprocess.run([*fork_server, sys.executable, "-c", code, tmp_path], capture_output=True, text=True)
    assert '__name__ == "__main__"' in done.stderr.splitlines()[-1]


def test_friends_who_list_their_classes_differently_do_not_share_a_run() -> None:
    lists = (["cat", "dog", "eel"], ["dog", "eel"], ["dog", "cat", "eel"])
    assert len({replace(RUN, task={"classes": each}).run_id for each in lists}) == len(lists)


@pytest.mark.parametrize(("second_run", "warnings"), [("friends", 1), ("other", 0)])
def test_two_peers_of_one_run_in_one_thread_are_warned(tmp_path: Path, second_run: str, warnings: int) -> None:
    messages = collect_messages()
    with ExitStack() as stack:
        for name, run in (("ann", RUN), ("ben", replace(RUN, name=second_run))):
            swarm = peer.Swarm(run, tmp_path / name, organize=False, network=MemoryNetwork(MemoryHub(), name))
            peer.Optimizer(stack.enter_context(swarm), model := nn.Linear(4, 4), torch.optim.SGD(model.parameters()))
    assert sum("its own thread or process" in each for each in messages) == warnings
