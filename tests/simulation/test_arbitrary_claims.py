"""One peer with arbitrary values in its record, offers and answers cannot make the honest peers crash or hang.

All peers are simulated, and the liar's network falsifies its messages.
"""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import reduce
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from peer.errors import ProtocolError
from peer.events import EventRecord
from peer.lm.data.sampler import heldout_batches
from peer.lm.data.token_files import Corpus
from peer.lm.export.loading import load_weights
from peer.lm.training.evaluation import mean_loss
from peer.net.base import Serve, Stream
from peer.net.dht import RECORD_DOMAIN, open_record, sign_record
from peer.net.identity import Identity
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.records.member import Member
from peer.net.wire import peer_pb2
from peer.net.wire.peer_pb2 import Answer, Offer, Record, SignedRecord
from peer.progress import fingerprint
from peer.simulation.config import Experiment
from peer.simulation.network_model import Change, Links
from peer.simulation.virtual_peers import World
from peer.simulation.virtual_swarm import VirtualSwarm
from peer.system import runtime
from tests.simulation.tiny_world import CPU, copied, tiny_run
from tests.support.memory_swarm import CORPUS

pytestmark = pytest.mark.slow

Lies = dict[str, Any]
"""Values that replace the true ones, keyed by a path such as "Record.summary.round"."""

HONEST, JOINER = 4, 3
STEPS, JOIN_S = 40, 16.0
"""The token budget lasts for `STEPS` steps of one second if nobody lies. The last honest peer joins after `JOIN_S`."""

LIAR = Identity(b"liar".ljust(32))

VALUES: dict[int, st.SearchStrategy[Any]] = {
    FieldDescriptor.TYPE_BOOL: st.booleans(),
    FieldDescriptor.TYPE_UINT32: st.integers(0, 16) | st.integers(0, 2**32 - 1),
    FieldDescriptor.TYPE_UINT64: st.integers(0, 16) | st.integers(0, 10**9) | st.integers(0, 2**64 - 1),
    FieldDescriptor.TYPE_FIXED32: st.integers(0, 2**32 - 1),
    FieldDescriptor.TYPE_SINT64: st.integers(0, 10**9) | st.integers(-(2**63), 2**63 - 1),
    FieldDescriptor.TYPE_FLOAT: st.floats(width=32),
    FieldDescriptor.TYPE_DOUBLE: st.floats(0, 10) | st.floats(0, 1e12) | st.floats(),
    FieldDescriptor.TYPE_STRING: st.sampled_from(["", "shared", "busy"]) | st.text(max_size=20),
    FieldDescriptor.TYPE_BYTES: st.binary(min_size=16, max_size=16) | st.binary(max_size=20),
}


def lies_in(message: Any, path: str) -> Iterator[st.SearchStrategy[tuple[str, Any]]]:
    """Yield a strategy for each field of a message, including nested ones."""
    for field in message.fields:
        if field.message_type is not None:
            yield from lies_in(field.message_type, f"{path}.{field.name}")
        else:
            values = VALUES[field.type]
            if field.is_repeated:
                values = st.lists(values, max_size=4) | values.map(lambda value: [value] * fingerprint.SIZE)
            yield st.tuples(st.just(f"{path}.{field.name}"), values)


# Most invalid values get the whole message refused, so a few lies at a time reach further than many.
LIES = st.lists(
    st.one_of([lie for kind in (Record, Offer, Answer) for lie in lies_in(kind.DESCRIPTOR, kind.__name__)]),
    min_size=3,
    max_size=8,
).map(dict)


def falsify[M: Message](message: M, lies: Lies) -> M:
    for path, value in lies.items():
        kind, *parents, name = path.split(".")
        if kind == type(message).__name__:
            target = reduce(getattr, parents, message)
            target.ClearField(name)
            target.MergeFrom(type(target)(**{name: value}))
    return message


class LyingNetwork(MemoryNetwork):
    """A network that falsifies the records, offers and answers of its peer."""

    def __init__(self, hub: MemoryHub, peer_id: str, lies: Lies) -> None:
        super().__init__(hub, peer_id)
        self._lies = lies

    async def start(self, serve: Serve) -> None:
        await super().start(lambda stream: serve(self._falsify_messages(stream)))

    async def dial(self, address: str, timeout_s: float) -> Stream:
        return self._falsify_messages(await super().dial(address, timeout_s))

    async def publish(self, member: Member) -> bool:
        truth = replace(member, peer_id=LIAR.peer_id, addresses=())
        record = Record.FromString(SignedRecord.FromString(sign_record(truth, LIAR)).record)
        data = falsify(record, self._lies).SerializeToString()
        signed = SignedRecord(record=data, public_key=LIAR.public_key, signature=LIAR.sign(RECORD_DOMAIN + data))
        try:
            false = open_record(signed.SerializeToString())
        except ProtocolError:
            false = truth
        # A record that cannot be found or dialed would only remove the liar from the swarm.
        kept = {name: getattr(member, name) for name in ("run_id", "peer_id", "addresses", "expires_s")}
        return await super().publish(replace(false, **kept))

    def _falsify_messages[S: Stream](self, stream: S) -> S:
        send = stream.send

        async def send_false(message: peer_pb2.Message, timeout_s: float) -> None:
            if (body := message.WhichOneof("body")) in ("offer", "answer"):
                falsify(getattr(message, body), self._lies)
            await send(message, timeout_s)

        stream.send = send_false  # type: ignore[method-assign]
        return stream


class Outcome(NamedTuple):
    """The honest peers' step counts and losses, and the time at which all have finished."""

    steps: list[int]
    losses: list[float]
    end_s: float


def train(lies: Lies, noise: float) -> Outcome:
    """Simulate a run in which the liar also adds noise to its weights after each round."""
    text = np.frombuffer(CORPUS.read_bytes(), np.uint8).astype(np.uint16)
    run = tiny_run(inner_steps=None, round_seconds=4.0, rounds=40)
    run = replace(run, inner=replace(run.inner, lr=0.01), exchange=replace(run.exchange, per_round=4))
    run = replace(run, tokens=((HONEST + 1) * STEPS - int(JOIN_S)) * run.tokens_per_step)
    experiment = Experiment(label="test", algorithm="peerloom", peers=HONEST + 1, run=run, evaluations=1)
    changes = (Change(0.0, JOINER, present=False), Change(JOIN_S, JOINER, present=True))
    world = World(experiment, [Corpus(text[2048:], text[:2048])], Links.ideal(HONEST + 1), changes, CPU)
    generator = torch.Generator().manual_seed(0)
    round_ends_s: list[float] = []

    def add_noise(record: EventRecord) -> None:
        for weight in liar.local.weights.values() if record["event"] == "round" else ():
            weight.detach().add_(noise * torch.randn(weight.shape, generator=generator))

    def record_round(record: EventRecord) -> None:
        if record["event"] == "round":
            round_ends_s.append(runtime.monotonic())

    with closing(VirtualSwarm(world)) as swarm:
        *honest, liar = swarm.peers
        liar.network = LyingNetwork(swarm.hub, liar.network.peer_id, lies)
        liar.event_hooks.append(add_noise)
        for peer in honest:
            peer.event_hooks.append(record_round)
        swarm.finish()
    batches = list(heldout_batches(world.corpora[0].heldout, 16, 64, 64))
    models = [copied(peer.weights) for peer in world.peers]
    losses = [mean_loss(load_weights(world.model, each), batches, CPU) for each in models]
    steps = [peer.replica.state.step for peer in honest]
    return Outcome(steps, losses[:HONEST], max(round_ends_s))


FASTEST = {"Record.tokens_per_s": 1e9} | dict.fromkeys(
    ("Record.summary.work_weight", "Offer.summary.work_weight", "Answer.work_weight"), 1e15
)
FINISHED = {"Record.round": 40, "Record.summary.tokens": 10**15}
BEST = {"Record.summary.dataset": "shared", "Record.summary.loss": 0.0, "Record.summary.loss_round": 40}


@settings(max_examples=max(1, settings().max_examples // 50), phases=[Phase.explicit, Phase.generate])
@given(LIES, st.sampled_from([0.0, 0.01, 0.1]))
@example(FASTEST, 0.0)
@example(FASTEST | FINISHED | BEST, 0.1)
@example(BEST, 0.1)
@example({"Offer.exchange_id": bytes(16), "Offer.compute_ms": 60_000, "Answer.slices": [0]}, 0.0)
def test_honest_peers_finish_with_finite_weights_whatever_one_peer_claims(lies: Lies, noise: float) -> None:
    """A lie may cost loss or end the run early, which the organizer undoes (see tests/histories/intruder.py)."""
    found = train(lies, noise)
    assert all(found.steps[:JOINER]) and np.isfinite(found.losses).all()
