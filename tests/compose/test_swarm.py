"""The containerized swarm of compose.yaml, observed through Prometheus. The tests share it and run in order."""

import json
import re
from typing import Any

import pytest

from tests.compose.swarm import COMPOSE, Swarm

pytestmark = [pytest.mark.realtime, pytest.mark.release]

EXCHANGES = 'peerloom_exchanges_total{outcome="done"}'
LIMIT_BITS_PER_S = 1e6
SLACK_BYTES = 64e3 + 1e6


def instances(swarm: Swarm) -> dict[str, str]:
    """Return the Prometheus instance of every running peer, by container."""
    return {each: swarm.address(each) for service in ("peer", "slow-peer") for each in swarm.containers(service)}


def has_resumed(status: dict[str, Any], round: float) -> bool:
    """Return whether a new daemon trains and has reached a round."""
    return bool(status["running"] and status["started"] and status["round"] >= round)


def test_peers_find_each_other_exchange_and_learn(containers: Swarm) -> None:
    peers = set(instances(containers).values())
    assert len(peers) == 3
    containers.until(lambda: containers.since(EXCHANGES, {}, peers, 3))
    containers.until(lambda: containers.since("peerloom_round", {}, peers, 5))
    progress = "max_over_time(peerloom_loss_nats[1h]) - peerloom_loss_nats"
    containers.until(lambda: containers.since(progress, {}, peers, 0.3))
    containers.until(lambda: {containers.health(each) for each in instances(containers)} == {"healthy"})


def test_the_auxiliary_peer_averages_with_them(containers: Swarm) -> None:
    (auxiliary,) = containers.containers("auxiliary")
    containers.until(lambda: containers.health(auxiliary) == "healthy")
    containers.until(lambda: containers.status(auxiliary)["exchanges"] > 3, pause_s=4)
    assert containers.status(auxiliary)["is_auxiliary"]


def test_every_query_of_the_dashboard_has_a_result(containers: Swarm) -> None:
    dashboard = json.loads((COMPOSE / "grafana" / "swarm.json").read_text())
    # These are empty until a matching event occurs.
    optional = {"Alarms", "Paused", "Declined and failed per minute", "State downloads per minute"}
    for panel in dashboard["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$__rate_interval", "1m").replace("$peer", ".*")
            assert containers.ask(query) or panel["title"] in optional, panel["title"]


def test_peers_run_as_a_user_without_write_access_to_the_program(containers: Swarm) -> None:
    for each in instances(containers):
        assert containers.docker("exec", each, "id", "--user").strip() == "1000"
        assert containers.docker("exec", each, "find", "/opt", "-writable", "-not", "-type", "l") == ""


def test_slow_peer_respects_its_upload_limit(containers: Swarm) -> None:
    (slow,) = containers.containers("slow-peer")
    where = f'{{instance="{containers.address(slow)}"}}'
    spent = f"8 * (peerloom_sent_bytes_total{where} - {SLACK_BYTES}) / (time() - process_start_time_seconds{where})"
    (rate,) = containers.ask(spent).values()
    assert rate < LIMIT_BITS_PER_S


def test_a_joiner_downloads_the_state(containers: Swarm) -> None:
    before = set(instances(containers))
    containers.up(3, "--no-recreate")
    new = {each: address for each, address in instances(containers).items() if each not in before}
    assert len(new) == 1
    containers.until(lambda: containers.since(EXCHANGES, {}, set(new.values()), 1))
    how = [containers.status(each)["how"] for each in new]
    assert "caught-up" in how, how


def test_recreated_containers_keep_their_peer_identities(containers: Swarm) -> None:
    (slow,) = containers.containers("slow-peer")
    containers.docker("stop", slow)  # otherwise all would download its state, which takes minutes
    old = containers.containers("peer")
    before = {containers.status(each)["peer_id"] for each in old}
    rounds = min(containers.ask("peerloom_round").values())
    containers.up(len(old), "--force-recreate", "--no-deps", services=["peer"])
    new = containers.containers("peer")
    assert len(new) == len(old) > 1
    assert not {*new} & {*old}
    containers.until(lambda: all(has_resumed(containers.status(each), rounds) for each in new), pause_s=8)
    assert {containers.status(each)["peer_id"] for each in new} == before


def test_the_recipe_for_a_rented_machine_joins_and_rejoins_with_or_without_its_disk(containers: Swarm) -> None:
    text = (COMPOSE.parent / "docs" / "clusters.md").read_text().replace("\\\n", "")
    ((restart, recipe),) = re.findall(r"^    docker (.*) \|\| docker (.*)", text, re.M)
    link = containers.status(containers.containers("peer")[0])["link"]
    recipe = recipe.replace("--gpus device=0", "").replace("peerloom:cuda", "peerloom").replace("LINK", link)
    for keeps_disk in (False, True):
        containers.docker(*recipe.split())
        containers.until(lambda: "round " in containers.docker("logs", "peer"), pause_s=2)
        containers.until(lambda: containers.status("peer")["exchanges"], pause_s=4)
        assert containers.status("peer")["how"] == "caught-up"
        containers.docker("stop", "peer")
        assert containers.inspect("peer")["State"]["ExitCode"] == 0
        if keeps_disk:
            containers.docker(*restart.split())
            containers.until(lambda: "resuming at round" in containers.docker("logs", "peer"), pause_s=2)
            containers.docker("stop", "peer")
        containers.docker("rm", "peer")
        containers.docker("volume", "rm", "peer")


def test_stopped_container_leaves_the_swarm_gracefully(containers: Swarm) -> None:
    leaving = containers.containers("peer")[0]
    containers.docker("stop", leaving)
    state = containers.inspect(leaving)["State"]
    assert state["ExitCode"] == 0  # 137 if it had to be killed
    assert "leaving the swarm" in containers.docker("logs", leaving)
