"""Everything that is known about what earlier releases have stored. `peer.system.formats` applies the conversions.

A conversion is a pure function from one version of a file to the next. It uses no other code of peerloom, which will
have changed by the time that it runs, and is never edited once it has been released.
"""

import functools
from typing import Any

lazy from google.protobuf import message_factory
lazy from google.protobuf.descriptor_pb2 import FileDescriptorProto
lazy from google.protobuf.json_format import ParseDict
lazy from google.protobuf.message import DecodeError

# ---------------------------------------------------------------- definitions of runs

RETIRED_KEYS = ("outer.orthogonalize",)
"""Settings that no longer have an effect. A definition that has one keeps it, because it is hashed and signed."""

RELEASED_DEFAULTS: dict[str, tuple[Any, ...]] = {
    "unit": ("steps",),
    "shards": (1024,),
    "schedule.kind": ("constant",),
    "schedule.warmup_rounds": (0,),
    "schedule.decay_rounds": (0,),
    "schedule.floor": (0,),
    "outer.gain": ("auto",),
    "outer.lag_rounds": ("auto",),
    "outer.max_lr_scale": (1, "auto"),
    "outer.weight_decay_tokens": (0,),
    "exchange.per_round": (64,),
    "exchange.codec": ("modulo",),
    "exchange.max_lag": (5,),
    "exchange.equal_weights": (False,),
    "exchange.non_iid": (False,),
}
"""Every default of `peer.Run` that a release has stored. A script that relies on today's default resumes such a run."""

# ---------------------------------------------------------------- checkpoints

_STAGES = ("training", "following", "ended", "unconfirmed", "final")
_STATISTICS = ("running_mean", "running_var", "@average")
"""Endings of the names of the averaged buffers."""

_PROJECTION_SIZE = 64


def upgrade_checkpoint_5(old: dict[str, Any]) -> dict[str, Any]:
    """Convert the state.json of the releases up to 0.9.0, which differ although they have one version.

    The tensor files stay as they are. Only releases before 0.9.0 have the key "start_s". Their projections included the
    averaged buffers, so those of a model with such buffers cannot be compared with later ones, and are dropped.
    """
    new = {"origin": [], "settled_tokens": 0} | {key: value for key, value in old.items() if key != "start_s"}
    names = _items(old["files"]["weights.safetensors"]["parts"]["weights"])
    has_projections = "start_s" not in old or not any(name.endswith(_STATISTICS) for name in names)
    if not has_projections:
        new["origin"] = []
    # Before 0.8.0, there was only a total. It goes to an entry that belongs to no peer.
    new["counter"] = (
        _convert_counter(old["counter"]) if "counter" in old else {"keys": [0], "counts": [[old["tokens"]]]}
    )
    if optimizer := old["files"].get("optimizer.safetensors"):
        parts = optimizer["parts"] | {"extra": _convert_extra(optimizer["parts"]["extra"], has_projections)}
        new["files"] = old["files"] | {"optimizer.safetensors": optimizer | {"parts": parts}}
    return new


def _convert_counter(encoded: str) -> dict[str, Any]:
    message = _parse("WorkCounter", bytes.fromhex(encoded))
    keys = list(message.keys)
    if not keys:
        return {"keys": [], "counts": [[]]}
    rows = [[0] * len(keys)]
    for start in range(0, len(message.differences), len(keys)):
        differences = message.differences[start : start + len(keys)]
        rows.append([count + difference for count, difference in zip(rows[-1], differences, strict=True)])
    return {"keys": keys, "counts": rows[1:]}


def _convert_extra(tree: dict[str, Any], has_projections: bool) -> dict[str, Any]:
    """Convert the voters. Those that 0.8.0 has kept apart, because they had succeeded unseen, join them."""
    extra = _items(tree)
    missed = _items(extra.pop("peer.final_model", {"dict": []}))
    if "peer.quorum" in extra:
        quorum = _items(extra["peer.quorum"])
        voters = {name: each["list"] for name, each in _items(quorum["known"]).items()}
        voters |= {name: [summary, "withdrawn"] for name, summary in missed.items()}
        known = {
            name: {"summary": _convert_summary(summary, has_projections), "presence": presence}
            for name, (summary, presence) in voters.items()
        }
        converted: dict[str, Any] = {"absent": {"list": []}} | quorum | {"known": _encode_tree(known)}
        extra["peer.quorum"] = {"dict": list(map(list, converted.items()))}
    return {"dict": list(map(list, extra.items()))}


def _convert_summary(encoded: str, has_projections: bool) -> dict[str, Any]:
    message = _parse("Summary", bytes.fromhex(encoded))
    # Before 0.9.0, three flags told the stage. They did not distinguish "following" from "ended".
    flags = {"ended": message.done, "unconfirmed": message.final, "final": message.succeeded}
    stage = max([message.stage, *(_STAGES.index(name) for name, is_set in flags.items() if is_set)])
    fingerprint = None
    if has_projections and message.HasField("fingerprint"):
        fingerprint = {
            "weights": list(message.fingerprint.weights),
            "frozen": list(message.fingerprint.frozen),
            "statistics": list(message.fingerprint.statistics) or [0.0] * _PROJECTION_SIZE,
        }
    validation = {"loss": message.loss, "round": message.loss_round, "dataset": message.dataset}
    return {
        "round": message.round,
        "generation": message.generation,
        "validation": validation if message.dataset else None,
        "weights": "initial" if message.untrained else "trained",
        "tokens": message.tokens,
        "recent_tokens": message.recent_tokens,
        "init_hash": message.init_hash,
        "work_weight": message.work_weight,
        "stage": _STAGES[stage if fingerprint else min(stage, _STAGES.index("ended"))],  # A vote needs a fingerprint.
        "fingerprint": fingerprint,
        "rejected": list(message.rejected),
    }


def _items(tree: dict[str, Any]) -> dict[str, Any]:
    """Return the outermost level of a dict that a checkpoint has encoded. The values stay encoded."""
    return dict(tree["dict"])


def _encode_tree(value: Any) -> Any:
    if isinstance(value, dict):
        return {"dict": [[key, _encode_tree(each)] for key, each in value.items()]}
    return {"list": list(map(_encode_tree, value))} if isinstance(value, list) else value


# ---------------------------------------------------------------- files that were protobuf messages up to 0.9.0


def parse_amendment_1(data: bytes) -> dict[str, Any]:
    """Convert an amendment. The signature covers the values and not their encoding, so it stays valid."""
    message = _parse("AmendmentUpdate", data)
    return {
        "version": message.version,
        "blocked": message.peers.hex(),
        "terms": message.terms.decode(),
        "signature": message.signature.hex(),
    }


def parse_shapes_1(data: bytes) -> dict[str, Any]:
    """Convert the list of tensors of an auxiliary peer."""
    message = _parse("StateHeader", data)
    return {
        "tensors": [{"name": each.name, "shape": list(each.shape)} for each in message.tensors],
        "unshared": [{"name": each.name, "shape": list(each.shape), "signs": each.signs} for each in message.unshared],
    }


def parse_archive_1(data: bytes) -> dict[str, Any]:
    """Convert the archive of a DHT node. The bytes that each peer has signed are kept as they are."""
    records = [_parse("SignedRecord", each) for each in _parse("CheckInResponse", data).records]
    names = ("record", "public_key", "signature")
    return {"records": [{name: getattr(each, name).hex() for name in names} for each in records]}


_SCHEMA = {
    "WorkCounter": {1: "repeated fixed32 keys", 2: "repeated sint64 differences"},
    "Fingerprint": {1: "repeated float weights", 2: "repeated float frozen", 3: "repeated float statistics"},
    "Summary": {
        1: "uint64 round",
        2: "uint64 generation",
        4: "bool untrained",
        5: "string dataset",
        6: "double loss",
        7: "uint64 loss_round",
        8: "uint64 tokens",
        9: "string init_hash",
        10: "double work_weight",
        11: "bool done",
        12: "bool final",
        13: "Fingerprint fingerprint",
        15: "repeated string rejected",
        16: "uint64 recent_tokens",
        18: "bool succeeded",
        19: "uint32 stage",
    },
    "AmendmentUpdate": {1: "uint64 version", 2: "bytes peers", 3: "bytes signature", 4: "bytes terms"},
    "TensorEntry": {1: "string name", 2: "repeated uint64 shape", 3: "fixed64 signs"},
    "StateHeader": {4: "repeated TensorEntry tensors", 22: "repeated TensorEntry unshared"},
    "SignedRecord": {1: "bytes record", 2: "bytes public_key", 3: "bytes signature"},
    "CheckInResponse": {3: "repeated bytes records"},
}
"""The fields that the releases up to 0.9.0 have stored, by number. None of them has reused a number."""


def _parse(name: str, data: bytes) -> Any:
    """Parse a message of `_SCHEMA`, or raise `ValueError`."""
    try:
        return _message_types()[name].FromString(data)
    except DecodeError as error:
        raise ValueError(str(error)) from error


@functools.cache
def _message_types() -> dict[str, Any]:
    def describe(number: int, declaration: str) -> dict[str, Any]:
        *repeated, kind, name = declaration.split()
        typed = {"type": "TYPE_MESSAGE", "type_name": kind} if kind in _SCHEMA else {"type": f"TYPE_{kind.upper()}"}
        return {"name": name, "number": number, "label": "LABEL_REPEATED" if repeated else "LABEL_OPTIONAL", **typed}

    messages = [
        {"name": name, "field": [describe(*each) for each in fields.items()]} for name, fields in _SCHEMA.items()
    ]
    file = ParseDict({"name": "stored.proto", "syntax": "proto3", "message_type": messages}, FileDescriptorProto())
    return dict(message_factory.GetMessages([file]))
