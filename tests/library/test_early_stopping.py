"""The organizer's script can end the run for all. Any other script ends only its own loop."""

import math
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import peer
from peer.run import organizer
from peer.run.amendment_store import AmendmentStore
from peer.system import runtime
from peer.system.home import Home
from tests.support.memory_swarm import MemorySwarm, tiny_run
from tests.support.messages import collect_messages
from tests.support.script import STEP_S, Script, flatten, take_step
from tests.support.small_cnn import small_cnn

pytestmark = pytest.mark.virtual

RUN = peer.Run("early", rounds=12, round_seconds=5, exchange=peer.ExchangeConfig(per_round=4))


class EarlyStopper(Script):
    """Calls `end_run` after `max_steps` steps. Its validation loss rises as it trains, as if it were overfitting."""

    overfitting = 0.0

    def main(self) -> bool:
        initial = flatten(small_cnn())
        inner = torch.optim.AdamW(self.model.parameters(), lr=self.lr)
        opt = peer.Optimizer(
            self.swarm, self.model, inner, eval_fn=lambda: 1 + self.overfitting * float((self.weights - initial).norm())
        )
        while not opt.finished:
            runtime.sleep(STEP_S)
            take_step(self.model, opt, self.loss_of(self.model, self.seed + self.steps))
            self.steps += 1
            if self.steps == self.max_steps:
                opt.end_run()
        return opt.finish()


def start(folder: Path, run: peer.Run, **max_steps: float) -> tuple[MemorySwarm, list[EarlyStopper]]:
    """Start a run whose organizer is Ann."""
    swarm = MemorySwarm(folder, peer.create_run(run, folder / "ann"))
    scripts = [EarlyStopper(swarm, name) for name in max_steps]
    for script in scripts:
        script.max_steps = max_steps[script.name]
    return swarm, scripts


def are_one_model(one: Script, other: Script) -> bool:
    return bool((one.weights - other.weights).norm() < 0.02 * (one.weights - flatten(small_cnn())).norm())


@pytest.mark.parametrize(
    ("run", "steps"), [(RUN, 2), (replace(RUN, tokens=400, rounds=1000), 12)], ids=["round 0", "budget"]
)
async def test_the_organizer_ends_the_run_for_all(tmp_path: Path, run: peer.Run, steps: int) -> None:
    swarm, (ann, ben) = start(tmp_path, run, ann=steps, ben=math.inf)
    assert await swarm.end() == {"ann": True, "ben": True}
    assert ann.steps == steps and ben.steps <= steps + 8 and are_one_model(ann, ben)
    assert ann.swarm.has_run_ended and ben.swarm.has_run_ended


async def test_the_end_survives_a_restart_until_the_run_is_extended(tmp_path: Path) -> None:
    swarm, (ann,) = start(tmp_path, RUN, ann=7)
    assert await ann.result
    again = EarlyStopper(swarm, "ann")
    assert await again.result and not again.steps
    home = Home(tmp_path / "ann")
    store = AmendmentStore(swarm.run, home.amendment(swarm.run.run_id))
    draft = organizer.draft_amendment(swarm.run, store.current, confirmed=True, start_over=False)
    organizer.sign_and_save(store, organizer.with_rounds(draft, RUN, 2, 4), organizer.organizer_key(home, swarm.run))
    extended = EarlyStopper(swarm, "ann")
    assert await extended.result and extended.steps


async def test_early_stopping_on_another_peer_neither_ends_nor_reopens_the_run(tmp_path: Path) -> None:
    messages = collect_messages()
    swarm, (ann, ben) = start(tmp_path, replace(RUN, tokens=100, rounds=1000), ann=math.inf, ben=10)
    ann.overfitting = ben.overfitting = 0.02
    assert await swarm.end() == {"ann": True, "ben": True}
    assert ben.steps == 10 and 90 <= ann.steps <= 95 and are_one_model(ann, ben)
    assert not [each for name in ("ann", "ben") for each in swarm.events(name, "alarm") if "distrust" in each.values()]
    assert sum("only the organizer's script" in each for each in messages) == 1


async def test_an_organizer_that_has_lost_the_amendment_ends_only_its_own_loop(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, peer.create_run(replace(RUN, rounds=5), tmp_path / "ann"))
    Home(tmp_path / "ann").amendment(swarm.run.run_id).unlink()
    ben = EarlyStopper(swarm, "ben")
    await ben.reach(1)
    ann = EarlyStopper(swarm, "ann")
    ann.max_steps = 2
    assert await swarm.end() == {"ann": True, "ben": True}
    assert ann.steps == 2 and ben.round == 5 and are_one_model(ann, ben)


@pytest.mark.parametrize("has_organizer", [False, True])
async def test_a_script_says_once_if_its_run_has_no_organizer(tmp_path: Path, has_organizer: bool) -> None:
    messages = collect_messages()
    assert await Script(MemorySwarm(tmp_path, replace(RUN, rounds=1)), "ann", organize=has_organizer).result
    assert sum("has no organizer" in each for each in messages) == (not has_organizer)


async def test_a_daemon_says_once_that_its_run_has_no_organizer(tmp_path: Path) -> None:
    messages = collect_messages()
    await MemorySwarm(tmp_path, tiny_run(rounds=2)).join("ann")
    assert sum("has no organizer" in each for each in messages) == 1
