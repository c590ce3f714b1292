"""`peer.averaging.neighbors`: a peer keeps about ten partners, and chooses at least half of them itself."""

from random import Random

from peer.averaging.neighbors import DEGREE, MAX_SILENT_EXCHANGES, Neighbors
from peer.averaging.partners import PartnerTable
from peer.net.records.member import Member

SWARM = [Member("run", f"peer{number}", ("address",), 0, 0, 0.0) for number in range(400)]


def select(neighbors: Neighbors, live: list[Member], is_sample: bool = False, bad: set[str] | None = None) -> set[str]:
    return {each.peer_id for each in neighbors.select(live, is_sample, lambda peer_id: peer_id not in (bad or ()))}


def test_a_small_swarm_is_fully_connected_even_to_bad_peers() -> None:
    small = SWARM[:DEGREE]
    assert select(Neighbors(PartnerTable(), Random(0)), small, bad={"peer0"}) == {each.peer_id for each in small}


def test_neighbors_stay_while_the_sample_changes() -> None:
    neighbors, random = Neighbors(PartnerTable(), Random(0)), Random(1)
    first = select(neighbors, random.sample(SWARM, 50), is_sample=True)
    assert len(first) == DEGREE
    assert all(select(neighbors, random.sample(SWARM, 50), is_sample=True) == first for _ in range(20))


def test_only_neighbors_that_have_left_or_are_bad_are_replaced() -> None:
    neighbors = Neighbors(PartnerTable(), Random(0))
    left, bad, *others = sorted(select(neighbors, SWARM))
    now = select(neighbors, [each for each in SWARM if each.peer_id != left], bad={bad})
    assert len(now) == DEGREE and now > set(others) and not now & {left, bad}


def test_peers_that_make_offers_get_at_most_half_of_the_places_and_lose_them_once_silent() -> None:
    neighbors = Neighbors(table := PartnerTable(), Random(0))
    chosen = select(neighbors, SWARM)
    for each in SWARM:
        table.record_exchange(each.peer_id)
        neighbors.accept(each.peer_id)
        assert len(select(neighbors, SWARM) & chosen) >= DEGREE // 2
    assert len(neighbors) == DEGREE
    accepted = select(neighbors, SWARM) - chosen
    for _ in range(MAX_SILENT_EXCHANGES):
        table.record_exchange(min(chosen))
    assert accepted and not select(neighbors, SWARM) & accepted
