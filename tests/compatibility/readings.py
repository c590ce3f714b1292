"""What today's code makes of a recording.

A *reading* gives recorded data to the code that would receive it, and describes the result as JSON. The recorder saves
the readings of its own version, and the test expects the same from today's. Readings leave out timing and wording.
"""

import asyncio
import hashlib
import json
import shutil
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from cryptography import x509
from google.protobuf.json_format import MessageToDict

from peer.averaging.delta import Delta, SlicedModel
from peer.averaging.protocol import ExchangeProtocol
from peer.averaging.slices import partition
from peer.lm.daemon.config import Config, options_to_remember
from peer.lm.daemon.startup import open_run
from peer.lm.manifest import Manifest
from peer.lm.models.configs import preset_names
from peer.monitoring.status import read_status
from peer.net.base import IncomingStream, Member
from peer.net.dht import dht_key, open_record, sign_record
from peer.net.dht_keys import key_of
from peer.net.hivemind_node import CHECK_IN
from peer.net.identity import Identity, issue_certificate, root_certificate, signer_of
from peer.net.join_link import JoinLink
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.wire.peer_pb2 import DESCRIPTOR, AmendmentUpdate, Message
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.fingerprinting import project_normalized, project_parameters
from peer.replica.state import State, Tensors, hash_model, hash_tensors, shapes_of
from peer.run.amendment import Amendment, signed_content
from peer.run.amendment_store import AmendmentStore
from peer.run.invitations import invite
from peer.run.organizer import organizer_key
from peer.statesync.blocks import BlockLayout
from peer.statesync.download import Download
from peer.statesync.run_config import fetch_run_config
from peer.statesync.state_file import StateFile
from peer.system import runtime, toml
from peer.system.home import Home
from tests.support.memory_swarm import DaemonPeer, MemorySwarm

RECORDING = Path(__file__).with_name("recording")
TIMEOUT_S = 60.0

INCIDENTAL = {"compute_ms", "retry_after_ms", "detail", "snapshot_id", "work_weight", "records"}
"""Fields whose values depend on timing, chance or wording."""


class Recording:
    """A copy of a recording, in which the organizer's peer can be resumed.

    Attributes:
        home: The organizer's home.
        data: The contents of messages.json, in which bytes are hexadecimal.
        member: The identity of the invited peer, whose messages are recorded.
    """

    def __init__(self, source: Path, folder: Path) -> None:
        self.folder = folder
        self.home = Home(shutil.copytree(source / "home", folder / "home"))
        self.data: dict[str, Any] = json.loads((source / "messages.json").read_text())
        self.run = Manifest.load(self.home.manifest)
        self.organizer = Identity.load(self.home.path)
        member = JoinLink.parse(self.data["invitation"]).identity
        assert member is not None
        self.member = member

    def state(self) -> State:
        """Return the state in the home's latest checkpoint."""
        loaded = checkpoint.load(self.home.path, self.run.run_id)
        assert loaded is not None and not loaded.warnings
        return loaded.state

    @asynccontextmanager
    async def resumed(self, step_s: float = 1000.0) -> AsyncIterator[tuple[DaemonPeer, MemoryNetwork]]:
        """Resume the organizer's peer, and yield it with the member's network. By default, it completes no step."""
        await asyncio.sleep(self.data["time_s"] - runtime.time())
        swarm = MemorySwarm(self.folder, self.run)
        swarm.step_s["ann"] = step_s
        network = MemoryNetwork(swarm.hub, self.member.peer_id)
        with joined(swarm, self.home) as ann:
            await ann.until(lambda: ann.phase == "training")
            await network.start(ignore)
            yield ann, network
            await network.close()
            await ann.stop()

    def record_of(self, identity: Identity) -> Member:
        """Return a live record of a peer on the in-memory network."""
        recorded = open_record(bytes.fromhex(self.data["record"]))
        peer_id = identity.peer_id
        live = replace(recorded, addresses=(f"{peer_id}:1",), expires_s=runtime.time() + 60)
        return replace(live, peer_id=peer_id, ticket=self.run.ticket(peer_id))


@contextmanager
def joined(swarm: MemorySwarm, home: Home, **flags: Any) -> Iterator[DaemonPeer]:
    """Start the peer of a home as `peer join` does, with the given options."""
    config = Config.load({"home": home.path, **flags})
    with open_run(config, home, options_to_remember(config, flags), lambda: True) as run:
        network = MemoryNetwork(swarm.hub, Identity.load(home.path).peer_id)
        yield DaemonPeer(swarm, "ann", run, network, home, device="cpu")


async def ignore(stream: IncomingStream) -> None:
    """Answer no stream."""


def describe(message: Message) -> Any:
    """Return the fields of a message, without the incidental ones."""
    fields = MessageToDict(message, preserving_proto_field_name=True)
    body = message.WhichOneof("body") or ""
    fields[body] = {name: value for name, value in fields[body].items() if name not in INCIDENTAL}
    return fields


def sample(tensors: Mapping[str, torch.Tensor]) -> dict[str, list[float]]:
    """Return the norm and a few elements of each tensor."""
    return {
        name: [float(each.norm()), *each.flatten()[:: 1 + each.numel() // 3].tolist()] for name, each in tensors.items()
    }


def decode(delta: Delta, like: Tensors) -> Tensors:
    """Return a delta as dense tensors."""
    dense = {name: torch.zeros_like(each) for name, each in like.items()}
    delta.add_(1.0, dense)
    return dense


Reading = Callable[[Recording], Coroutine[Any, Any, Any]]
READINGS: dict[str, Reading] = {}


def reading(function: Reading) -> Reading:
    """Register a reading under the name of its function."""
    READINGS[function.__name__] = function
    return function


# ---------------------------------------------------------------- definitions and signed data


@reading
async def schema(recording: Recording) -> Any:
    """Every field and method of peer.proto, including those of relays."""
    fields = {
        field.full_name: f"{field.number} {field.type} {field.message_type and field.message_type.name}"
        for message in DESCRIPTOR.message_types_by_name.values()
        for field in message.fields
    }
    methods = {
        method.full_name: f"{method.input_type.name} {method.output_type.name}"
        for service in DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    return fields | methods | {"check-in": CHECK_IN}


@reading
async def run_ids(recording: Recording) -> Any:
    """The recorded manifest, and the presets, which are runs that anyone can join by their name."""
    run = recording.run
    assert run.signature_valid
    return {"recorded": run.run_id, **{name: Manifest.preset(name).run_id for name in preset_names()}}


@reading
async def links(recording: Recording) -> Any:
    """Recorded links admit their holders, and the organizer's key still makes the same ones."""
    run = recording.run
    shared, invitation = (JoinLink.parse(recording.data[name]) for name in ("link", "invitation"))
    signed_again = run.unsigned().sign(organizer_key(recording.home, run))
    access = AmendmentStore(run, recording.home.amendment(run.run_id)).current.access
    assert str(signed_again.link().via(shared.bootstraps)) == recording.data["link"]
    assert str(invite(access, run, recording.home, ["ben"])[1]["ben"]) == recording.data["invitation"]
    return [shared.run_id, shared.organizer, shared.secret, shared.bootstraps, invitation.invitation]


@reading
async def certificates(recording: Recording) -> Any:
    """A recorded certificate proves its identity, and today's have the same names and the same issuer."""
    member = recording.member
    leaf, issuer = x509.load_pem_x509_certificates(issue_certificate(member).chain)
    (root,) = x509.load_pem_x509_certificates(root_certificate(member.public_key))
    return {
        "signer": signer_of(recording.data["certificate"].encode()).hex(),
        "names": [(each.subject.rfc4514_string(), each.issuer.rfc4514_string()) for each in (leaf, issuer, root)],
        "hosts": leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value[0].value,
        "ids": [member.peer_id, member.dht_id],
    }


@reading
async def dht_record(recording: Recording) -> Any:
    """A recorded record verifies and has its place in the DHT, and signing its contents gives the same bytes."""
    signed = bytes.fromhex(recording.data["record"])
    member = open_record(signed)
    assert sign_record(member, recording.member) == signed
    assert recording.run.check_ticket(member.peer_id, member.ticket) is None
    return {
        "key": dht_key(signed, member.expires_s, recording.data["time_s"]),
        "keys in other swarms": [key_of(member.peer_id, size) for size in (1, 30, 100, 10**6)],
        "contents": [member.addresses, member.round, member.shard],
    }


def sign_amendment(amendment: Amendment, run: Manifest, home: Home) -> AmendmentUpdate:
    """Return the message in which an amendment of the organizer in `home` travels."""
    update = amendment.to_wire()
    update.signature = organizer_key(home, run).sign(signed_content(run.run_id, update))
    return update


@reading
async def amendment(recording: Recording) -> Any:
    """An amendment with all terms verifies, has the same effect, and is signed in the same way."""
    run = recording.run
    update = AmendmentUpdate.FromString(bytes.fromhex(recording.data["amendment"]))
    store = AmendmentStore(run)
    assert store.merge(update)
    assert sign_amendment(store.current, run, recording.home) == update
    peers = [recording.member.peer_id, *store.current.access.blocked, "a" * 32]
    return {
        "refusals": [(refusal := store.check(each)) and refusal.reason for each in peers],
        "lr": [run.lr_factor(store.current, round, 1000 * round) for round in range(0, 50, 5)],
        "end": [store.current.last_round(run.rounds), store.current.generation],
    }


@reading
async def large_model(recording: Recording) -> Any:
    """The slices and blocks of shapes that are too large to record."""
    shapes = {
        "embedding": (50257, 768),
        "up": (3072, 768),
        "down": (768, 3072),
        "kernel": (64, 3, 7, 7),
        "bias": (768,),
    }
    pieces = [[(each.name, each.rows, each.columns) for each in group] for group in partition(shapes)]
    batches = SlicedModel(shapes, "modulo").layout([3, 0, 9]).batches
    state = State({name: torch.empty(shape, device="meta") for name, shape in shapes.items()})
    parts = (pieces, [each.shape for each in batches], BlockLayout.of(state).block_bytes)
    return [hashlib.sha256(repr(each).encode()).hexdigest() for each in parts]


# ---------------------------------------------------------------- streams


def play(protocol: ExchangeProtocol, weights: Tensors, incoming: list[Message]) -> list[Message]:
    """Give one side of an exchange its partner's messages, and return what it sends until it has to wait for more."""
    sent = []
    while True:
        if protocol.has_work:
            protocol.compute(lambda batch: batch.gather(weights))
        elif (message := protocol.next_message(1024)) is not None:
            sent.append(message)
        elif incoming:
            protocol.receive(incoming.pop(0))
        else:
            return sent


def side_of(exchange: Mapping[str, Any], weights: Tensors, is_initiator: bool) -> ExchangeProtocol:
    """Return one side of a recorded exchange."""
    layout = SlicedModel(shapes_of(weights), exchange["codec"]).layout(exchange["slices"], exchange["one_bit"])
    return ExchangeProtocol(is_initiator, layout, bytes.fromhex(exchange["id"]), lambda _: None, exchange["swapped"])


def parse(messages: list[str]) -> list[Message]:
    """Parse recorded messages."""
    return [Message.FromString(bytes.fromhex(each)) for each in messages]


def payload_of(messages: list[Message]) -> bytes:
    """Return the contents of all frames and fragments."""
    return b"".join(each.frame.payload + each.fragment.payload for each in messages)


@reading
async def exchanges(recording: Recording) -> Any:
    """Today's code takes each role against a recorded partner, with each codec."""
    weights = recording.state().weights
    results: dict[str, dict[str, Any]] = {}
    for name, exchange in recording.data["exchanges"].items():
        protocol = side_of(exchange, weights, exchange["is_initiator"])
        sent = play(protocol, weights, parse(exchange["partner"]))
        assert protocol.delta is not None
        results[name] = {"state": protocol.state.value, "payload": payload_of(sent).hex()}
        if protocol.is_encoder:  # Its partner has computed the delta, so it does not depend on this machine's rounding.
            results[name]["delta"] = sample(decode(protocol.delta, weights))
    return results


async def call(network: MemoryNetwork, peer_id: str, messages: list[Message]) -> list[Message]:
    """Send messages on a new stream, a moment apart, and return the answers."""
    stream = await network.dial(f"{peer_id}:1", TIMEOUT_S)
    answers = []

    async def collect() -> None:
        while (answer := await stream.receive(TIMEOUT_S)) is not None:
            answers.append(answer)

    collecting = asyncio.create_task(collect())
    for message in messages:
        await stream.send(message, TIMEOUT_S)
        await asyncio.sleep(0.1)
    collecting.cancel()
    await stream.close()
    return answers


@reading
async def answers(recording: Recording) -> Any:
    """Today's daemon answers every kind of recorded request, including a whole exchange."""
    results = {}
    async with recording.resumed() as (_, network):
        for name, messages in recording.data["requests"].items():
            received = await call(network, recording.organizer.peer_id, parse(messages))
            others = [each for each in received if each.WhichOneof("body") not in ("frame", "fragment", "ack")]
            for report in (each.report for each in others if each.HasField("report")):  # Its values depend on the CPU.
                report.content = " ".join(sorted(json.loads(report.content))).encode()
            results[name] = {"messages": list(map(describe, others)), "payload": payload_of(received).hex()}
    return results


@reading
async def offer(recording: Recording) -> Any:
    """Today's daemon takes the recorded member for a partner, and introduces itself as the recorded version does."""
    offers = []

    async def serve(stream: IncomingStream) -> None:
        if (message := await stream.receive(TIMEOUT_S)) is not None and message.HasField("offer"):
            offers.append(message)

    async with recording.resumed() as (ann, network):
        await network.start(serve)
        await network.publish(recording.record_of(recording.member))
        await ann.until(lambda: offers)
    first = offers[0].offer
    return [offers[0].ticket.hex(), first.protocol, first.run_id, describe(Message(summary=first.summary))]


@reading
async def download(recording: Recording) -> Any:
    """Today's joiner gets the manifest and the state from a recorded donor, which knows only recorded requests."""
    streams = recording.data["requests"]
    replies = recording.data["replies"]

    async def serve(stream: IncomingStream) -> None:
        first = await stream.receive(TIMEOUT_S)
        for name in [name for name in replies if parse(streams[name])[0] == first]:
            for message in parse(replies[name]):
                await stream.send(message, TIMEOUT_S)
            if name == "state":
                assert await stream.receive(TIMEOUT_S) == parse(streams[name])[1]

    hub = MemoryHub()
    donor, joiner = (MemoryNetwork(hub, each.peer_id) for each in (recording.organizer, recording.member))
    await donor.start(serve)
    await joiner.start(ignore)
    await donor.publish(record := recording.record_of(recording.organizer))
    run = await fetch_run_config(joiner, JoinLink.parse(recording.data["invitation"]), Manifest, recording.folder)
    file = StateFile(recording.folder / "state", BlockLayout.of(recording.state()))
    fetching = Download(joiner, run, file, lambda *_: None)
    await fetching.fetch_from(record)
    state = fetching.state(record)
    return [run.run_id, state.round, state.init_hash, sample(state.weights), sample(state.anchor)]


# ---------------------------------------------------------------- the home


@reading
async def home(recording: Recording) -> Any:
    """The checkpoint, the settings and the event log have their recorded contents."""
    state = recording.state()
    config = Config.load({"home": recording.home.path})
    status = read_status(recording.home, recording.data["time_s"])
    return {
        "hashes": [hash_model(state), hash_tensors(state.anchor), *map(hash_tensors, state.inner.values())],
        "counters": [state.round, state.step, state.work, state.tokens, state.shard, state.init_hash],
        "fingerprint": [project_parameters(state.weights), project_normalized(state.weights)],
        "settings": [config.max_upload, config.quota, config.port, config.lan],
        "status": [status.run_id, status.round, status.checkpoint_round, status.link],
    }


def outline(value: Any) -> Any:
    """Return the keys and the tensor names in a checkpoint's metadata, without the other values."""
    if isinstance(value, dict):
        return {key: each if key in ("format", "tensor") else outline(each) for key, each in value.items()}
    if isinstance(value, list):
        names = [each for each in value[:1] if isinstance(each, str)]  # An encoded dict is a list of [key, value].
        return names + [outline(each) for each in value if isinstance(each, dict | list)]
    return None


@reading
async def resumed_training(recording: Recording) -> Any:
    """The home trains on as it did in the recorded version, and then has files of the same form."""
    async with recording.resumed(step_s=2.0) as (ann, _):
        await ann.until(lambda: len(ann.events("round")) == 2)
    metadata = checkpoint_list.describe(checkpoint_list.select(recording.home.path, "latest").path)
    return {
        "rounds": [(each["round"], each["loss"]) for each in ann.events("round")[:2]],
        "checkpoint": json.dumps(outline(metadata), sort_keys=True),
        "files": [toml.parse(toml.read(each)) for each in (recording.home.manifest, recording.home.config)],
    }
