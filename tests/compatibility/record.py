"""Record the messages and the home to which all releases of a series, such as 0.7, are held.

    python -m tests.compatibility.record

The keys in a recording are made for it, and protect nothing.
"""

import json
import re
import shutil
import tempfile
from contextlib import chdir
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from peer import __version__, create_run
from peer.net.base import Claims, Member
from peer.net.dht import sign_record
from peer.net.identity import Identity, issue_certificate
from peer.net.memory_network import MemoryNetwork
from peer.net.records.summary import StateSummary
from peer.net.version import PROTOCOL
from peer.net.wire import peer_pb2 as wire
from peer.replica.checkpoints import checkpoint_list
from peer.replica.state import Tensors
from peer.run.amendment import Decay, Rollback
from peer.run.amendment_store import AmendmentStore
from peer.run.invitations import appoint, invite
from peer.run.organizer import organizer_key, sign_and_save
from peer.simulation.virtual_runtime import run_virtual
from peer.system import runtime
from peer.system.home import Home
from tests.compatibility.readings import READINGS, RECORDING, Recording, call, joined, play, side_of, sign_amendment
from tests.support.memory_swarm import DaemonPeer, MemorySwarm, tiny_run

OPTIONS = {"max_upload": "20Mbit", "quota": "100GB", "port": 7700, "lan": False}
ADDRESS = "192.0.2.1"
MODES = {
    "modulo": {"codec": "modulo", "slices": [2, 0], "swapped": False, "one_bit": False},
    "swapped": {"codec": "modulo", "slices": [0], "swapped": True, "one_bit": False},
    "one bit": {"codec": "modulo", "slices": [1], "swapped": True, "one_bit": True},
    "uncompressed": {"codec": "none", "slices": [2], "swapped": False, "one_bit": False},
}


def series_of(version: str) -> tuple[int, ...]:
    """Return the major and the minor number of a version."""
    return tuple(map(int, version.split(".")[:2]))


def may_record(version: str, recorded: str) -> bool:
    """Return whether a version may replace the recording of another: only before the first release of its series."""
    is_unreleased = re.fullmatch(r"\d+\.\d+\.0\.dev\d+", version) is not None
    return series_of(version) > series_of(recorded) or (is_unreleased and series_of(version) == series_of(recorded))


async def record_home(folder: Path) -> dict[str, Any]:
    """Train an invitation-only run with two peers, keep the organizer's home, and return the run's signed data."""
    home = Home("home")
    defined = tiny_run(rounds=100)
    run = create_run(replace(defined, data=replace(defined.data, corpus=("moby-dick",))), home.path, True)
    run.store(home)
    key = organizer_key(home, run)
    store = AmendmentStore(run, home.amendment(run.run_id))
    access, links = invite(store.current.access, run, home, ["ben"])
    access = replace(access, blocked=frozenset([Identity.generate().peer_id]))
    sign_and_save(store, replace(store.current, version=3, access=access, lr=3e-3), key)
    member = links["ben"].identity
    assert member is not None

    swarm = MemorySwarm(Path(), run)
    with joined(swarm, home, **OPTIONS) as ann:
        DaemonPeer(swarm, "ben", run, MemoryNetwork(swarm.hub, member.peer_id), device="cpu")
        await ann.reach(4)
        await swarm.stop()
    assert ann.events("exchange")
    latest = checkpoint_list.select(home.path, "latest").path
    left_out = [
        "cache",
        "lock",
        *(each.path.name for each in checkpoint_list.entries(home.path) if each.path != latest),
    ]
    shutil.copytree(home.path, folder / "home", ignore=shutil.ignore_patterns(*left_out))

    access, _, appointment = appoint(access, run, home, ADDRESS, 7701)
    terms: dict[str, Any] = {"rounds": 60, "tokens": 10**6, "decay": Decay(20, 40, 0.5)}
    later = replace(store.current, version=4, access=access, rollback=Rollback(4, 2, "0" * 64), **terms)

    time_s = runtime.time() + 600
    summary = swarm.hub.records[run.run_id, member.peer_id].summary
    claims = Claims(2.5, 64.0, 1e6, (ann.network.peer_id,), summary, 2048, 128.0, 3.0)
    addresses = (f"{member.public_key.hex()}@{ADDRESS}:7700",)
    record = Member(run.run_id, member.peer_id, addresses, summary.round, 3, time_s + 60, claims, swarm_size=500)
    return {
        "version": __version__,
        "protocol": PROTOCOL,
        "time_s": time_s,
        "link": str(run.link().via(appointment.bootstraps)),
        "invitation": str(links["ben"]),
        "certificate": issue_certificate(member).leaf.decode(),
        "amendment": sign_amendment(later, run, home).SerializeToString().hex(),
        "record": sign_record(replace(record, ticket=run.ticket(member.peer_id)), member).hex(),
    }


def serialize(messages: list[wire.Message]) -> list[str]:
    return [each.SerializeToString().hex() for each in messages]


def record_partner(exchange: dict[str, Any], weights: Tensors) -> list[wire.Message]:
    """Run an exchange with a partner whose weights are slightly different, and return that partner's messages."""
    generator = torch.Generator().manual_seed(0)
    other = {name: each + 0.01 * torch.randn(each.shape, generator=generator) for name, each in weights.items()}
    own = side_of(exchange, weights, exchange["is_initiator"])
    partner = side_of(exchange, weights, not exchange["is_initiator"])
    messages: list[wire.Message] = []
    answers: list[wire.Message] = []
    while not (own.ended and partner.ended):
        sent = play(partner, other, answers)
        messages += sent
        answers = play(own, weights, sent)
    assert own.refusal is None
    return messages


async def record_streams(recording: Recording) -> dict[str, Any]:
    """Return the member's side of exchanges and requests, and the organizer's replies to a joiner."""
    run = recording.run
    weights = recording.state().weights
    exchanges = {}
    for name, mode in MODES.items():
        for role in ("initiator", "responder"):
            exchange = mode | {"id": runtime.rng().randbytes(16).hex(), "is_initiator": role == "initiator"}
            exchanges[f"{name}, {role}"] = exchange | {"partner": serialize(record_partner(exchange, weights))}

    exchange = MODES["modulo"] | {"slices": [0], "id": "01" * 16, "is_initiator": False}
    summary: StateSummary = recording.record_of(recording.member).summary
    header: dict[str, Any] = {"protocol": PROTOCOL, "run_id": run.run_id}
    offer = wire.Offer(**header, exchange_id=b"\1" * 16, slices=[0], max_slices=1, summary=summary.to_wire())
    block = wire.Message(block_request=wire.BlockRequest(index=0))
    requests = {
        "summary": [wire.Message(summary_request=wire.SummaryRequest())],
        "manifest": [wire.Message(run_request=wire.RunRequest(**header, file="run.json"))],
        "signature": [wire.Message(run_request=wire.RunRequest(**header, file="run.signature"))],
        "amendment": [wire.Message(amendment_request=wire.AmendmentRequest(run_id=run.run_id))],
        "state": [wire.Message(state_request=wire.StateRequest(**header)), block],
        "exact state": [wire.Message(state_request=wire.StateRequest(**header, exact=True)), block],
        "report": [wire.Message(report_request=wire.ReportRequest(**header))],
        "run offer": [wire.Message(run_offer=wire.RunOffer(**header))],
        "other protocol": [wire.Message(state_request=wire.StateRequest(protocol=1, run_id=run.run_id))],
        "exchange": [wire.Message(offer=offer), *record_partner(exchange, weights)],
        "inquiry": [wire.Message(inquiry=wire.Inquiry(exchange_id=offer.exchange_id))],
    }
    for first, *_ in requests.values():
        first.ticket = run.ticket(recording.member.peer_id)
    requests["no ticket"] = [wire.Message(summary_request=wire.SummaryRequest())]
    async with recording.resumed() as (_, network):
        replies = {
            name: serialize(await call(network, recording.organizer.peer_id, requests[name]))
            for name in ("manifest", "signature", "amendment", "state")
        }
    return {
        "exchanges": exchanges,
        "requests": {name: serialize(messages) for name, messages in requests.items()},
        "replies": replies,
    }


def write_json(path: Path, value: object) -> None:
    path.write_text(json.dumps(value, indent=1) + "\n")


def main() -> None:
    if RECORDING.exists():
        recorded = json.loads((RECORDING / "messages.json").read_text())["version"]
        if not may_record(__version__, recorded):
            raise SystemExit(
                f"{__version__} must stay compatible with {recorded}; undo the change, or raise the minor version"
            )
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch):
        new = Path("recording")
        write_json(new / "messages.json", data := run_virtual(record_home(new)))
        write_json(new / "messages.json", data | run_virtual(record_streams(Recording(new, Path("streams")))))
        readings = {name: run_virtual(read(Recording(new, Path(f"reading-{name}")))) for name, read in READINGS.items()}
        write_json(new / "readings.json", readings)
        shutil.rmtree(RECORDING, ignore_errors=True)
        shutil.copytree(new, RECORDING)


if __name__ == "__main__":
    main()
