"""`peer.run.amendment_store`: peers follow the newest amendment that the run's organizer has signed."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from peer.errors import ProtocolError, Unreachable
from peer.lm.manifest import Manifest
from peer.monitoring.status import read_status
from peer.net.base import DIAL_S, IncomingStream, Stream
from peer.net.grpc_transport import MAX_INCOMING_MESSAGE_BYTES
from peer.net.identity import Identity, peer_id_of
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.records.member import Member
from peer.net.wire.peer_pb2 import AmendmentUpdate, Message
from peer.run.access import MAX_BLOCKED, MAX_INVITED, AccessList
from peer.run.amendment import Amendment, signed_content
from peer.run.amendment_store import ANSWER_TIMEOUT_S, COMPARE_S, AmendmentStore
from peer.system.home import Home
from tests.statesync.fake_donor import start_client
from tests.support.memory_swarm import MemorySwarm, tiny_run

pytestmark = pytest.mark.virtual

ORGANIZER, IMPOSTOR = Identity(bytes(32)), Identity(bytes([9]) * 32)
ANN, BEN, CAT = (Identity(bytes([number]) * 32).peer_id for number in (1, 2, 3))


def organized_run(name: str = "ours") -> Manifest:
    return tiny_run(rounds=1_000_000, name=name).sign(ORGANIZER)


def new_list(run: Manifest, version: int, *peers: str, file: Path | None = None) -> AmendmentStore:
    """Return a signed access list that blocks `peers`. `file` is where it is stored."""
    access = AmendmentStore(run, file)
    access.sign(Amendment(version, AccessList(frozenset(peers))), ORGANIZER)
    access.save()
    return access


def signed(run: Manifest, version: int, *peers: str, by: Identity = ORGANIZER, terms: bytes = b"{}") -> AmendmentUpdate:
    update = Amendment(version, AccessList(frozenset(peers))).to_wire()
    update.terms = terms
    update.signature = by.sign(signed_content(run.run_id, update))
    return update


async def publish(hub: MemoryHub, access: AmendmentStore) -> None:
    """Publish an access list as an organizer that disconnects immediately."""
    network = await start_client(hub, "organizer")
    assert await access.synchronize(network)
    await network.close()


async def serve_list(hub: MemoryHub, name: str, run: Manifest, access: AmendmentStore) -> MemoryNetwork:
    """Start a peer that only synchronizes its access list."""

    async def serve(stream: IncomingStream) -> None:
        message = await stream.receive(ANSWER_TIMEOUT_S)
        if message is not None:
            await access.serve(stream, message.amendment_request)

    network = MemoryNetwork(hub, name)
    await network.start(serve)
    assert await network.publish(
        Member(run.run_id, name, network.addresses, 0, 0, network.now() + 60, ticket=run.ticket(name))
    )
    return network


@pytest.mark.slow
async def test_a_blocked_peer_pauses_with_the_reason_until_it_is_unblocked(tmp_path: Path) -> None:
    run = organized_run()
    swarm = MemorySwarm(tmp_path, run)
    for name in (ANN, BEN):
        swarm.join(name)
    await swarm.until(lambda: all(swarm.events(name, "exchange") for name in (ANN, BEN)))

    await publish(swarm.hub, new_list(run, 1, BEN))
    await swarm.until(lambda: bool(swarm.events(BEN, "pause")))
    assert swarm.events(BEN, "pause")[0]["reason"] == "blocked"
    paused = read_status(Home(tmp_path / BEN)).paused
    assert paused is not None and "is blocked" in paused.detail
    await swarm.until(lambda: not swarm.members(ANN).live)
    exchanges, rounds = len(swarm.events(ANN, "exchange")), len(swarm.events(ANN, "round"))
    await swarm.until(lambda: len(swarm.events(ANN, "round")) > rounds + 5)
    assert len(swarm.events(ANN, "exchange")) == exchanges

    await publish(swarm.hub, new_list(run, 2))
    await swarm.until(lambda: bool(swarm.events(BEN, "resume") and swarm.members(ANN).live))
    await swarm.stop()


async def test_older_or_foreign_access_list_is_refused_even_after_a_restart(tmp_path: Path) -> None:
    run, other_run = organized_run(), organized_run("other")
    new_list(run, 5, BEN, file=tmp_path / "list")
    older, newer = signed(run, 4), signed(run, 6, CAT)
    moved = AmendmentUpdate(version=7, peers=newer.peers, terms=newer.terms, signature=newer.signature)
    edited = AmendmentUpdate(version=6, peers=newer.peers, terms=b'{"rounds":1}', signature=newer.signature)
    emptied = AmendmentUpdate(version=6, terms=newer.terms, signature=newer.signature)
    foreign = [edited, emptied, signed(run, 6, CAT, by=IMPOSTOR), signed(other_run, 6, CAT), moved]
    access = AmendmentStore(run, tmp_path / "list")
    assert not any(map(access.merge, [older, signed(run, 5), *foreign]))
    assert access.current == Amendment(5, AccessList(frozenset({BEN})))
    assert access.merge(newer) and access.current == Amendment(6, AccessList(frozenset({CAT})))


@pytest.mark.parametrize(
    "terms",
    [
        *(b"", b"[]", b'{"rounds":0}', b'{"rounds":1000000001}', b'{"lr":NaN}', b'{"lr":11}'),
        b'{"decay":{"start":1,"end":2,"factor":1.5}}',
        b'{"rollback":{"generation":1,"round":1,"sha256":"../x"}}',
        b'{"access":{"invited":{"' + b"a" * 32 + b'":"a\\u001b[2J"}}}',
    ],
)
def test_signed_terms_out_of_bounds_are_ignored(terms: bytes) -> None:
    run = organized_run()
    assert not AmendmentStore(run).merge(signed(run, 1, terms=terms))


@pytest.mark.parametrize("damage", [b"", b"\xff", b"x" * 100, b"{", b'{"format": 2}', b'{"format": 2, "version": []}'])
def test_corrupted_file_is_ignored(tmp_path: Path, damage: bytes) -> None:
    (tmp_path / "list").write_bytes(damage)
    assert AmendmentStore(organized_run(), tmp_path / "list").current == Amendment()


async def test_daemon_picks_up_an_access_list_changed_in_its_home(tmp_path: Path) -> None:
    run, network = organized_run(), await start_client(MemoryHub(), "ann")
    of_daemon = AmendmentStore(run, tmp_path / "list")
    assert not await of_daemon.refresh(network) and of_daemon.check(ANN) is None
    new_list(run, 5, ANN, file=tmp_path / "list")
    assert await of_daemon.refresh(network) and of_daemon.check(ANN) is not None


async def test_outdated_peer_receives_the_newer_access_list(tmp_path: Path) -> None:
    run, hub = organized_run(), MemoryHub()
    served, own = new_list(run, 2, BEN), AmendmentStore(run, tmp_path / "list")
    network = await serve_list(hub, "ben", run, served), await start_client(hub, "ann")
    assert await own.refresh(network[1]) and own.current == served.current
    assert AmendmentStore(run, tmp_path / "list").current == served.current
    own.sign(Amendment(3, AccessList(frozenset({CAT}))), ORGANIZER)
    assert await own.synchronize(network[1]) and served.current == own.current


async def test_vanished_members_do_not_delay_a_refresh() -> None:
    class Joiner(MemoryNetwork):
        async def dial(self, address: str, timeout_s: float) -> Stream:
            if address.startswith("gone"):
                await asyncio.sleep(timeout_s)
                raise Unreachable("no answer")
            return await super().dial(address, timeout_s)

    run, hub = organized_run(), MemoryHub()
    for name in ("ben", *(f"gone{number}" for number in range(24))):
        await serve_list(hub, name, run, new_list(run, 2))
    network = Joiner(hub, "ann")
    await network.start(lambda stream: stream.close())
    for _ in range(5):
        async with asyncio.timeout(DIAL_S / 2):
            assert await AmendmentStore(run).refresh(network)


async def test_excluded_peers_cannot_use_up_the_uplink_by_asking_for_the_amendment() -> None:
    run, hub = organized_run(), MemoryHub()
    blocked = [peer_id_of(number.to_bytes(4)) for number in range(MAX_BLOCKED)]
    ben = await serve_list(hub, "ben", run, new_list(run, 2, *blocked))
    for peer_id in blocked[:20]:
        asking = AmendmentStore(run)
        await asking.refresh(await start_client(hub, peer_id))
    assert 0 < ben.sent_bytes < 3e6  # One answer has 0.4 MB.
    assert await AmendmentStore(run).refresh(await start_client(hub, "ann"))


class MalformedStream:
    """A stream to a peer whose answers are malformed."""

    async def send(self, message: Message, timeout_s: float) -> None: ...

    async def receive(self, timeout_s: float) -> Message:
        raise ProtocolError("malformed", "the bytes are no message")

    async def close(self) -> None: ...


async def test_a_malformed_answer_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    run, hub = organized_run(), MemoryHub()
    await serve_list(hub, "ben", run, new_list(run, 2))
    network, own = await start_client(hub, "ann"), AmendmentStore(run)

    async def dial(address: str, timeout_s: float) -> MalformedStream:
        return MalformedStream()

    monkeypatch.setattr(network, "dial", dial)
    assert not await own.refresh(network)


async def test_change_propagates_from_one_peer_to_all(tmp_path: Path) -> None:
    run, hub = organized_run(), MemoryHub()
    lists = [new_list(run, 1) for _ in range(20)]
    told: list[AmendmentStore] = []
    async with asyncio.TaskGroup() as group:
        tasks = []
        for number, access in enumerate(lists):
            network = await serve_list(hub, str(number), run, access)
            tasks.append(group.create_task(access.follow(network, tuple, partial(told.append, access))))
        lists[0].sign(Amendment(2, AccessList(frozenset({BEN}))), ORGANIZER)
        async with asyncio.timeout(5 * COMPARE_S):
            while {access.current.version for access in told} != {2} or len({*map(id, told)}) < len(lists):
                await asyncio.sleep(1)
        for task in tasks:
            task.cancel()


def test_the_longest_access_list_fits_in_a_request_and_is_read_back(tmp_path: Path) -> None:
    ids = [peer_id_of(number.to_bytes(4)) for number in range(MAX_BLOCKED)]
    longest = Amendment(1, AccessList(frozenset(ids), dict.fromkeys(ids[:MAX_INVITED], "\U00020000" * 64), True))
    store = AmendmentStore(organized_run(), tmp_path / "list")
    assert store.sign(longest, ORGANIZER)
    store.save()
    assert longest.to_wire().ByteSize() < MAX_INCOMING_MESSAGE_BYTES - 200
    assert AmendmentStore(organized_run(), tmp_path / "list").current == longest


def test_unsigned_padding_is_not_stored(tmp_path: Path) -> None:
    run, file = organized_run(), tmp_path / "amendment"
    genuine, store = signed(run, 1, ANN).SerializeToString(), AmendmentStore(run, file)
    unknown_field = b"\xfa\x7f\x64" + bytes(100)
    assert store.merge(AmendmentUpdate.FromString(genuine + unknown_field))
    store.save()
    unpadded = AmendmentStore(run, tmp_path / "unpadded")
    assert unpadded.merge(AmendmentUpdate.FromString(genuine))
    unpadded.save()
    assert file.read_bytes() == (tmp_path / "unpadded").read_bytes()
