"""Commands work on the home of a custom training loop, whose run has no language model."""

import re
from pathlib import Path

import torch
from click.testing import CliRunner

import peer
from peer.cli.main import group
from peer.monitoring.dashboard.pages import HomePage
from peer.net.identity import Identity
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.run.amendment_store import AmendmentStore
from peer.system.home import Home


def test_a_library_run_is_inspected_and_amended(tmp_path: Path) -> None:
    home, model, other = Home(tmp_path), torch.nn.Linear(2, 2), Identity.generate().peer_id
    run = peer.Run("net", rounds=3, inner_steps=2, unit="images")
    with peer.Swarm(run, home, network=MemoryNetwork(MemoryHub(), "ann")) as swarm:
        optimizer = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters(), lr=0.01))
        while not optimizer.finished:
            model(torch.ones(2)).sum().backward()
            optimizer.step()

    def invoke(line: str) -> str:
        result = CliRunner().invoke(group, [*line.split(), "--home", str(tmp_path)], catch_exceptions=False)
        assert result.exit_code == 0 and not re.search("peer (join|export)|tokens|diverged", result.output)
        return result.output

    page = HomePage(home).figures()
    assert page["samples"] is None
    assert all("images/s" in shown for shown in (invoke("status"), invoke("top"), page["peers"]["columns"]))
    for line in ("pause", "resume", "status --checkpoints", "run show", f"run unblock {other}", f"run block {other}"):
        invoke(line)
    invoke("run amend --rounds 9")
    invoke("run rollback latest --lr 0.001")
    amendment = AmendmentStore(swarm.run, home.amendment(swarm.run.run_id)).current
    assert (amendment.rounds, amendment.lr, amendment.access.blocked) == (9, 0.001, frozenset([other]))
    assert amendment.rollback and amendment.rollback.round == 3
