"""`peer.net.dht`: nodes find each other's records, despite invalid values, lost bootstraps and failing nodes."""

import asyncio
import math
import os
import random
import socket
import time
from contextlib import closing, suppress
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import psutil
import pytest

from peer.errors import Unreachable
from peer.net import dht as dht_module
from peer.net import hivemind_node
from peer.net.addresses import LOOPBACK, parse_multiaddr, with_key
from peer.net.base import BootstrapFailure, Member, cancel_tasks
from peer.net.dht import KNOWN_FILE, Dht, read_known, sign_record
from peer.net.dht_keys import KEYS_PER_READ, MAX_PER_KEY, key_of
from peer.net.hivemind_import import import_hivemind
from peer.net.hivemind_node import HivemindNode, limit_storage
from peer.net.identity import Identity
from peer.net.obstacles import Obstacle
from peer.net.wire.peer_pb2 import CheckInRequest
from tests.net.discovery import ME, OTHER, StartNode, find_each_other, local, record, wait_for_records, wait_until
from tests.net.lone_node import LoneNode


def node_of(dht: Dht) -> HivemindNode:
    """Return the node of a DHT that is running."""
    assert dht._node is not None
    return dht._node


def count_neighbors(dht: Dht) -> int:
    return 0 if dht._node is None else len(dht._node.neighbors)


async def reserve(start: StartNode, name: str) -> tuple[int, list[str]]:
    """Return the port and the multiaddrs of a node that is not up yet."""
    node = await start(name)
    await node.close()
    return node.port, local(node)


# ---------------------------------------------------------------- stored values


def test_full_node_refuses_new_values_and_renews_existing_ones() -> None:
    storage = import_hivemind("dht.storage").DHTLocalStorage()
    limit_storage(storage, max_values=5, max_per_key=3)
    soon_s = time.time() + 60

    def store(key: str, subkey: str, end_s: float = soon_s) -> bool:
        return bool(storage.store_subkey(key, subkey, b"value", end_s))

    assert [store("a", str(number)) for number in range(4)] == [True, True, True, False]
    assert [store(key, "0") for key in "bcd"] == [True, True, False]
    assert store("a", "0", soon_s + 1)
    assert not store("a", "0", soon_s), "an older value does not change the expiry of a newer one"
    assert storage.get("a").value.get("0").expiration_time == soon_s + 1


async def request_store(
    sender: Dht,
    receiver: Dht,
    value: bytes,
    end_s: float,
    key: str = "run/0",
    subkey: str = OTHER.peer_id,
    packed: bytes | None = None,
) -> bool:
    """Ask a node to store a value without local validation; return whether it did. `packed` is msgpack data."""
    hivemind = hivemind_node.load_hivemind()
    answer = await import_hivemind("dht.protocol").DHTProtocol.call_store(
        node_of(sender)._dht.protocol,
        node_of(receiver)._p2p.peer_id,
        [hivemind.DHTID.generate(key)],
        [hivemind.MSGPackSerializer.dumps(value) if packed is None else packed],
        [end_s],
        [subkey],
    )
    assert answer is not None, "the node did not answer"
    return bool(answer[0])


async def test_a_node_stores_only_valid_records(start: StartNode) -> None:
    receiver = await start("receiver")
    sender = await start("sender", bootstraps=local(receiver))
    member, late = record(OTHER), record(OTHER, life_s=7200)
    signed, end_s = sign_record(member, OTHER), member.expires_s

    async def store(value: bytes = signed, end_s: float = end_s, **options: Any) -> bool:
        return await request_store(sender, receiver, value, end_s, **options)

    assert not await store(signed[:-1] + bytes([signed[-1] ^ 1]))
    assert not await store(subkey=ME.peer_id)
    assert not await store(key="run/1")
    assert not await store(key="other/0")
    assert not await store(end_s=end_s + 100)
    assert not await store(sign_record(late, OTHER), end_s=late.expires_s)
    assert not await store(b"hello")
    assert not await store(bytes(100_000))
    assert not await store(packed=b"\xa5hello")  # a string
    assert not await store(packed=b"\xc7\x01\x50\x00")  # an object
    assert not await store(packed=b"")
    assert await receiver.members("run") == []
    assert await store()
    assert await receiver.members("run") == [member]


def put_into_storage(dht: Dht, member: Member, signed: bytes) -> None:
    """Insert a value under a member's key into a node's storage, bypassing validation."""
    hivemind = hivemind_node.load_hivemind()
    key, value = (
        hivemind.DHTID.generate(f"run/{key_of(member.peer_id, member.swarm_size)}"),
        hivemind.MSGPackSerializer.dumps(signed),
    )
    node_of(dht)._dht.protocol.storage.store_subkey(key, member.peer_id, value, member.expires_s)


async def test_a_forged_record_from_another_node_is_ignored(start: StartNode) -> None:
    honest = await start("honest")
    dishonest = await start("dishonest", bootstraps=local(honest))
    true = record(ME)
    forged = replace(record(ME, life_s=310, host="203.0.113.66:1"), round=9)
    assert await honest.publish(sign_record(true, ME))
    put_into_storage(dishonest, forged, sign_record(replace(forged, peer_id=OTHER.peer_id), OTHER))
    assert await honest.members("run") == [true]


async def test_false_expiry_does_not_hide_records(start: StartNode) -> None:
    honest = await start("honest")
    dishonest = await start("dishonest", bootstraps=local(honest))
    reader = await start("reader", bootstraps=[*local(honest), *local(dishonest)])
    true = record(ME)
    put_into_storage(honest, true, sign_record(true, ME))
    storage = node_of(dishonest)._dht.protocol.storage
    nothing = import_hivemind("dht.storage").DictionaryDHTValue()
    storage.get = lambda key: import_hivemind("utils.timed_storage").ValueWithExpiration(nothing, math.inf)
    for _ in range(8):  # either node may answer first
        assert await reader.members("run") == [true]


async def test_node_with_an_invalid_id_is_ignored(start: StartNode) -> None:
    honest, dishonest = await start("honest"), await start("dishonest")
    node_of(dishonest)._dht.protocol.node_info.node_id = b"\xff" * 21
    assert not await node_of(honest).connect(parse_multiaddr(local(dishonest)[0]), 10.0)


async def test_a_request_for_too_many_keys_is_refused(start: StartNode) -> None:
    receiver = await start("receiver")
    sender = await start("sender", bootstraps=local(receiver))
    protocol = node_of(sender)._dht.protocol
    stub = protocol.get_stub(node_of(receiver)._p2p.peer_id)
    request = import_hivemind("dht.protocol").dht_pb2.FindRequest(keys=[bytes(20)] * 64, peer=protocol.node_info)
    assert len((await stub.rpc_find(request, timeout=10.0)).results) == 64
    request.keys.append(bytes(20))
    with pytest.raises(Exception, match=r"65 keys.*64"):
        await stub.rpc_find(request, timeout=10.0)


async def test_burst_of_new_nodes_does_not_trigger_repeated_storage_scans(start: StartNode) -> None:
    protocol, searches = node_of(await start("full"))._dht.protocol, 0

    def search_slowly() -> list[Any]:
        nonlocal searches
        searches += 1
        time.sleep(2 * hivemind_node.HANDOVER_S)  # so the next scan is due in 10 s
        return []

    storage = protocol.storage
    storage.items = search_slowly
    ids = import_hivemind("dht.routing").DHTID
    for number in range(5):
        await protocol.update_routing_table(ids(number), protocol.p2p.peer_id)
    assert searches == 1
    assert protocol.storage is storage
    assert len(protocol.routing_table.uid_to_peer_id) == 5


async def test_a_record_is_published_although_a_full_node_refuses_it(start: StartNode) -> None:
    full = await start("full")
    node_of(full)._dht.protocol.storage.store_subkey = lambda *_: False
    sender = await start("sender", bootstraps=local(full))
    assert count_neighbors(sender) == 1
    assert await sender.publish(sign_record(record(OTHER), OTHER))


async def test_an_old_record_cannot_undo_a_withdrawal(start: StartNode) -> None:
    receiver = await start("receiver")
    sender = await start("sender", bootstraps=local(receiver))
    old = record(OTHER)
    signed = sign_record(old, OTHER)
    await receiver.publish(signed)
    await receiver.publish(sign_record(replace(old, addresses=(), expires_s=old.expires_s + 0.001), OTHER))
    assert [member.addresses for member in await receiver.members("run")] == [()]
    assert not await request_store(sender, receiver, signed, old.expires_s)
    assert [member.addresses for member in await receiver.members("run")] == [()]


async def test_in_a_small_swarm_missing_records_are_found_on_another_node(start: StartNode) -> None:
    a = await start("a")
    b = await start("b", bootstraps=local(a))
    for node, identity in ((a, ME), (b, OTHER)):
        member = record(identity)
        put_into_storage(node, member, sign_record(member, identity))
    for node, everyone in product((a, b), (False, True)):
        assert {member.peer_id for member in await node.members("run", everyone)} == {ME.peer_id, OTHER.peer_id}


async def test_a_large_swarm_is_read_as_a_random_sample_and_its_size_estimated(start: StartNode) -> None:
    a = await start("a")
    identities = [Identity(random.Random(number).randbytes(32)) for number in range(300)]
    for identity in identities:
        member = replace(record(identity), swarm_size=300)
        put_into_storage(a, member, sign_record(member, identity))
    sample = await a.members("run")
    assert 0 < len(sample) <= KEYS_PER_READ * MAX_PER_KEY
    assert {member.peer_id for member in await a.members("run", everyone=True)} == {each.peer_id for each in identities}
    found = set[str]()
    while len(found) < 290:  # every key is read in turn
        found |= {member.peer_id for member in await a.members("run")}
    assert 200 < a.swarm_size("run").size < 400


# ---------------------------------------------------------------- lost bootstraps


async def test_a_node_without_its_bootstrap_starts_alone_and_joins_when_it_appears(start: StartNode) -> None:
    port, addresses = await reserve(start, "a")
    b = await start("b", bootstraps=addresses, retry_s=0.1)
    assert b.is_isolated
    member = record(ME)
    assert await b.publish(sign_record(member, ME)), "alone, it is a swarm of its own"
    assert await b.members("run") == [member]
    a = await start("a", port=port)
    await wait_for_records([a], member)
    assert not b.is_isolated


async def test_a_node_finds_its_swarm_again_without_the_bootstrap(start: StartNode) -> None:
    a = await start("a")
    b = await start("b", bootstraps=local(a))
    c = await start("c", bootstraps=local(a))
    member = record(ME)
    assert await b.publish(sign_record(member, ME))
    await wait_for_records([c], member)
    await c.close()
    await a.close()
    c = await start("c", bootstraps=local(a))
    assert not c.is_isolated
    await wait_for_records([c], member)


async def test_a_bootstrap_address_with_another_identity_is_reported_while_it_answers(start: StartNode) -> None:
    port, addresses = await reserve(start, "a")
    other = await start("other", port=port)
    b = await start("b", bootstraps=addresses[:1], retry_s=0.1)
    assert b.bootstrap_failures == (BootstrapFailure(addresses[0], Obstacle.OTHER_KEY),)
    await other.close()
    await wait_until(lambda: b.bootstrap_failures == (BootstrapFailure(addresses[0], Obstacle.REFUSED),))


@pytest.mark.realtime
async def test_the_loss_of_large_packets_is_known_at_the_start_even_if_the_node_is_far_away(start: StartNode) -> None:
    async def reject_all_but_handshakes(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            is_handshake = await reader.read(1) == b"\x16"
            await (reader.read() if is_handshake else asyncio.sleep(0.5))

    port, addresses = await reserve(start, "a")
    with closing(await asyncio.start_server(reject_all_but_handshakes, LOOPBACK, port)):
        b = await start("b", bootstraps=addresses[:1])
        assert b.bootstrap_failures == (BootstrapFailure(addresses[0], Obstacle.LARGE_PACKETS),)


async def test_a_dismissed_auxiliary_peer_is_no_longer_dialed_even_if_the_link_names_it(tmp_path: Path) -> None:
    public, linked, other = (
        parse_multiaddr(f"/ip4/127.0.0.1/tcp/1/p2p/{Identity.generate().dht_id}") for _ in range(3)
    )
    node = LoneNode(tmp_path, [str(linked), str(public)])
    node.set_auxiliaries([linked, other], [])
    assert node.bootstraps == [linked, public, other]
    node.set_auxiliaries([], [linked, other])
    assert node.bootstraps == [public]


async def test_a_node_does_not_count_as_its_own_bootstrap(start: StartNode) -> None:
    port, addresses = await reserve(start, "a")
    a = await start("a", port=port, bootstraps=addresses)
    assert not a.is_isolated


async def test_invalid_cached_addresses_are_ignored(start: StartNode, tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / KNOWN_FILE).write_bytes(b"nonsense\n\xff\xfe\n/ip4/127.0.0.1/tcp/1/p2p/Qm" + b"1" * 44)
    a = await start("a")
    assert not a.is_isolated


async def test_two_swarms_merge_as_soon_as_any_node_knows_both(start: StartNode) -> None:
    a, b = await start("a"), await start("b")
    c, d = await start("c", bootstraps=local(a)), await start("d", bootstraps=local(b))
    await wait_until(lambda: find_each_other([a, c]))
    await wait_until(lambda: find_each_other([b, d]))
    e = await start("e", bootstraps=[*local(a), *local(b)])
    await wait_until(lambda: find_each_other([a, b, c, d, e]))


@pytest.mark.realtime
async def test_bootstrap_that_returns_with_its_own_swarm_is_found(start: StartNode) -> None:
    port, missing = await reserve(start, "b")
    a = await start("a")
    c = await start("c", bootstraps=[*local(a), *missing], retry_s=0.2)
    await wait_until(lambda: find_each_other([a, c]))
    assert not c.is_isolated
    b = await start("b", port=port)
    d = await start("d", bootstraps=missing)
    await wait_until(lambda: find_each_other([a, b, c, d]))


@pytest.mark.realtime
async def test_two_halves_without_a_bootstrap_find_each_other_after_a_partition(
    start: StartNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dht_module, "MAX_RETRY_S", 0.5)
    a = await start("a")
    b = await start("b", bootstraps=local(a))
    c = await start("c", bootstraps=local(a))

    def is_remembered() -> bool:
        known = [" ".join(read_known(tmp_path / name / KNOWN_FILE)) for name in ("a", "b")]
        return all(f"/{c.port}/" in each for each in known)

    await wait_until(is_remembered)
    await c.close()

    async def is_forgotten() -> bool:
        await find_each_other([a, b])
        return count_neighbors(a) == count_neighbors(b) == 1

    await wait_until(is_forgotten)
    (tmp_path / "c" / KNOWN_FILE).unlink()  # so the others have to find it
    c = await start("c", port=c.port)
    d = await start("d", bootstraps=local(c))
    await wait_until(lambda: find_each_other([a, b, c, d]))


@pytest.mark.realtime
async def test_eight_nodes_started_concurrently_form_one_swarm(start: StartNode) -> None:
    reserved = [await reserve(start, name) for name in ("0", "1")]
    ports = [port for port, _ in reserved] + [0] * 6
    bootstraps = [text for _, addresses in reserved for text in addresses]
    nodes = await asyncio.gather(
        *(start(str(name), bootstraps=bootstraps, port=port, retry_s=0.5) for name, port in enumerate(ports))
    )
    await wait_until(lambda: find_each_other(nodes))


@pytest.mark.realtime
async def test_a_node_is_found_through_a_record_that_names_it(start: StartNode) -> None:
    a, apart = await start("a"), await start("apart")
    b = await start("b", bootstraps=local(a), retry_s=0.2)
    member = replace(record(ME), node=local(apart)[0])
    assert await a.publish(sign_record(member, ME))
    await wait_for_records([b, apart], member)


# ---------------------------------------------------------------- failing nodes


async def test_a_connection_outlives_a_call_that_is_cancelled(start: StartNode) -> None:
    a, b = await start("a"), await start("b")
    b.transport.add_address(parse_multiaddr(local(a)[0]).peer)
    assert await node_of(b).check_in(node_of(a).key, CheckInRequest(), 0.0) is None
    await wait_until(lambda: b.transport.connection_to(a.transport.public_key) is not None)


async def test_cancelled_calls_leave_only_a_bounded_number_of_dials(
    start: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.net.dht_transport.MAX_DIALS", 8)
    monkeypatch.setattr("peer.net.dht_transport.MAX_CONNECTING", 16)
    a = await start("a")
    b = await start("b", bootstraps=local(a))
    await b.transport._disconnect(a.transport.public_key)
    with socket.create_server((LOOPBACK, 0), backlog=0) as silent:
        files, tasks = psutil.Process().num_fds(), len(asyncio.all_tasks())
        for public_key in [os.urandom(32) for _ in range(100)] * 3:
            b.transport.add_address(with_key(public_key, f"{LOOPBACK}:{silent.getsockname()[1]}"))
            with suppress(TimeoutError, Unreachable):
                await asyncio.wait_for(b.transport.call(public_key, "ping", b""), 0.001)
        assert psutil.Process().num_fds() - files < 30 and len(asyncio.all_tasks()) - tasks < 100
        assert await node_of(b).ping(node_of(a).key)


@pytest.mark.parametrize(("method", "payload"), [("close", b""), ("DHTProtocol.rpc_store", b"\xff")])
async def test_a_malformed_call_is_refused(start: StartNode, method: str, payload: bytes) -> None:
    a = await start("a")
    b = await start("b", bootstraps=local(a))
    with pytest.raises(Unreachable):
        await b.transport.call(a.transport.public_key, method, payload)
    assert await find_each_other([a, b])


async def test_a_node_cannot_replace_the_address_of_another_one(start: StartNode) -> None:
    a = await start("a")
    b, eve = await start("b", bootstraps=local(a)), await start("eve", bootstraps=local(a))
    lies = [b.transport.server.address(port=port) for port in range(1, 9)]
    eve.transport.list_own_addresses = lambda: lies
    assert await node_of(eve).ping(node_of(a).key)
    for lie in lies:  # as if they had come in a response
        a.transport.add_address(lie)
    assert a.transport.addresses_of(b.transport.public_key) == [b.transport.server.address()]
    assert await node_of(a).ping(node_of(b).key)


@pytest.mark.realtime
async def test_hung_neighbors_are_forgotten_and_not_advertised(
    start: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.net.dht.PING_S", 1.0)
    first = await start("first")
    hung = [await start(f"hung{number}", bootstraps=local(first)) for number in range(3)]
    alive = await start("alive", bootstraps=local(first))
    for dht in hung:
        await cancel_tasks(dht._tasks)
        dht.transport.answer = lambda *_: asyncio.Future()
    await wait_until(lambda: count_neighbors(first) == count_neighbors(alive) == 1)
    late = await start("late", bootstraps=local(first))
    assert count_neighbors(late) == 2
    await wait_until(lambda: find_each_other([first, alive, late]))


async def test_a_cancellation_that_arrives_together_with_an_answer_is_not_lost(
    start: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = await start("a")

    async def answer(*_: object) -> bytes:
        pinging.cancel()
        return b""

    monkeypatch.setattr(a.transport, "call", answer)
    pinging = asyncio.create_task(node_of(a).ping(OTHER.dht_id))
    await asyncio.wait({pinging})
    assert pinging.cancelled()


async def test_a_closed_node_publishes_nothing(start: StartNode) -> None:
    a = await start("a")
    await a.close()
    assert not await a.publish(sign_record(record(ME), ME))
