"""`peer export --swarm`: the average of real daemons, found with and without a home."""

from __future__ import annotations

import signal
from dataclasses import replace

import pytest
import torch
from transformers import AutoModelForCausalLM

from peer.identity import Identity
from peer.lm.models import causal_lm
from peer.membership import member_list
from peer.storage.home import Home
from tests.support.process_swarm import ProcessSwarm, run_peer

pytestmark = pytest.mark.slow

NAMES = ("ann", "ben", "cat")


def averaged(swarm: ProcessSwarm, out: str) -> set[str]:
    """Return the names of the contributing peers listed in a model card."""
    card = (swarm.folder / out / "README.md").read_text()
    return {name for name in NAMES if swarm.peer_id(name) in card}


def test_average_is_exported_by_join_link_and_from_a_running_or_stopped_home(
    swarm: ProcessSwarm,
) -> None:
    # With an endless first round and a negligible learning rate, every peer keeps the initial weights.
    run = replace(swarm.manifest, inner_steps=10**6, exchange=replace(swarm.manifest.exchange, per_round=0))
    run = replace(run, inner=replace(run.inner, lr=1e-9))
    swarm.run.write_text(run.to_toml())
    for name in NAMES:
        swarm.join(name)

    def others(name: str) -> int:
        found = member_list.read(swarm.folder / name / "swarm.json")
        return len(found.peers) if found else 0

    swarm.until(lambda: all(others(name) == 2 and swarm.events(name, "start") for name in NAMES))
    done = run_peer("export", swarm.folder / "first", swarm.events("ann", "start")[0]["link"], "--swarm", "3")
    assert averaged(swarm, "first") == set(NAMES), done.stderr
    assert "run swarm at round 0, the average of 3 peers" in done.stdout
    weights = AutoModelForCausalLM.from_pretrained(swarm.folder / "first").state_dict()
    initial = causal_lm.trained_parameters(causal_lm.build_model(run.config, run.seed))
    assert all(torch.allclose(weights[name], weight, rtol=1e-6, atol=1e-7) for name, weight in initial.items())

    swarm.kill("cat")  # its record stays for a while
    home = ("--home", swarm.folder / "ann")
    done = run_peer("export", swarm.folder / "second", "--swarm", "3", *home)
    assert averaged(swarm, "second") == {"ann", "ben"}, done.stderr

    swarm.stop("ann")
    run_peer("export", swarm.folder / "third", "--swarm", "1", *home)
    assert averaged(swarm, "third") == {"ben"}


@pytest.mark.parametrize("closed", [False, True])
def test_the_join_link_fetches_the_model(swarm: ProcessSwarm, closed: bool) -> None:
    run = replace(swarm.manifest, inner_steps=10**6, exchange=replace(swarm.manifest.exchange, per_round=0))
    run = replace(run, inner=replace(run.inner, lr=1e-9))
    home = Home(swarm.folder / "ann")
    swarm.run.write_text(run.to_toml())
    if closed:
        unsigned, swarm.run = swarm.run, swarm.folder / "closed.toml"
        where = ("--bootstrap", swarm.bootstrap, "--home", home.path)
        run_peer("run", "new", swarm.run, "--run", unsigned, "--closed", *where)
    swarm.join("ann")
    swarm.until(lambda: swarm.events("ann", "start"))
    link = swarm.events("ann", "start")[0]["link"]
    if closed:  # with the identity of an invited peer whose daemon is running
        swarm.join("ben")
        swarm.until(lambda: swarm.events("ben", "pause"))
        run_peer("run", "invite", Identity.load(swarm.folder / "ben").peer_id, "--home", home.path)
        swarm.until(lambda: swarm.events("ben", "start"))
    run_peer("export", swarm.folder / "out", link, *(("--home", swarm.folder / "ben") if closed else ()))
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
    swarm.start("export", "export", swarm.folder / "out", "--swarm", "2", *where)
    swarm.until(lambda: any(temporary.glob("peer*/identity.key")))
    swarm.stop("export", signal.SIGTERM, status=130)
    assert not list(temporary.glob("peer*"))
    assert not (swarm.folder / "out").exists()
