"""`peer.membership.member_list`: when records are published and read, and the file shared with other processes."""

import asyncio
import json
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import pytest

from peer.membership import member_list
from peer.membership.member_list import MemberList, PeerList
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.records.liveness import LIFE_S, SHORTEST_INTERVAL_S
from peer.net.records.member import Claims, Member
from peer.run.access import AccessList
from peer.run.amendment import Amendment
from peer.system import runtime
from tests.statesync.fake_donor import refuse_calls, start_client
from tests.support.memory_swarm import MemorySwarm, tiny_run

pytestmark = pytest.mark.virtual

CLAIMS = Claims(2.5, 5000.0, 2e7, ("cal", "dan"))
RUN = tiny_run()
BEN = Member(RUN.run_id, "ben", ("ben:1",), 3, 4, 1060.0, CLAIMS)


class CountingNetwork(MemoryNetwork):
    """Counts how often records are published and read."""

    published = 0
    read = 0

    async def publish(self, member: Member) -> bool:
        self.published += 1
        return await super().publish(member)

    async def members(self, run_id: str, everyone: bool = False, including: Collection[str] = ()) -> list[Member]:
        self.read += 1
        return await super().members(run_id, everyone, including)


async def test_claims_are_published_with_the_record_without_extra_publications() -> None:
    hub = MemoryHub()
    network = CountingNetwork(hub, "ann")
    await network.start(refuse_calls)
    published = list[Claims]()

    def claims() -> Claims:
        published.append(Claims(loss=float(len(published))))
        return published[-1]

    running = asyncio.create_task(MemberList(network, RUN).run(lambda: (7, 1), claims))
    await asyncio.sleep(100)
    running.cancel()
    await asyncio.wait({running})
    # Without other peers it reads records at every tick, but publishes only once per interval.
    assert network.published == len(published) <= 100 / SHORTEST_INTERVAL_S + 1 < network.read / 3
    assert hub.records[RUN.run_id, "ann"].claims == published[-1]


async def test_the_live_members_follow_expiries_and_amendments_between_two_reads_of_the_records() -> None:
    hub = MemoryHub()
    for name, life_s in {"ben": 10, "cal": 20, "dan": 30}.items():
        record = replace(BEN, peer_id=name, expires_s=hub.now() + life_s, ticket=RUN.ticket(name))
        hub.records[RUN.run_id, name] = record
    members = MemberList(MemoryNetwork(hub, "ann"), RUN)

    def groups() -> list[list[str]]:
        return [[each.peer_id for each in group] for group in (members.live, members.trainers, members.auxiliaries)]

    assert groups() == [[], [], []]
    await members.refresh()
    members.live.clear()  # A caller may change its list.
    assert groups() == [["ben", "cal", "dan"], ["ben", "cal", "dan"], []]
    await asyncio.sleep(10)
    assert groups() == [["cal", "dan"], ["cal", "dan"], []]
    access = AccessList(auxiliaries={"dan": "dan:1"})
    members.amendments.current = Amendment(1, access)
    assert groups() == [["cal", "dan"], ["cal"], ["dan"]]
    members.amendments.current = Amendment(2, replace(access, blocked=frozenset({"dan"})))
    assert groups() == [["cal"], ["cal"], []]


async def test_file_lists_live_peers_in_local_clock_time(tmp_path: Path) -> None:
    behind_s, file = 3600.0, tmp_path / "swarm.json"
    hub = MemoryHub(now=lambda: runtime.time() - behind_s)
    ann = MemberList(await start_client(hub, "ann"), RUN, file=file)
    ben, cat = await start_client(hub, "ben"), await start_client(hub, "cat")
    record = replace(BEN, expires_s=hub.now() + LIFE_S)
    await ben.publish(record)
    await cat.publish(replace(record, peer_id="cat"))
    await cat.withdraw(replace(record, peer_id="cat"))
    await ann.refresh()
    await ann._write_file()
    found = member_list.read(file)
    assert found is not None and found.count == 1 and abs(found.time_s - runtime.time()) < 60
    assert [replace(member, expires_s=0) for member in found.peers] == [replace(record, expires_s=0)]
    assert abs(found.peers[0].expires_s - record.expires_s - behind_s) < 1


async def test_members_of_a_large_swarm_are_discovered_through_exchanges(tmp_path: Path) -> None:
    """Each peer reads the record of one other peer only."""
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=10**6))
    swarm.hub.swarm_size = 1000
    swarm.hub.found_by = {"ann": {"ben"}, "ben": {"cat"}, "cat": {"ben"}}
    for name in ("ann", "ben", "cat"):
        swarm.join(name)
    await swarm.train(1, "ann")
    await swarm.until(lambda: {member.peer_id for member in swarm.members("ann").live} == {"ben", "cat"})
    assert swarm.members("ann").count == 999
    await swarm.stop()


async def test_peers_in_training_publish_loss_speed_bandwidth_and_partners(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=10**6))
    for name in ("ann", "ben"):
        swarm.join(name)

    def claims() -> Claims:
        found = member_list.read(tmp_path / "ann" / "swarm.json")
        return found.peers[0].claims if found and found.peers else Claims()

    # The bandwidth is unknown before the first exchanges.
    await swarm.until(lambda: claims().loss is not None and bool(claims().up_bits_per_s))
    found = claims()
    await swarm.stop()
    assert found.loss in [event["loss"] for event in swarm.events("ben", "round")]
    assert found.tokens_per_s and found.tokens_per_s > 0
    assert set(found.partners) <= {"ann"}


# ---------------------------------------------------------------- the file


def test_without_a_valid_file_there_is_no_list(tmp_path: Path) -> None:
    file = tmp_path / "swarm.json"
    assert member_list.read(file) is None
    member_list.write(file, PeerList(1002.0, 1, (BEN,)))
    whole = file.read_text()
    without_time = json.dumps({**json.loads(whole), "time_s": None})
    for text in (whole[:-1], "[]", '{"time_s": 1, "count": 1, "peers": [{}]}', without_time, "[" * 100_000):
        file.write_text(text)
        assert member_list.read(file) is None


async def test_a_swarm_that_seems_small_is_read_completely_even_if_some_members_use_more_keys() -> None:
    hub = MemoryHub(uses_keys=True)
    for number in range(24):
        size = 30.0 if number % 3 == 0 else 18.0
        record = Member("run", f"peer{number}", ("host:1",), 0, 0, hub.now() + 60, swarm_size=size)
        hub.records["run", record.peer_id] = record
    network = MemoryNetwork(hub, "reader")
    network.swarm_size("run").size = 18.0
    assert len({each.peer_id for each in await network.members("run")}) == 24
