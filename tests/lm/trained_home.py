"""The home of a peer that has trained a given model, and the commands that use it."""

import shlex

from click.testing import CliRunner
from torch import nn

from peer.cli.main import group
from peer.lm.manifest import Manifest
from peer.replica.checkpoints import checkpoint
from peer.replica.state import state_of
from peer.system.home import Home


def save_home(run: Manifest, model: nn.Module, name: str = "home") -> None:
    """Store a run in a home, with the model's weights as the checkpoint of round 1."""
    home = Home(name)
    home.create()
    run.store(home)
    state = state_of(model, with_frozen=not run.lora)
    state.round = 1
    checkpoint.save(home.path, state, run.run_id)


def invoke(line: str) -> str:
    """Run a `peer` command in this process, and return its standard output."""
    result = CliRunner().invoke(group, shlex.split(line), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout
