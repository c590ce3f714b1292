"""Signed values in the DHT: the records of members.

Layouts: SignedRecord and Record in proto/peer.proto. Any node may store them and none can change them. All
fields are bounded and checked before use.
"""

from __future__ import annotations

import math
import re

from google.protobuf.message import DecodeError

from peer.core.replacement import StateSummary
from peer.core.version import PROTOCOL, Version
from peer.errors import ConfigError, ProtocolError
from peer.identity import PUBLIC_KEY_BYTES, SIGNATURE_BYTES, Identity, peer_id_of, verify
from peer.net.addresses import location_of, parse_address, parse_multiaddr, with_key
from peer.net.base import Claims, Member
from peer.wire.peer_pb2 import Record, SignedRecord

ENVELOPE = 2
_ENVELOPE_FIELDS = frozenset(
    ("envelope", "protocol", "release", "run_id", "peer_id", "addresses", "expires_s", "node", "swarm_size")
)
"""These fields, their checks, and the three constants below must be the same in all versions."""

RECORD_DOMAIN = b"peerloom record v1\0"
MAX_RECORD_BYTES = 2048
MAX_ADDRESSES = 8
MAX_PARTNERS = 3
_MEASURES = {"loss": 1e4, "tokens_per_s": 1e12, "up_bits_per_s": 1e15}
"""Field of `Claims` → its highest plausible value."""

MAX_ROUND = MAX_SWARM_SIZE = 10**9
_PEER_ID = re.compile(r"[a-z2-7]{32}")
_RECORD_RUN_ID = re.compile(r"[A-Za-z0-9._-]{1,128}")
_RELEASE = re.compile(r"[0-9A-Za-z.+!-]{0,32}")
_PUBLIC_KEY = re.compile("[0-9a-f]{64}")


def sign_record(member: Member, identity: Identity) -> bytes:
    """Return a member's signed record; raises `ProtocolError` if `open_record` would refuse it."""
    claims = member.claims
    record = Record(
        envelope=ENVELOPE,
        protocol=member.version.protocol,
        release=member.version.release,
        run_id=member.run_id,
        peer_id=member.peer_id,
        addresses=map(location_of, member.addresses),
        round=member.round,
        shard=member.shard,
        expires_s=member.expires_s,
        node=member.node,
        swarm_size=member.swarm_size,
        summary=claims.state.to_wire(),
        **{name: getattr(claims, name) for name in _MEASURES if _is_plausible(name, getattr(claims, name))},
        partners=[partner for partner in claims.partners if _PEER_ID.fullmatch(partner)],
    ).SerializeToString()
    signed = SignedRecord(
        record=record, public_key=identity.public_key, signature=identity.sign(RECORD_DOMAIN + record)
    ).SerializeToString()
    open_record(signed)
    return signed


def open_record(data: bytes, envelope_only: bool = False) -> Member:
    """Return the content of a signed record after all checks that need no clock; raises `ProtocolError`.

    A record without addresses says that the peer has left. With `envelope_only`, and for a record of another protocol
    version, all fields outside the envelope are ignored.
    """
    if len(data) > MAX_RECORD_BYTES:
        raise ProtocolError("bad-record", f"it has {len(data)} bytes, more than {MAX_RECORD_BYTES}")
    try:
        signed = SignedRecord.FromString(data)
        record = Record.FromString(signed.record)
    except DecodeError as error:
        raise ProtocolError("bad-record", "it cannot be decoded") from error
    if len(signed.public_key) != PUBLIC_KEY_BYTES or len(signed.signature) != SIGNATURE_BYTES:
        raise ProtocolError("bad-record", "its key or signature has the wrong length")
    if record.peer_id != peer_id_of(signed.public_key):
        raise ProtocolError("bad-record", "its peer id isn't its key's")
    if not verify(signed.public_key, RECORD_DOMAIN + signed.record, signed.signature):
        raise ProtocolError("bad-record", "its signature is wrong")
    if envelope_only or record.protocol != PROTOCOL:
        record = Record(**{name: getattr(record, name) for name in _ENVELOPE_FIELDS})
    _check(record)
    measures = {name: getattr(record, name) for name in _MEASURES if record.HasField(name)}
    claims = Claims(**measures, partners=tuple(record.partners), state=StateSummary.from_wire(record.summary))
    addresses = tuple(with_key(signed.public_key, place) for place in record.addresses)
    return Member(
        run_id=record.run_id,
        peer_id=record.peer_id,
        addresses=addresses,
        round=record.round,
        shard=record.shard,
        expires_s=record.expires_s,
        claims=claims,
        node=record.node,
        swarm_size=record.swarm_size,
        signed=data,
        version=Version(record.protocol, record.release if _RELEASE.fullmatch(record.release) else ""),
    )


def _is_plausible(name: str, value: float | None) -> bool:
    return value is not None and 0 <= value <= _MEASURES[name]  # False for NaN


def _check(record: Record) -> None:
    if record.envelope != ENVELOPE:
        raise ProtocolError("bad-record", f"its envelope has format {record.envelope}, not {ENVELOPE}")
    if not _RECORD_RUN_ID.fullmatch(record.run_id):
        raise ProtocolError("bad-record", "its run id isn't one")
    if not (math.isfinite(record.expires_s) and record.expires_s > 0):
        raise ProtocolError("bad-record", "it has no end")
    if len(record.addresses) > MAX_ADDRESSES:
        raise ProtocolError("bad-record", f"it has {len(record.addresses)} addresses, more than {MAX_ADDRESSES}")
    if record.round > MAX_ROUND:
        raise ProtocolError("bad-record", f"its round is {record.round}")
    if not 1 <= record.swarm_size <= MAX_SWARM_SIZE:  # also refuses NaN
        raise ProtocolError("bad-record", f"its size of the swarm is {record.swarm_size}")
    for name in _MEASURES:
        value = getattr(record, name)
        if not _is_plausible(name, value):
            raise ProtocolError("bad-record", f"its {name} is {value}")
    if len(record.partners) > MAX_PARTNERS or not all(_PEER_ID.fullmatch(partner) for partner in record.partners):
        raise ProtocolError("bad-record", f"its partners are not at most {MAX_PARTNERS} peers")
    try:
        for address in record.addresses:
            location, _, relay_key = address.partition("/")
            parse_address(location)
            if "/" in address and not _PUBLIC_KEY.fullmatch(relay_key):
                raise ValueError(f"{address[:80]!r} names no relay")
        if record.node:
            parse_multiaddr(record.node)
    except (ValueError, ConfigError) as error:
        raise ProtocolError("bad-record", str(error)) from error
