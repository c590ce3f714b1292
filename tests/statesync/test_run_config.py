"""`peer.statesync.run_config`: any peer serves the run's definition, and forged definitions are refused."""

import asyncio
import hashlib
import json
from dataclasses import replace
from pathlib import Path

import pytest

from peer.errors import ConfigError, Unreachable
from peer.lm.manifest import Manifest
from peer.lm.models import tokenizer
from peer.net.base import IncomingStream, Serve
from peer.net.identity import Identity
from peer.net.join_link import JoinLink
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.records.member import Member
from peer.net.tickets import make_ticket
from peer.net.wire.peer_pb2 import Fragment, Message
from peer.statesync.run_config import MAX_READERS, RunConfigServer, fetch_run_config, parse_run_config
from peer.system import runtime, toml
from tests.statesync.fake_donor import refuse_calls, start_client

pytestmark = pytest.mark.virtual

PRESET = Manifest.preset("gpt-nano")
ORGANIZER = Identity(bytes(32))


async def start_peer(hub: MemoryHub, name: str, link: JoinLink, serve: Serve) -> None:
    network = MemoryNetwork(hub, name)
    await network.start(serve)
    ticket = make_ticket(link.secret, name)
    assert await network.publish(
        Member(link.run_id, name, network.addresses, 0, 0, runtime.time() + 3600, ticket=ticket)
    )


def serve_with(server: RunConfigServer) -> Serve:
    async def serve(stream: IncomingStream) -> None:
        if (message := await stream.receive(20)) is None:  # The caller has only checked that this peer is there.
            return
        await server.serve(stream, message.run_request)

    return serve


def serve_text(text: bytes) -> Serve:
    async def serve(stream: IncomingStream) -> None:
        await stream.receive(20)
        await stream.send(Message(fragment=Fragment(payload=text)), 20)

    return serve


async def fetch(hub: MemoryHub, link: JoinLink, folder: Path, search_s: float = 60.0) -> Manifest:
    return await fetch_run_config(await start_client(hub, "new"), link, Manifest, folder, search_s)


@pytest.mark.parametrize(
    "run",
    [
        PRESET.with_optimizer("lordo"),
        replace(Manifest.preset("gpt-125m"), init_hash="cd" * 32).sign(ORGANIZER),
        replace(PRESET, config=PRESET.config | {"n_layer": 1}, model="gpt2"),
    ],
    ids=["lordo", "organized", "config"],
)
async def test_a_fetched_definition_equals_the_served_run(run: Manifest, tmp_path: Path) -> None:
    hub = MemoryHub()
    await start_peer(hub, "ann", run.link(), serve_with(RunConfigServer(run)))
    assert await fetch(hub, run.link(), tmp_path) == run


@pytest.mark.parametrize("text", [b"", b"[]", b"{}", b'{"config": 1, "tokenizer": "bytes"}', b"[" * 100_000])
def test_unknown_format_is_refused_with_advice(text: bytes) -> None:
    with pytest.raises(ConfigError, match="format unknown to"):
        parse_run_config(text)


async def test_the_runs_own_tokenizer_is_served_too(tmp_path: Path) -> None:
    tokenizer.load_tokenizer("bytes").save(tmp_path / "home")
    (tmp_path / "home" / "chat_template.jinja").write_text("{{ messages }}")
    run, hub = replace(PRESET, tokenizer=str(tmp_path / "home" / tokenizer.FILE)), MemoryHub()
    await start_peer(hub, "ann", run.link(), serve_with(RunConfigServer(run)))
    found = await fetch(hub, run.link(), tmp_path)
    assert found.run_id == run.run_id
    assert found.tokenizer == str(tmp_path / "ann" / tokenizer.FILE)
    assert (tmp_path / "ann" / tokenizer.SETTINGS).is_file()
    assert (tmp_path / "ann" / "chat_template.jinja").read_text() == "{{ messages }}"
    with pytest.raises(ConfigError, match="this machine cannot write"):  # which is not blamed on the peer
        await fetch(hub, run.link(), tmp_path / "missing")


async def test_dishonest_and_dead_peers_are_skipped(tmp_path: Path) -> None:
    hub, other = MemoryHub(), replace(PRESET, seed=1)
    await start_peer(hub, "dead", PRESET.link(), refuse_calls)
    hub.kill("dead")
    await start_peer(hub, "false", PRESET.link(), serve_text(other.canonical().encode()))
    await start_peer(hub, "flood", PRESET.link(), serve_text(bytes(toml.LIMIT_BYTES + 1)))
    await start_peer(hub, "empty", PRESET.link(), serve_text(b""))
    await start_peer(hub, "stray", PRESET.link(), serve_with(RunConfigServer(other)))
    with pytest.raises(Unreachable, match=f"{PRESET.run_id}.*definition"):
        await fetch(hub, PRESET.link(), tmp_path, search_s=0.5)
    await start_peer(hub, "true", PRESET.link(), serve_with(RunConfigServer(PRESET)))
    assert await fetch(hub, PRESET.link(), tmp_path) == PRESET


async def test_a_run_without_its_organizers_signature_is_refused(tmp_path: Path) -> None:
    hub, signed = MemoryHub(), PRESET.sign(ORGANIZER)
    stolen = replace(signed, name="stolen")
    for name, run in (("none", replace(stolen, signature="")), ("copied", stolen), ("ann", signed)):
        await start_peer(hub, name, run.link(), serve_with(RunConfigServer(run)))
    with pytest.raises(Unreachable, match="not signed"):
        await fetch(hub, stolen.link(), tmp_path, search_s=0.5)
    assert await fetch(hub, signed.link(), tmp_path) == signed


async def test_many_streams_of_one_reader_count_once(tmp_path: Path) -> None:
    hub, server = MemoryHub(), RunConfigServer(PRESET)
    await start_peer(hub, "ann", PRESET.link(), serve_with(server))
    server._readers += ["eve"] * MAX_READERS
    assert await fetch(hub, PRESET.link(), tmp_path) == PRESET
    server._readers += [f"ben{number}" for number in range(MAX_READERS - 1)]
    with pytest.raises(Unreachable, match="busy serving the run's definition"):
        await fetch(hub, PRESET.link(), tmp_path, search_s=0.1)


async def test_run_that_needs_another_version_ends_the_search_with_advice(tmp_path: Path) -> None:
    text = json.dumps(json.loads(PRESET.canonical()) | {"version": 2}).encode()
    run_id, hub = hashlib.sha256(text).hexdigest()[:32], MemoryHub()
    await start_peer(hub, "ann", JoinLink(run_id), serve_text(text))
    with pytest.raises(ConfigError, match=r"version 2.*unknown"):
        await fetch(hub, JoinLink(run_id), tmp_path)


async def test_a_slow_peer_does_not_use_up_the_search(tmp_path: Path) -> None:
    hub = MemoryHub()
    for name in ("eve", "mal", "oscar"):
        await start_peer(hub, name, PRESET.link(), lambda stream: asyncio.sleep(19))
    await start_peer(hub, "ann", PRESET.link(), serve_with(RunConfigServer(PRESET)))
    for _ in range(5):  # the peers are asked in random order
        assert await fetch(hub, PRESET.link(), tmp_path, search_s=10) == PRESET


async def test_peer_that_trickles_bytes_is_skipped(tmp_path: Path) -> None:
    async def trickle(stream: IncomingStream) -> None:
        for byte in PRESET.canonical().encode():
            await stream.send(Message(fragment=Fragment(payload=bytes([byte]))), 20)
        await stream.receive(20)

    hub = MemoryHub()
    await start_peer(hub, "eve", PRESET.link(), trickle)
    with pytest.raises(Unreachable, match="incomplete fragment"):
        await fetch(hub, PRESET.link(), tmp_path, search_s=0.1)


async def test_a_joiner_waits_for_a_member_to_come_online(tmp_path: Path) -> None:
    hub = MemoryHub()
    network = await start_client(hub, "new")
    fetching = asyncio.create_task(fetch_run_config(network, PRESET.link(), Manifest, tmp_path, waits=True))
    await asyncio.sleep(3600)
    await start_peer(hub, "ann", PRESET.link(), serve_with(RunConfigServer(PRESET)))
    assert await fetching == PRESET
