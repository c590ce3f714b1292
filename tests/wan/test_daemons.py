"""Daemons on an emulated WAN: a saturated uplink, a network partition, and a slow, lossy connection."""

from __future__ import annotations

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
from peer.averaging.pacing import UPLOAD_SHARE
from peer.events import EventRecord
from peer.lm.manifest import Manifest
from tests.wan.lines import Line
from tests.wan.programs import DRAIN, FLOOD

pytestmark = [pytest.mark.usefixtures("emulation"), pytest.mark.realtime]

DEADLINE_S = 240.0


@contextmanager
def emulated_swarm(folder: Path, lines: list[Line], order: list[int], layers: int = 1) -> Iterator[EmulatedSwarm]:
    """Start a peer on each host in order, each after the previous peer's first round."""
    run = Manifest.preset("gpt-nano")
    config = run.config | {"n_layer": layers, "n_embd": 32 * layers}
    data = replace(run.data, sequence_length=64, batch=2)
    run = replace(run, config=config, rounds=100_000, inner_steps=None, round_seconds=3.0, data=data)
    with EmulatedSwarm(run, folder / "swarm", lines) as swarm:
        swarm.start_bootstrap()
        for host in order:
            swarm.start_peer(host)
            swarm.wait_for_rounds(1, DEADLINE_S)
        yield swarm


def since(peer: EmulatedPeer, kind: str, time: str) -> list[EventRecord]:
    """Return the events of one kind after a time."""
    return [event for event in peer.events_of(kind) if event["time"] > time]


def test_a_saturated_uplink_loses_no_heartbeats_and_no_exchange(tmp_path: Path) -> None:
    home = Line(up_mbit=2, down_mbit=20, latency_ms=20, queue_ms=500)
    with emulated_swarm(tmp_path, [home, Line(up_mbit=20, down_mbit=20, latency_ms=20)], [1, 2]) as swarm:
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


@pytest.mark.serial  # concurrent tests would add to the measured stalls
def test_swarm_merges_after_a_partition_that_outlasts_its_records(tmp_path: Path) -> None:
    with emulated_swarm(tmp_path, [Line(up_mbit=20, down_mbit=20, latency_ms=20)] * 4, [1, 2, 3, 4]) as swarm:
        peers = swarm.peers
        swarm.wait(lambda: all(len(peer.events_of("exchange")) >= 2 for peer in peers), DEADLINE_S)
        began = peers[0].events_of("round")[-1]["time"]
        swarm.network.partition([1, 2])  # the bootstrap node stays with the others
        swarm.wait(lambda: all(peer.events_of("round")[-1]["peers"] == 1 for peer in peers), DEADLINE_S)
        healed = peers[0].events_of("round")[-1]["time"]
        swarm.network.partition()
        ids = [peer.events_of("start")[0]["peer_id"] for peer in peers]

        def has_crossed(peer: EmulatedPeer) -> bool:
            other_half = ids[2:] if peer.host <= 2 else ids[:2]
            return any(event["partner"] in other_half for event in since(peer, "exchange", healed))

        swarm.wait(lambda: all(map(has_crossed, peers)), DEADLINE_S)
        rounds = [event for peer in peers for event in since(peer, "round", began)]
        assert max(event["stall_s"] / event["seconds"] for event in rounds) < 0.5  # training did not wait
        reasons = {event["reason"] for peer in peers for event in since(peer, "skip", began)}
        assert reasons <= {
            *("silent", "lost", "unreachable", "in-doubt"),
            *("backoff", "alone", "busy", "budget", "stopping"),
            "lag",  # using records from before the partition
        }


@pytest.mark.serial  # on a busy machine, CPU time instead of bandwidth would limit the fast peers
def test_exchanges_adapt_to_a_slow_lossy_connection(tmp_path: Path) -> None:
    slow_line = Line(up_mbit=0.25, down_mbit=2, latency_ms=30, loss=0.01)
    fast_line = Line(up_mbit=50, down_mbit=50, latency_ms=5)
    # The slow peer joins last, so that its donor is a fast one.
    with emulated_swarm(tmp_path, [slow_line, fast_line, fast_line], [2, 3, 1], layers=4) as swarm:
        fast, _, slow = swarm.peers
        swarm.wait(lambda: len(slow.events_of("exchange")) >= 12 and len(fast.events_of("exchange")) >= 24, DEADLINE_S)
        slow_id = slow.events_of("start")[0]["peer_id"]
        swarm.wait(lambda: sum(event["partner"] == slow_id for event in fast.events_of("exchange")) > 4, DEADLINE_S)
        with_slow = [event for event in fast.events_of("exchange") if event["partner"] == slow_id]
        others = [event for event in since(fast, "exchange", with_slow[0]["time"]) if event["partner"] != slow_id]
        assert 3 * sum(event["bytes_sent"] for event in with_slow) < sum(event["bytes_sent"] for event in others)
        assert slow.events_of("exchange")[-1]["up_bits_per_s"] < 0.4e6
        settled = slow.events_of("exchange")[6]["time"]
        # The token bucket allows bursts, so the rate of a few seconds says little.
        swarm.wait(lambda: sum(event["seconds"] for event in since(slow, "round", settled)) >= 40, DEADLINE_S)
        rounds = since(slow, "round", settled)
        firsts = {event["partner"]: event for event in reversed(slow.events_of("exchange"))}.values()  # may end late
        planned = [event for event in since(slow, "exchange", rounds[0]["time"]) if event not in firsts]
        sent_bytes = sum(event["bytes_sent"] for event in planned if event["time"] <= rounds[-1]["time"])
        seconds = sum(event["seconds"] for event in rounds[1:])
        assert 8 * sent_bytes / seconds < 1.2 * UPLOAD_SHARE * 0.25e6


@pytest.mark.serial  # A machine that is short of CPU time sends in bursts.
def test_a_peer_uses_an_idle_uplink_and_makes_way_for_its_household(tmp_path: Path) -> None:
    row = upload.measure_scenario(upload.SCENARIOS["5 Mbit/s"], tmp_path / "swarm")
    # The margins allow for the noise of a single run. A fixed half, sent in bursts, fails each of the first three.
    assert row["used_share"] > 0.65, row
    assert row["ping_rise_ms"] < 100, row
    assert row["household_share"] > 0.75, row
    assert row["recovery_s"] is not None and not row["failed"], row
