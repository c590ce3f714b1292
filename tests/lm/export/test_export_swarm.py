"""`peer export --swarm`: the model of real daemons, found with and without a home."""

from __future__ import annotations

import shutil
import signal
import sys
from dataclasses import replace

import pytest
import torch
from transformers import AutoModelForCausalLM

from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.membership import member_list
from peer.replica.checkpoints import checkpoint
from peer.run.schedule import ScheduleConfig
from peer.system.home import Home
from tests.support.process_swarm import ProcessSwarm, run_peer

pytestmark = pytest.mark.realtime

NAMES = ("ann", "ben", "cat")


def donors(swarm: ProcessSwarm, out: str) -> set[str]:
    """Return the names of the peers that a model card names as the source of its weights."""
    card = (swarm.folder / out / "README.md").read_text()
    return {name for name in NAMES if f"peer {swarm.peer_id(name)[:8]}" in card}


def test_the_model_is_exported_by_join_link_and_from_a_running_or_stopped_home(
    swarm: ProcessSwarm,
) -> None:
    # With an endless first round and a negligible learning rate, every peer keeps the initial weights.
    run = replace(swarm.manifest, round_seconds=3600.0, exchange=replace(swarm.manifest.exchange, per_round=0))
    run = replace(run, inner=replace(run.inner, lr=1e-9))
    swarm.run.write_text(run.to_toml())
    for name in NAMES:
        swarm.join(name)

    def others(name: str) -> int:
        found = member_list.read(swarm.folder / name / "swarm.json")
        return len(found.peers) if found else 0

    swarm.until(lambda: all(others(name) == 2 and swarm.events(name, "start") for name in NAMES))
    done = run_peer("export", swarm.folder / "first", swarm.events("ann", "start")[0]["link"])
    assert len(donors(swarm, "first")) == 1, done.stderr
    assert "run swarm at round 0" in done.stdout and "warning: this model is untrained" in done.stderr
    weights = AutoModelForCausalLM.from_pretrained(swarm.folder / "first").state_dict()
    initial = causal_lm.trained_parameters(causal_lm.build_model(run.config, run.seed))
    assert all(torch.allclose(weights[name], weight, rtol=1e-6, atol=1e-7) for name, weight in initial.items())

    swarm.kill("cat")  # its record stays for a while
    home = ("--home", swarm.folder / "ann")
    done = run_peer("export", swarm.folder / "second", "--swarm", *home)
    assert donors(swarm, "second") in ({"ann"}, {"ben"}), done.stderr

    swarm.stop("ann")
    run_peer("export", swarm.folder / "third", "--swarm", *home)
    assert donors(swarm, "third") == {"ben"}


LIAR = """
import torch
from peer.cli.main import main
from peer.replica.replica import Replica
from peer.statesync.blocks import BlockLayout

encode = BlockLayout.encode
BlockLayout.encode = lambda layout, values: encode(layout, [list(map(torch.randn_like, each)) for each in values])
Replica.work_weight = 1e15
main()
"""


def test_noise_from_the_peer_with_the_highest_work_weight_is_not_exported(swarm: ProcessSwarm) -> None:
    run = replace(swarm.manifest, rounds=2, exchange=replace(swarm.manifest.exchange, per_round=0))
    run = replace(run, inner_steps=16, round_seconds=None, schedule=ScheduleConfig())
    swarm.run.write_text(run.to_toml())
    swarm.join("ann", "--serve")
    swarm.until(lambda: any(each["phase"] == "serving" for each in swarm.events("ann", "activity")))
    swarm.stop("ann")
    for name in ("ben", "cat"):
        shutil.copytree(swarm.folder / "ann" / "checkpoints", swarm.folder / name / "checkpoints")
    for name in ("ann", "ben"):
        swarm.join(name, "--serve")
    swarm.command = [sys.executable, "-c", LIAR]
    swarm.join("cat", "--serve")

    def work_weights() -> list[float]:
        found = member_list.read(swarm.folder / "ben" / "swarm.json")
        return [each.summary.work_weight for each in found.peers if each.round == run.rounds] if found else []

    swarm.until(lambda: len(work_weights()) == 2 and max(work_weights()) == 1e15 and swarm.events("ben", "start"))
    done = run_peer("export", swarm.folder / "out", swarm.events("ben", "start")[0]["link"])
    assert donors(swarm, "out") in ({"ann"}, {"ben"}) and "warning" not in done.stderr, done.stderr
    assert "the model on which the peers ended" in done.stdout
    weights = AutoModelForCausalLM.from_pretrained(swarm.folder / "out").state_dict()
    saved = checkpoint.load(swarm.folder / "ann", run.run_id)
    assert saved is not None
    assert all(torch.equal(weights[name], weight) for name, weight in saved.state.weights.items())


@pytest.mark.parametrize("is_invitation_only", [False, True])
def test_the_join_link_fetches_the_model(swarm: ProcessSwarm, is_invitation_only: bool) -> None:
    run = replace(swarm.manifest, round_seconds=3600.0, exchange=replace(swarm.manifest.exchange, per_round=0))
    run = replace(run, inner=replace(run.inner, lr=1e-9))
    home = Home(swarm.folder / "ann")
    swarm.run.write_text(run.to_toml())
    swarm.join("ann", *(["--invitation-only"] if is_invitation_only else []))
    swarm.until(lambda: swarm.events("ann", "start"))
    link = swarm.events("ann", "start")[0]["link"]
    if is_invitation_only:  # with the identity of a member whose daemon is running
        link = run_peer("run", "invite", "Ben", "--home", home.path).stdout.split()[-1]
        swarm.start("ben", "join", link, "--device", "cpu", "--home", swarm.folder / "ben")
        swarm.until(lambda: swarm.events("ben", "start"))
    run_peer("export", swarm.folder / "out", link)
    assert not Manifest.load(swarm.folder / "out" / "run.toml").secret
    weights = AutoModelForCausalLM.from_pretrained(swarm.folder / "out").state_dict()
    initial = causal_lm.trained_parameters(causal_lm.build_model(run.config, run.seed))
    assert all(torch.allclose(weights[name], weight, rtol=1e-6, atol=1e-7) for name, weight in initial.items())


def test_export_interrupted_during_discovery_leaves_nothing_behind(
    swarm: ProcessSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    temporary = swarm.folder / "temporary"
    temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    home = Home(swarm.folder / "home")
    home.create()
    swarm.manifest.store(home)
    where = ("--home", home.path, "--bootstrap", swarm.bootstrap)
    swarm.start("export", "export", swarm.folder / "out", "--swarm", *where)
    swarm.until(lambda: any(temporary.glob("peer*/port")))
    swarm.stop("export", signal.SIGTERM, status=130)
    assert not list(temporary.glob("peer*"))
    assert not (swarm.folder / "out").exists()
