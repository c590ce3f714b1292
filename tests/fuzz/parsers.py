"""Fuzz targets for every parser of network input, with input strategies and expected exceptions."""

import asyncio
import base64
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import base58
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import load_pem_x509_certificate
from google.protobuf.message import DecodeError, Message
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

from peer.averaging.codec import CODECS
from peer.averaging.delta import SlicedModel
from peer.averaging.negotiation import check_answer, check_offer
from peer.errors import ConfigError, ProtocolError, Unreachable, refusal_from_peer
from peer.lm.manifest import Manifest
from peer.lm.models import configs
from peer.net.addresses import parse_address, parse_multiaddr, parse_peer, with_key
from peer.net.dht import RECORD_DOMAIN, open_record
from peer.net.identity import Identity, issue_certificate, signer_of
from peer.net.join_link import PREFIX, JoinLink
from peer.net.records.summary import StateSummary
from peer.net.version import PROTOCOL
from peer.net.wire import peer_pb2 as wire
from peer.progress.token_count import partner_pull
from peer.run.access import AccessList
from peer.run.amendment import Amendment, signed_content
from peer.run.amendment_store import AmendmentStore
from peer.statesync import run_config
from tests.fuzz.exchange import corrupt_exchange
from tests.fuzz.input import SEEDS, damaged, worded
from tests.fuzz.statesync import ANSWERS, REQUESTS, ask_donor, download

HANDFUL = 25
"""Number of inputs per Hypothesis draw; batching is much faster."""

ME = Identity(b"me".ljust(32))


@dataclass(frozen=True)
class Parser:
    """A parser of network input. `near` generates nearly valid input; `cost` is the relative time per input."""

    name: str
    near: st.SearchStrategy[Any]
    read: Callable[[Any], object]
    refusals: tuple[type[Exception], ...] = (ProtocolError,)
    cost: int = 1

    def __str__(self) -> str:
        return self.name


@dataclass
class Tally:
    """Results of fuzzing a parser. `slowest_s` is the maximum CPU time per input."""

    refused: int = 0
    accepted: int = 0
    slowest_s: float = 0.0
    slowest: str = field(default="", repr=False)

    def take(self, parser: Parser, drawn: Any) -> None:
        """Parse one input; unexpected exceptions propagate."""
        began_s = time.process_time()
        try:
            parser.read(drawn)
            self.accepted += 1
        except parser.refusals:
            self.refused += 1
        took_s = time.process_time() - began_s
        if took_s > self.slowest_s:
            self.slowest_s, self.slowest = took_s, repr(drawn)[:200]


def storm(parser: Parser, inputs: int, tally: Tally, start: int) -> None:
    """Run a parser on generated inputs, which differ for each start; unexpected exceptions propagate."""

    @seed(start)
    @settings(max_examples=-(-inputs // HANDFUL), deadline=None, database=None, suppress_health_check=list(HealthCheck))
    @given(st.lists(parser.near, min_size=HANDFUL, max_size=HANDFUL))
    def read(several: list[Any]) -> None:
        for drawn in several:
            tally.take(parser, drawn)

    read()


# ------------------------------------------------------------------ valid input

RECORD = wire.Record(
    envelope=2,
    protocol=PROTOCOL,
    run_id="run",
    peer_id=ME.peer_id,
    addresses=["203.0.113.5:7700"],
    expires_s=1.8e9,
    swarm_size=1,
)
SUMMARY = wire.Summary(round=7, init_hash="same", work_weight=1.0)
OFFER = wire.Offer(protocol=PROTOCOL, run_id="run", exchange_id=bytes(16), slices=[3, 0], max_slices=1, summary=SUMMARY)
ANSWER = wire.Answer(round=7, slices=[3], work_weight=1.0)
MESSAGES = tuple(
    message.SerializeToString()
    for message in (
        wire.Message(offer=OFFER),
        wire.Message(answer=ANSWER),
        wire.Message(ack=wire.Ack(received_bytes=300)),
        wire.Message(commit=wire.Commit()),
        wire.Message(abort=wire.Abort(reason="busy", detail="ask another peer")),
        wire.Message(fragment=wire.Fragment(payload=b"x" * 50)),
        wire.Message(state_header=wire.StateHeader(tensors=[wire.TensorEntry(name="weights/w", shape=[4, 3])])),
        wire.Message(frame=wire.Frame(payload=b"payload" * 9)),
    )
)
MODEL = SlicedModel({"w": (96, 64), "bias": (40,), "v": (32, 96)}, "modulo")
LEAF = load_pem_x509_certificate(issue_certificate(ME).leaf).public_bytes(Encoding.DER)
ADDRESSES = tuple(
    text.encode()
    for text in (
        *("203.0.113.5:7700", "[2001:db8::5]:7700", "peer.example.org:7700", with_key(ME.public_key, "10.0.0.1:1")),
        "/ip4/203.0.113.5/tcp/7700/p2p/12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN",
    )
)
LINK = b"\4" + bytes(range(16)) + b"\3" + ME.public_key + bytes(range(32)) + ADDRESSES[-1]
RUN = Manifest.preset("gpt-nano")
ORGANIZED = RUN.sign(ME)
INVITED = Amendment(3, AccessList(frozenset({ME.peer_id}), {ME.peer_id: "Ada"}, is_invitation_only=True), rounds=20)
CHANGE = INVITED.to_wire()
CHANGE.signature = ME.sign(signed_content(ORGANIZED.run_id, CHANGE))
LLAMA = """{"model_type": "llama", "hidden_size": 64, "num_hidden_layers": 2, "vocab_size": 257,
 "architectures": ["LlamaForCausalLM"], "rope_scaling": {"factor": 8.0, "rope_type": "linear"}, "rms_norm_eps": 1e-6}"""
MANIFESTS = (
    Manifest.preset("gpt-nano").to_toml().encode(),
    f"model = '''{LLAMA}'''\ntokenizer = \"bytes\"\n[data]\ncorpus = [\"a@2\", \"hf:a/b:c#text\"]\n".encode(),
    b'model = "gpt-10m"\nrounds = 9\nround_seconds = 2.5\n[inner]\noptimizer = "lordo"\n[exchange]\ncodec = "none"\n',
)

# ------------------------------------------------------------------ readers


def signed(content: Message | bytes, domain: bytes = RECORD_DOMAIN) -> bytes:
    """Return a validly signed record with arbitrary content."""
    data = content if isinstance(content, bytes) else content.SerializeToString()
    record = wire.SignedRecord(record=data, public_key=ME.public_key, signature=ME.sign(domain + data))
    return record.SerializeToString()


def _read_amendment_update(content: bytes) -> None:
    access = AmendmentStore(ORGANIZED)
    if access.merge(wire.AmendmentUpdate.FromString(content)):
        assert access.current == INVITED


def _read_join_link(content: bytes) -> None:
    link = JoinLink.parse(PREFIX + base58.b58encode_check(content).decode())
    assert JoinLink.parse(str(link)) == link


def _pem(der: bytes) -> bytes:
    return b"-----BEGIN CERTIFICATE-----\n" + base64.encodebytes(der) + b"-----END CERTIFICATE-----\n"


def _read_offer(offer: wire.Offer) -> None:
    if (refusal := check_offer(offer, "run", StateSummary.from_wire(SUMMARY), 5, MODEL.count)) is not None:
        raise ProtocolError(refusal.reason, refusal.detail)
    assert MODEL.layout(offer.slices).batches


def _read_answer(answer: wire.Answer) -> None:
    if (refusal := check_answer(OFFER, answer)) is not None:
        assert len(refusal.detail) < 400 and refusal.detail.isprintable()
        raise ProtocolError(refusal.reason, refusal.detail)
    assert MODEL.layout(answer.slices).batches
    assert 0 <= partner_pull(1.0, answer.work_weight) <= 1


def _read_address(text: str) -> None:
    for read in (parse_peer, parse_multiaddr, parse_address):
        try:
            read(text)
            return
        except ValueError, ConfigError:
            continue
    raise ConfigError("no address of any kind")


def _read_refusal(abort: wire.Abort) -> None:
    refusal = refusal_from_peer(abort.reason, abort.detail)
    assert refusal.reason and len(refusal.reason) <= 32
    assert len(refusal.detail) <= 256 and refusal.detail.isprintable()


def _text(data: bytes) -> str:
    return data.decode(errors="replace")


PARSERS = (
    Parser("message", damaged(MESSAGES), wire.Message.FromString, (DecodeError,)),
    Parser("record", damaged([signed(RECORD)]) | worded(RECORD).map(signed), open_record),
    Parser("record inside", damaged([RECORD.SerializeToString()]).map(signed), open_record),
    Parser("amendment", damaged([CHANGE.SerializeToString()]), _read_amendment_update, (DecodeError,)),
    Parser("link", damaged([LINK[:50], LINK]), _read_join_link, (ConfigError,)),
    Parser(
        "run",
        damaged([RUN.canonical().encode()]),
        lambda text: asyncio.run(_parse_definition(text)),
        (ConfigError,),
        cost=3,
    ),
    Parser("address", damaged(ADDRESSES).map(_text), _read_address, (ConfigError,)),
    Parser("certificate", damaged([LEAF]).map(_pem) | damaged([_pem(LEAF)]), signer_of),
    Parser("offer", worded(OFFER), _read_offer),
    Parser("answer", worded(ANSWER), _read_answer),
    Parser("refusal", worded(wire.Abort(reason="busy")), _read_refusal, ()),
    Parser(
        "exchange",
        st.tuples(st.sampled_from(list(CODECS)), st.integers(0, 12), SEEDS),
        lambda drawn: corrupt_exchange(*drawn),
        (ProtocolError, DecodeError),
        cost=15,
    ),
    Parser("state request", REQUESTS, lambda drawn: asyncio.run(ask_donor(*drawn)), cost=10),
    Parser("state", ANSWERS, lambda drawn: asyncio.run(download(*drawn)), (ProtocolError, Unreachable), cost=10),
    Parser("manifest", damaged(MANIFESTS).map(_text), Manifest.parse, (ConfigError,), cost=3),
    Parser("model config", damaged([LLAMA.encode()]).map(_text), configs.resolve_config, (ConfigError,)),
)


async def _parse_definition(text: bytes) -> Manifest:
    with TemporaryDirectory() as folder:
        values = run_config.parse_run_config(text)
        return await Manifest.from_definition(values, lambda *_: asyncio.sleep(0, b""), Path(folder))
