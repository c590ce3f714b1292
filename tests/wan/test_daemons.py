"""Daemons on an emulated WAN: an uplink that is saturated, and one that is shared with a household."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import upload
from benchmarks.harness import BOOTSTRAP, EmulatedPeer, EmulatedSwarm
from peer.events import EventRecord
from peer.lm.manifest import Manifest
from tests.wan.lines import Line
from tests.wan.programs import DRAIN, FLOOD

pytestmark = [pytest.mark.usefixtures("emulation"), pytest.mark.realtime]

DEADLINE_S = 240.0


@contextmanager
def emulated_swarm(folder: Path, lines: list[Line]) -> Iterator[EmulatedSwarm]:
    """Start a peer on each host, each after the previous peer's first round."""
    run = Manifest.preset("gpt-nano")
    config = run.config | {"n_layer": 1, "n_embd": 32}
    data = replace(run.data, sequence_length=64, batch=2)
    run = replace(run, config=config, rounds=100_000, inner_steps=None, round_seconds=3.0, data=data)
    with EmulatedSwarm(run, folder / "swarm", lines) as swarm:
        swarm.start_bootstrap()
        for host in range(1, len(lines) + 1):
            swarm.start_peer(host)
            swarm.wait_for_rounds(1, DEADLINE_S)
        yield swarm


def since(peer: EmulatedPeer, kind: str, time: str) -> list[EventRecord]:
    """Return the events of one kind after a time."""
    return [event for event in peer.events_of(kind) if event["time"] > time]


def test_a_saturated_uplink_loses_no_heartbeats_and_no_exchange(tmp_path: Path) -> None:
    home = Line(up_mbit=2, down_mbit=20, latency_ms=20, queue_ms=500)
    with emulated_swarm(tmp_path, [home, Line(up_mbit=20, down_mbit=20, latency_ms=20)]) as swarm:
        saturated, other = swarm.peers
        swarm.wait(lambda: all(len(peer.events_of("exchange")) >= 3 for peer in swarm.peers), DEADLINE_S)
        network, began = swarm.network, other.events_of("round")[-1]["time"]
        drain = network.popen(BOOTSTRAP, [sys.executable, "-c", DRAIN], stdout=subprocess.PIPE)
        assert drain.stdout is not None and drain.stdout.readline()
        drain.stdout.close()
        sent_before = network.traffic(1).sent_bytes
        network.popen(1, [sys.executable, "-c", FLOOD, network.address(BOOTSTRAP), "40"]).wait()
        assert 8 * (network.traffic(1).sent_bytes - sent_before) / 40 > 0.8 * 2e6, "the uplink was not saturated"
        swarm.read_events()
        rounds = since(other, "round", began)
        assert len(rounds) > 5 and {event["peers"] for event in rounds} == {1}
        assert since(saturated, "exchange", began)
        skips = [event for peer in swarm.peers for event in since(peer, "skip", began)]
        assert all(event["outcome"] != "failed" for event in skips), json.dumps(skips)


@pytest.mark.release  # A machine that is short of CPU time sends in bursts.
def test_a_peer_uses_an_idle_uplink_and_makes_way_for_its_household(tmp_path: Path) -> None:
    row = upload.measure_scenario(upload.SCENARIOS["5 Mbit/s"], tmp_path / "swarm")
    # The margins allow for the noise of a single run. A fixed half, sent in bursts, fails each of the first three.
    assert row["used_share"] > 0.65, row
    assert row["ping_rise_ms"] < 100, row
    assert row["household_share"] > 0.75, row
    assert row["recovery_s"] is not None and not row["failed"], row
