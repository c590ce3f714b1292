"""Patch releases keep the protocol and the home's formats: today's code uses a recording as the recorded version did.

If one of these tests fails, see "Compatibility" in CONTRIBUTING.md.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from peer import __version__
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Message
from tests.compatibility.readings import READINGS, RECORDING, Recording, parse
from tests.compatibility.record import may_record, series_of

MESSAGES = json.loads((RECORDING / "messages.json").read_text())
EXPECTED = json.loads((RECORDING / "readings.json").read_text())

MAX_OTHER_BYTES = 0.02
"""Fraction of a payload that may differ, because another CPU rounds a few of the quantized values differently."""


def assert_same(actual: Any, expected: Any, path: str) -> None:
    """Compare two readings exactly, except for the rounding of floating-point numbers."""
    if path.endswith("/payload"):
        own, recorded = bytes.fromhex(actual), bytes.fromhex(expected)
        assert len(own) == len(recorded), path
        assert sum(a != b for a, b in zip(own, recorded, strict=True)) <= MAX_OTHER_BYTES * len(own), path
    elif isinstance(expected, dict):
        assert actual.keys() == expected.keys(), path
        for key in expected:
            assert_same(actual[key], expected[key], f"{path}/{key}")
    elif isinstance(expected, list):
        assert len(actual) == len(expected), path
        for index, each in enumerate(expected):
            assert_same(actual[index], each, f"{path}/{index}")
    elif isinstance(expected, float):
        assert actual == pytest.approx(expected, rel=1e-4, abs=1e-6), path
    else:
        assert actual == expected, path


def test_the_recording_is_of_this_series_and_this_protocol() -> None:
    assert (series_of(MESSAGES["version"]), MESSAGES["protocol"]) == (series_of(__version__), PROTOCOL)


@pytest.mark.virtual
@pytest.mark.parametrize("name", EXPECTED)
async def test_recorded_data_has_its_recorded_meaning(name: str, tmp_path: Path) -> None:
    actual = await READINGS[name](Recording(RECORDING, tmp_path))
    assert_same(json.loads(json.dumps(actual)), EXPECTED[name], name)


def test_every_kind_of_message_is_recorded() -> None:
    streams = [*MESSAGES["requests"].values(), *MESSAGES["replies"].values()]
    streams += [each["partner"] for each in MESSAGES["exchanges"].values()]
    kinds = {message.WhichOneof("body") for stream in streams for message in parse(stream)}
    kinds |= {kind for stream in EXPECTED["answers"].values() for message in stream["messages"] for kind in message}
    assert kinds == {field.name for field in Message.DESCRIPTOR.oneofs_by_name["body"].fields}


@pytest.mark.parametrize(
    ("version", "recorded", "is_allowed"),
    [
        ("0.7.0.dev0", "0.7.0.dev0", True),
        ("0.7.0", "0.7.0.dev0", False),
        ("0.7.1.dev0", "0.7.0.dev0", False),
        ("0.7.0.dev0", "0.8.0.dev0", False),
        ("0.10.0", "0.9.0.dev0", True),
    ],
)
def test_a_released_series_cannot_be_recorded_again(version: str, recorded: str, is_allowed: bool) -> None:
    assert may_record(version, recorded) == is_allowed
