"""Peer sampling, swarm size estimation and DHT keys, tested on simulated swarms."""

from collections import Counter
from collections.abc import Iterator, Sequence
from random import Random

import pytest

from peer.membership.sampling import CAPACITY, CLOCK_SLACK_S, MAX_PER_PARTNER, PeerSample
from peer.net.dht_keys import CORRECTION, KEYS_PER_READ, SwarmSize, key_of, number_of_keys
from peer.net.lookup import look_up
from peer.net.records.liveness import LIFE_S, LONGEST_INTERVAL_S, refresh_interval_s
from peer.net.records.member import Member
from peer.net.version import Version

NOW_S, VERSION = 1_000_000.0, Version()


def make_record(
    peer_id: str, expires_s: float = NOW_S + LIFE_S, swarm_size: float = 1.0, addresses: tuple[str, ...] = ("a",)
) -> Member:
    return Member("run", peer_id, addresses, 0, 0, expires_s, swarm_size=swarm_size, version=VERSION)


class Peer:
    def __init__(self, name: str, random: Random) -> None:
        self.name, self.sample, self.swarm = name, PeerSample(name, random), SwarmSize()


class Swarm:
    """Peers that refresh in lockstep and then exchange in random pairs. `accomplices` names the dishonest peers."""

    def __init__(self, name: str, size: int, accomplices: int = 0) -> None:
        self.random, self.now_s, self.joined = Random(name), NOW_S, 0
        self.dht: dict[int, dict[str, Member]] = {}
        self.name, self.peers = name, list[Peer]()
        self.replace(0, size)
        self.liars = {peer.name for peer in self.peers[:accomplices]}

    def replace(self, gone: int, new: int) -> None:
        """The newest peers die, and others join."""
        del self.peers[len(self.peers) - gone :]
        for _ in range(new):
            self.joined += 1
            self.peers.append(Peer(f"{self.name} {self.joined}", self.random))

    def refresh(self) -> None:
        self.now_s += refresh_interval_s(len(self.peers))
        for peer in self.peers:
            found = list[Member]()
            while True:
                keys = peer.swarm.next_keys(self.random)
                for key in keys:
                    found += [record for record in self.dht.get(key, {}).values() if record.expires_s > self.now_s]
                peer.swarm.record_read(found, len(keys), self.now_s)
                if found or peer.swarm.size == 1:
                    break
            peer.sample.add(found, self.now_s)
            own = self.record(peer)
            self.dht.setdefault(key_of(peer.name, own.swarm_size), {})[peer.name] = own
        mixed = self.random.sample(self.peers, len(self.peers))
        for one, other in zip(mixed[::2], mixed[1::2], strict=False):
            one.sample.add(self.select(other), self.now_s, other.name)

    def record(self, peer: Peer) -> Member:
        return make_record(peer.name, self.now_s + LIFE_S, peer.swarm.size)

    def select(self, peer: Peer) -> list[Member]:
        if peer.name in self.liars:
            return [self.record(each) for each in self.peers if each.name in self.liars]
        return peer.sample.select(self.now_s)

    def known(self, peer: Peer) -> set[str]:
        return {record.peer_id for record in peer.sample.live(self.now_s)}


def stored_records(peers: int) -> dict[int, list[Member]]:
    """The records of a swarm whose peers all know its size, by key."""
    stored: dict[int, list[Member]] = {key: [] for key in range(number_of_keys(peers))}
    for number in range(peers):
        stored[key_of(f"peer {number}", peers)].append(make_record(f"peer {number}", swarm_size=peers))
    return stored


# ---------------------------------------------------------------- the sample


def test_a_reader_never_sees_a_sample_that_is_partly_updated() -> None:
    sample = PeerSample("own", Random(0))
    sizes = set[int]()

    def records() -> Iterator[Member]:
        for number in range(2 * MAX_PER_PARTNER):
            yield make_record(f"peer {number}")
            sizes.add(len(sample.live(NOW_S)))

    sample.add(records(), NOW_S, "partner")
    assert sizes == {0}
    assert len(sample.live(NOW_S)) == MAX_PER_PARTNER


def test_sampling_stays_uniform_under_churn() -> None:
    swarm, known_by = Swarm("uniform", 100), Counter[str]()
    for step in range(30):
        swarm.refresh()
        swarm.replace(10, 10)
        if step >= 10:
            for peer in swarm.peers:
                known_by.update(swarm.known(peer))
    lasting = [known_by[peer.name] for peer in swarm.peers[:90]]
    mean = sum(lasting) / len(lasting)
    assert mean > 20 * 30  # by 30 of 100 peers, at each of 20 times
    assert 0.7 * mean < min(lasting) and max(lasting) < 1.4 * mean


def test_dead_peers_expire_and_new_peers_are_discovered_within_a_minute() -> None:
    swarm = Swarm("churn", 100)
    for _ in range(10):
        swarm.refresh()
    dead = {peer.name for peer in swarm.peers[80:]}
    swarm.replace(20, 20)
    new = {peer.name for peer in swarm.peers[80:]}
    for _ in range(int(LIFE_S / LONGEST_INTERVAL_S) + 1):
        swarm.refresh()
    known_by = Counter(name for peer in swarm.peers for name in swarm.known(peer))
    assert not dead & set(known_by)
    assert min(known_by[name] for name in new) >= 10


@pytest.mark.parametrize(
    ("record", "is_added"),
    [
        (make_record("ben"), True),
        (make_record("me"), False),
        (make_record("ben", NOW_S), False),
        (make_record("ben", NOW_S + LIFE_S + CLOCK_SLACK_S), True),
        (make_record("ben", NOW_S + LIFE_S + CLOCK_SLACK_S + 1), False),
        (make_record("ben", float("nan")), False),
    ],
)
def test_only_live_records_of_others_are_added(record: Member, is_added: bool) -> None:
    sample = PeerSample("me", Random(0))
    sample.add([record], NOW_S, "anna")
    assert sample.live(NOW_S) == ((record,) if is_added else ())


def test_departed_peer_is_not_live_and_its_last_record_is_forwarded() -> None:
    sample, left = PeerSample("me", Random(0)), make_record("ben", NOW_S + 20, addresses=())
    sample.add([make_record("ben", NOW_S + 19), left], NOW_S)
    assert sample.live(NOW_S) == () and sample.select(NOW_S) == [left]


def test_newest_record_of_a_peer_wins() -> None:
    old, new = make_record("ben", NOW_S + 10), make_record("ben", NOW_S + 20)
    for records in ([old, new], [new, old]):
        sample = PeerSample("me", Random(0))
        sample.add(records, NOW_S, "anna")
        assert sample.live(NOW_S) == (new,) and not sample.live(NOW_S + 20)


# ---------------------------------------------------------------- dishonest peers


def test_partner_fills_a_bounded_part_of_the_sample_and_evicts_no_other_entries() -> None:
    sample = PeerSample("me", Random(0))
    honest = [make_record(f"honest {number}") for number in range(20)]
    sample.add(honest, NOW_S)
    for flood in range(100):
        renewed = [make_record(record.peer_id, NOW_S + LIFE_S + 1) for record in honest]
        sample.add([*renewed, *(make_record(f"{flood} {each}") for each in range(50))], NOW_S, "liar")
    known = {record.peer_id for record in sample.live(NOW_S)}
    assert {record.peer_id for record in honest} < known and len(known) == 20 + MAX_PER_PARTNER


def test_sample_is_bounded_for_any_number_of_dishonest_partners() -> None:
    sample = PeerSample("me", Random(0))
    for liar in range(100):
        sample.add([make_record(f"{liar} {each}") for each in range(50)], NOW_S, f"{liar}")
    assert len(sample.live(NOW_S)) == CAPACITY


def test_colluding_minority_cannot_dominate_samples() -> None:
    swarm = Swarm("liars", 100, accomplices=10)
    for _ in range(10):
        swarm.refresh()
    known = Counter(name in swarm.liars for peer in swarm.peers[10:] for name in swarm.known(peer))
    assert known[True] / known.total() < 1 / 3


# ---------------------------------------------------------------- keys and size


@pytest.mark.parametrize("peers", [2, 12, 100, 5000])
def test_a_joining_peer_knows_the_size_of_the_swarm_after_a_few_reads(peers: int) -> None:
    random, stored, swarm = Random(0), stored_records(peers), SwarmSize()
    for _ in range(10):
        keys = swarm.next_keys(random)
        swarm.record_read([record for key in keys for record in stored.get(key, [])], len(keys), NOW_S)
    assert 0.7 * peers <= swarm.size <= 1.3 * peers


def test_peer_that_finds_no_records_estimates_a_size_of_one() -> None:
    swarm = SwarmSize()
    for _ in range(10):
        swarm.record_read([], 3, NOW_S)
    assert swarm.size == 1 and swarm.next_keys(Random(0)) == [0] and swarm.is_counted


@pytest.mark.parametrize("peers", [12, 100, 5000])
def test_the_size_is_estimated_within_its_stated_error(peers: int) -> None:
    random, stored, within = Random(0), stored_records(peers), 0
    for _ in range(400):
        swarm = SwarmSize()
        swarm.size = peers
        keys = swarm.next_keys(random)
        swarm.record_read([record for key in keys for record in stored[key]], len(keys), NOW_S)
        error = 0 if swarm.is_counted else CORRECTION * (number_of_keys(swarm.size) / KEYS_PER_READ / swarm.size) ** 0.5
        within += abs(swarm.size / peers - 1) <= 2 * error + 1e-9
    assert within >= 0.9 * 400


def test_false_records_count_for_no_more_peers_than_they_name() -> None:
    """10 % of the keys hold ten times as many records, so false peers equal honest ones in number."""
    random, swarm, sizes = Random(0), SwarmSize(), list[float]()
    for _ in range(300):
        found = sum(80 if random.random() < 0.1 else 8 for _ in swarm.next_keys(random))
        swarm.record_read([make_record(f"{each}", swarm_size=8 * 64) for each in range(found)], 3, NOW_S)
        sizes.append(swarm.size)
    assert sum(sizes) / len(sizes) < 2 * 8 * 64


@pytest.mark.parametrize("size", [10, 90, 150])
def test_size_estimates_follow_a_growing_and_shrinking_swarm(size: int) -> None:
    swarm = Swarm("growth", 40)
    for gone, new in ((0, 0), (max(0, 40 - size), max(0, size - 40))):
        swarm.replace(gone, new)
        for _ in range(10):
            swarm.refresh()
    errors = sorted(abs(peer.swarm.size / size - 1) for peer in swarm.peers)
    assert errors[size // 2] < 0.15


def test_a_partitioned_swarm_merges_again() -> None:
    small, large = Swarm("small", 10), Swarm("large", 100)
    for _ in range(10):
        small.refresh()
        large.refresh()
    assert len(small.dht) <= 2 and len(large.dht) > 4
    for key, records in small.dht.items():
        large.dht.setdefault(key, {}).update(records)
    ours = {peer.name for peer in small.peers}
    large.peers += small.peers
    for _ in range(10):
        large.refresh()
    assert all(large.known(peer) - ours for peer in small.peers)
    known_by = Counter(name for peer in large.peers[:100] for name in large.known(peer))
    assert min(known_by[name] for name in ours) >= 10


@pytest.mark.parametrize("size", [45, 100, 400])
async def test_a_lookup_of_everyone_is_not_misled_by_a_key_with_few_records(size: int) -> None:
    names = list(map(str, range(size)))
    left_out = [each for each in names if key_of(each, size) == 0][2:]
    records = [make_record(each, swarm_size=size) for each in names if each not in left_out]

    async def read_keys(keys: Sequence[int], thorough: bool) -> list[list[Member]]:
        return [[each for each in records if key_of(each.peer_id, size) == key] for key in keys]

    swarm = SwarmSize()
    swarm.size = 1.0  # Reads of keys that no member uses lead there.
    assert set(await look_up(read_keys, swarm, Random(0), lambda: NOW_S, everyone=True)) == set(records)
