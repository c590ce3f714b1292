"""Generators of nearly valid input: mutated bytes, and messages with mutated fields."""

import random
from collections.abc import Sequence
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message as Proto
from google.protobuf.message_factory import GetMessageClass
from hypothesis import strategies as st

LONGEST_REPEAT = 2000

NASTY = (
    *(b"", b"\0", b"\xff", b"\0" * 40, b"\xff" * 9 + b"\x01", b"\xff" * 11, b"\xff\xff\xff\xff\x0f", b"\x80" * 12),
    *(b"\0\0\xc0\x7f", b"\0\0\x80\x7f", b"\xc0\x7f", b"\xff\x7f", b"\0\0\0\0\0\0\xf8\x7f", b"\0\0\0\0\0\0\xf0\x7f"),
    *(b"\x0b" * 200, b"\x1a\x00", b"[" * 200, b'{"a":' * 200, b"a." * 200, b"9" * 400, b"1e999", b"-1", b"NaN"),
    *(b'"', b"'''", b"\n", b"\\u0000", b"\xed\xa0\x80", "\N{FULLWIDTH DIGIT ONE}\N{RIGHT-TO-LEFT OVERRIDE}".encode()),
)
"""Unterminated varints, NaN and infinity in every width, unclosed groups and lists, and invalid text."""


KINDS = ("cut", "drop", "flip", "repeat", "insert", "overwrite")
SEEDS = st.integers(0, 2**32 - 1)


def damage(data: bytes, seed: int, pieces: Sequence[bytes] = NASTY) -> bytes:
    """Return the data with up to four mutations, or unchanged for seed 0."""
    draw = random.Random(seed)
    for _ in range(seed % 5):
        first = draw.randint(0, len(data))
        last = draw.randint(first, len(data))
        piece = draw.choice(pieces)
        match draw.choice(KINDS):
            case "cut":
                last, piece = len(data), b""
            case "drop":
                piece = b""
            case "flip":
                last = first + 1
                piece = bytes(byte ^ 1 << draw.randrange(8) for byte in data[first:last])
            case "repeat":
                piece = data[first:last] * (1 + LONGEST_REPEAT // (last - first + 1))
            case "insert":
                last = first
            case "overwrite":
                last = first + len(piece)
        data = data[:first] + piece + data[last:]
    return data


def damaged(valid: Sequence[bytes]) -> st.SearchStrategy[bytes]:
    """Draw one of the valid inputs and mutate it, possibly by splicing in parts of the others."""
    return st.builds(damage, st.sampled_from(valid), SEEDS, st.just((*NASTY, *valid)))


_NUMBERS = st.sampled_from((0, 1, 2, 3, 7, 255, 2**31 - 1, 2**32 - 1))
_FLOATS = st.sampled_from((0.0, -0.0, 1.0, 0.5, -1.0, 1e-40, 3e38, float("inf"), float("nan"))) | st.floats(width=32)
_TEXTS = st.text(max_size=9) | st.sampled_from(("", "x" * 200, "\0", "\x1b[2J", "none", "rank-int4", "run", "same"))
_DRAWN = {
    FieldDescriptor.CPPTYPE_UINT32: _NUMBERS,
    FieldDescriptor.CPPTYPE_UINT64: _NUMBERS | st.sampled_from((2**63, 2**64 - 1)),
    FieldDescriptor.CPPTYPE_INT64: _NUMBERS | st.sampled_from((-1, -(2**63), 2**63 - 1)),
    FieldDescriptor.CPPTYPE_BOOL: st.booleans(),
    FieldDescriptor.CPPTYPE_DOUBLE: _FLOATS | st.sampled_from((1e308, 5e-324)),
    FieldDescriptor.CPPTYPE_FLOAT: _FLOATS,
    FieldDescriptor.CPPTYPE_ENUM: st.integers(0, 3),
}


def worded(valid: Proto) -> st.SearchStrategy[Any]:
    """Draw variants of a message in which some fields take arbitrary values of their type."""
    return _message(valid.DESCRIPTOR).map(lambda drawn: _replaced(valid, drawn))


def _replaced(valid: Proto, drawn: Proto) -> Proto:
    message = type(valid)()
    message.CopyFrom(valid)
    for field, _ in drawn.ListFields():
        message.ClearField(field.name)
    message.MergeFrom(drawn)
    return message


def _message(kind: Any) -> st.SearchStrategy[Any]:
    fields = {field.name: _field(field) for field in kind.fields}
    return st.fixed_dictionaries({}, optional=fields).map(lambda drawn: GetMessageClass(kind)(**drawn))


def _field(field: FieldDescriptor) -> st.SearchStrategy[Any]:
    if field.message_type is not None:
        one = st.deferred(lambda: _message(field.message_type))
    elif field.type == FieldDescriptor.TYPE_BYTES:
        one = st.sampled_from((b"", b"x" * 16, b"\xff" * 300)) | st.binary(max_size=20)
    elif field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
        one = _TEXTS
    else:
        one = _DRAWN[field.cpp_type]
    return st.lists(one, max_size=4) if field.is_repeated else one
