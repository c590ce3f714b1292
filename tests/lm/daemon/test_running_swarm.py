"""End-to-end tests of a bootstrap node and three daemon processes.

The tests share the swarm and run in order; those that stop daemons come last.
"""

import json
import re
import shutil
import urllib.request
from collections.abc import Iterator
from contextlib import closing

import pytest
import torch
from transformers import AutoModelForCausalLM

from peer.monitoring.status import read_status
from peer.replica.checkpoints import checkpoint
from peer.system.home import Home
from tests.support.process_swarm import DEADLINE_S, ProcessSwarm, children, gone, run_peer

pytestmark = [pytest.mark.realtime, pytest.mark.xdist_group("running_swarm")]

NAMES = ("ann", "ben", "cat")


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessSwarm]:
    """Start the swarm once, and wait until every daemon has averaged with another one."""
    with closing(ProcessSwarm(tmp_path_factory.mktemp("swarm"))) as swarm:
        for name in NAMES:
            swarm.join(name, "--metrics", "0")
        swarm.wait_for_exchanges(*NAMES)
        yield swarm


def test_the_daemons_learn(swarm: ProcessSwarm) -> None:
    def loss_fell(name: str) -> bool:
        losses = [event["loss"] for event in swarm.events(name, "round")]
        return len(losses) > 1 and losses[-1] < losses[0] - 0.5

    swarm.until(lambda: all(map(loss_fell, NAMES)))


def test_home_in_use_is_refused_and_its_daemon_keeps_training(swarm: ProcessSwarm) -> None:
    refused = run_peer("join", "--run", swarm.run, "--home", swarm.folder / "ann", status=1)
    assert str(swarm.processes["ann"].pid) in refused.stderr
    assert len(refused.stderr.splitlines()) == 1
    rounds = len(swarm.events("ann", "round"))
    swarm.until(lambda: len(swarm.events("ann", "round")) > rounds)


def test_a_copied_identity_key_is_refused(swarm: ProcessSwarm) -> None:
    swarm.until(lambda: (swarm.folder / "ann" / "last-record").exists())
    copy = swarm.folder / "copy"
    copy.mkdir(mode=0o700)
    shutil.copy(swarm.folder / "ann" / "identity.key", copy)
    refused = run_peer("join", "--run", swarm.run, "--bootstrap", swarm.bootstrap, "--home", copy, status=1)
    assert "identity" in refused.stderr
    assert not swarm.events("copy", "start")


def test_status_and_top_show_the_daemon_and_its_partners(swarm: ProcessSwarm) -> None:
    home = swarm.folder / "ann"
    found = json.loads(run_peer("status", "--json", "--home", home).stdout)
    assert (found["running"], found["pid"]) == (True, swarm.processes["ann"].pid)
    others = [swarm.peer_id(name)[:8] for name in ("ben", "cat")]
    swarm.until(lambda: all(other in run_peer("top", "--home", home).stdout for other in others))


def test_metrics_are_the_sums_of_the_event_log(swarm: ProcessSwarm) -> None:
    (url,) = re.findall(r"serving Prometheus metrics at (\S+)", swarm.log("ann"))

    def scrape() -> dict[str, float]:
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as response:
            lines = response.read().decode().splitlines()
        return {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines if not line.startswith("#")}

    home = Home(swarm.folder / "ann")
    home.pause()  # so that the counters stop changing
    swarm.until(lambda: scrape().get('peerloom_paused{reason="paused"}') == 1)
    found, rounds = scrape(), swarm.events("ann", "round")
    assert found["peerloom_round"] == rounds[-1]["round"]
    assert found["peerloom_tokens_total"] == sum(event["tokens"] for event in rounds)
    assert found['peerloom_exchanges_total{outcome="done"}'] == len(swarm.events("ann", "exchange"))
    home.resume()
    swarm.until(lambda: swarm.events("ann", "resume"))


def test_the_model_is_exported_while_its_daemons_train(swarm: ProcessSwarm) -> None:
    swarm.until(lambda: swarm.events("ben", "checkpoint"))
    run_peer("export", swarm.folder / "one", "--home", swarm.folder / "ben")
    run_peer("export", swarm.folder / "fetched", "--swarm", "--home", swarm.folder / "ben")
    assert "the current model of peer" in (swarm.folder / "fetched" / "README.md").read_text()
    for name in ("one", "fetched"):
        model = AutoModelForCausalLM.from_pretrained(swarm.folder / name)
        assert model(torch.arange(9).view(1, 9)).logits.shape == (1, 9, 257)


def test_a_late_joiner_starts_from_the_state_of_a_donor(swarm: ProcessSwarm) -> None:
    slowest = min(swarm.events(name, "round")[-1]["round"] for name in ("ann", "ben", "cat"))
    swarm.join("dan")
    swarm.wait_for_exchanges("dan")
    (start,) = swarm.events("dan", "start")
    assert start["how"] == "caught-up" and swarm.events("dan", "state-sync")
    assert start["round"] >= slowest > 0  # The round is that of most holders, which the donor may be ahead of.


def test_swarm_survives_a_killed_daemon_which_resumes_from_its_checkpoint(swarm: ProcessSwarm) -> None:
    swarm.until(lambda: swarm.events("cat", "checkpoint"))
    below = children(swarm.processes["cat"].pid)
    swarm.kill("cat")
    swarm.until(lambda: gone(below))
    swarm.wait_for_exchanges("ann", "ben", count=3)
    saved = swarm.events("cat", "checkpoint")[-1]["round"]
    swarm.join("cat")
    swarm.until(lambda: len(swarm.events("cat", "start")) == 2)
    start = swarm.events("cat", "start")[-1]
    assert start["how"] in ("resumed", "caught-up")  # the latter if the others are now far ahead
    assert start["round"] >= saved


def test_sigterm_saves_everything_and_leaves_no_process(swarm: ProcessSwarm) -> None:
    below = children(swarm.processes["ben"].pid)
    swarm.stop("ben")
    assert gone(below)
    (stop,) = swarm.events("ben", "stop")
    saved = checkpoint.load(swarm.folder / "ben", swarm.manifest.run_id)
    assert saved is not None
    assert (stop["reason"], stop["round"]) == ("signal", saved.state.round)
    assert not read_status(Home(swarm.folder / "ben")).running
