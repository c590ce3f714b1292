"""A member that has fitted its model to the public validation set, and reports that the run is nearly over."""

from contextlib import closing
from pathlib import Path

import torch

from peer.events import TaskInfo
from peer.lm.daemon.config import Config
from peer.lm.daemon.setup import set_up_training
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.progress.validation import Validation
from peer.replica.state import State, hash_model, state_of
from peer.system.home import Home
from tests.support.false_claims import counter_of

STEPS = 400


def memorize(run: Manifest, folder: Path) -> State:
    """Return the member's state, which is 100 rounds short of the end. `folder` becomes its home."""
    home = Home(folder)
    home.create()
    trainer, validation, _ = set_up_training(Config(home=folder, device="cpu"), run, home, TaskInfo())
    with closing(trainer):
        state = state_of(trainer.model)
        state.init_hash = hash_model(state)
        batch = torch.tensor(validation.windows(60))
        optimizer = torch.optim.Adam(trainer.model.parameters(), lr=0.02)
        for _step in range(STEPS):
            optimizer.zero_grad()
            torch.autograd.backward(loss := causal_lm.loss(trainer.model, batch[:, :-1], batch[:, 1:]))
            optimizer.step()
    state.weights = state.anchor = {name: each.detach() for name, each in state.weights.items()}
    state.round = run.rounds - 100
    state.counter = counter_of(state.round * run.tokens_per_step)
    state.validation = Validation(float(loss.detach()), state.round, validation.dataset)
    return state
