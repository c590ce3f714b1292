"""`peer export --swarm`: the model of real daemons, found with and without a home."""

import signal
from dataclasses import replace

import pytest
import torch
from transformers import AutoModelForCausalLM

from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.membership import member_list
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


def test_the_invitation_of_a_running_member_fetches_the_model(swarm: ProcessSwarm) -> None:
    run = replace(swarm.manifest, round_seconds=3600.0, exchange=replace(swarm.manifest.exchange, per_round=0))
    run = replace(run, inner=replace(run.inner, lr=1e-9))
    home = Home(swarm.folder / "ann")
    swarm.run.write_text(run.to_toml())
    swarm.join("ann", "--invitation-only")
    swarm.until(lambda: swarm.events("ann", "start"))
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
