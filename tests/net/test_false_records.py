"""One record with false values decides neither the size of the swarm nor this peer's address."""

import random
from dataclasses import replace

import pytest

from peer.net.dht_keys import SwarmSize
from peer.net.network import rank_relays, relay_addresses
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Claims, Member

KEY = "ab" * 32
ANN = Member("run", "ann", (f"{KEY}@203.0.113.1:1", f"{KEY}@[2001:db8::1]:1"), 0, 0, LIFE_S)


@pytest.mark.parametrize("honest", range(6))
def test_a_false_swarm_size_does_not_inflate_the_estimate(honest: int) -> None:
    records = [replace(ANN, swarm_size=1e9), *[replace(ANN, swarm_size=honest + 1)] * honest]
    swarm, generator = SwarmSize(), random.Random(0)
    for _ in range(10):
        keys = swarm.next_keys(generator)
        swarm.record_read(records if 0 in keys else [], len(keys), 0.0)
    assert swarm.is_counted and swarm.size == pytest.approx(len(records), abs=1)


def test_a_relay_with_many_addresses_has_one_vote() -> None:
    eve = replace(ANN, peer_id="eve", addresses=tuple(f"{KEY}@203.0.113.2:{port}" for port in range(1, 9)))
    assert relay_addresses([eve, ANN]) == [eve.addresses[0], *ANN.addresses]


def test_peers_prefer_the_fastest_bootstrap_node_as_their_relay_whatever_members_claim() -> None:
    rates = {"eve": 1e12, "ann": 5e6, "organizer": 5e6, "server": 200e6}
    relays = [replace(ANN, peer_id=name, claims=Claims(up_bits_per_s=rate)) for name, rate in rates.items()]
    orders = [rank_relays(relays, {"organizer", "server"}, f"peer{number}") for number in range(20)]
    assert {tuple(each.peer_id for each in order) for order in orders} == {
        ("server", "organizer", "ann", "eve"),
        ("server", "organizer", "eve", "ann"),
    }
