"""`peer.net.records.archive`: a bootstrap node remembers the last record of each member."""

import time
from dataclasses import replace

import pytest

from peer.net.dht import sign_record
from peer.net.dht_time import DhtClock
from peer.net.records.archive import MAX_FOUND, MAX_RECORDS, MAX_RECORDS_PER_RUN, RecordArchive
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary
from peer.progress.stage import Stage
from peer.run.access import MAX_INVITED
from tests.net.discovery import ME, OTHER, StartNode, local, record

ANN = Member("run", "ann", (), 5, 0, 100.0)


@pytest.mark.parametrize(("runs", "limit"), [(1, MAX_RECORDS_PER_RUN), (100, MAX_RECORDS)])
def test_a_flood_displaces_nobody_and_its_room_is_freed_once_it_is_excluded(runs: int, limit: int) -> None:
    is_open = True
    archive = RecordArchive(lambda each: is_open or not each.peer_id.startswith("eve"))
    archive.add(ANN)
    for number in range(2 * limit):
        archive.add(Member("run" + "s" * (number % runs), f"eve{number}", (), 10**6, 0, 300.0))
    later = replace(ANN, round=6, expires_s=200.0)
    archive.add(later)
    archive.add(ANN)  # a replay
    assert len(list(archive)) == limit
    is_open = False
    archive.prune()
    archive.add(ben := replace(ANN, peer_id="ben"))
    assert archive.find("run") == [later, ben]


@pytest.mark.parametrize("identities", [MAX_INVITED, 2 * MAX_RECORDS_PER_RUN])
def test_the_final_model_is_found_however_many_members_a_run_has_had(identities: int) -> None:
    archive = RecordArchive(lambda _: True)
    for number in range(identities - 1):
        archive.add(Member("run", str(number), (), 1, 0, 200.0 + number))
    archive.add(final := ANN.with_summary(StateSummary(5, stage=Stage.FINAL)))
    assert len(list(archive)) >= MAX_INVITED
    archive.prune()
    assert final in archive.find("run") and len(archive.find("run")) == MAX_FOUND


@pytest.mark.slow
async def test_a_members_record_survives_a_restart_of_the_node_and_lasts_two_weeks(start: StartNode) -> None:
    node = await start("node", is_member=lambda each: each.peer_id == ME.peer_id)
    for identity in (ME, OTHER):
        sender = await start(identity.peer_id, bootstraps=local(node))
        await sender.archive(sign_record(record(identity), identity))
        await sender.close()
    await node.close()
    days = 13
    node = await start("node", clock=DhtClock(lambda: time.time() + days * 86_400))
    reader = await start("reader", bootstraps=local(node))
    assert [each.peer_id for each in await reader.last_records("run")] == [ME.peer_id]
    days = 15
    assert await reader.last_records("run") == []
