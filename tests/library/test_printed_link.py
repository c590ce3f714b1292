"""An organizer's script shows its join link exactly once, however it has configured logging."""

import sys

import pytest

from tests.support.process_swarm import DEADLINE_S, Processes

SCRIPT = """
import logging, logging.config, pathlib, sys
import torch
import peer

folder = pathlib.Path(sys.argv[1])
{before}
run = peer.Run("net", rounds=10, inner_steps=10)
with peer.Swarm(run, folder / "ann", listen="127.0.0.1", lan=False, on_event=lambda _: None) as swarm:
    {after}
    model = torch.nn.Linear(2, 2)
    peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters())).step()
    swarm.stop()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", ""),
        ("logging.basicConfig()", ""),
        ("logging.basicConfig(level='INFO', stream=sys.stdout)", ""),
        ("logging.basicConfig(level='INFO', filename=folder / 'file.log')", ""),
        ("logging.basicConfig(level='INFO'); logging.root.handlers[0].setLevel('ERROR')", ""),
        ("logging.disable()", ""),
        ("", "logging.config.dictConfig({'version': 1})"),
    ],
)
def test_the_organizer_sees_the_link(processes: Processes, before: str, after: str) -> None:
    processes.command = [sys.executable, "-c", SCRIPT.format(before=before, after=after)]
    assert processes.start("ann", processes.folder).wait(DEADLINE_S) == 0, processes.log("ann")
    (start,) = processes.events("ann", "start")
    assert processes.log("ann").count(start["link"]) == 1
    assert "only on this machine" in processes.log("ann")
