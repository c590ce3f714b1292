"""`peer.lm.daemon.trackers`: rounds are logged to TensorBoard and wandb, whose errors do not affect training."""

import json
import math
import os
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from peer import events
from peer.errors import ConfigError
from peer.events import EventRecord
from peer.lm.daemon import trackers
from peer.lm.daemon.config import Config
from peer.lm.daemon.trackers import Listener, event_listener, scalars, tracker_thread
from peer.lm.manifest import Manifest
from tests.support.messages import collect_messages
from tests.support.sample_events import EXCHANGE, ROUND, START

RUN = Manifest.preset("gpt-nano")
STARTED = events.record(START, 0.0)


def round_event(number: int, loss: float = 2.5) -> EventRecord:
    return events.record(replace(ROUND, round=number, loss=loss), 0.0)


# ---------------------------------------------------------------- the tracker thread


def test_scalars_use_event_field_names_and_omit_nulls() -> None:
    found = scalars(round_event(4, math.nan))
    numbers = {name for name, value in round_event(4).items() if isinstance(value, (int, float))}
    assert found.keys() == numbers - {"round", "loss"} | {"tokens_per_s"}
    assert (found["lr"], found["tokens_per_s"], found["local_update_norm"]) == (1e-3, 512.0, 0.5)


def test_a_failing_tracker_is_reported_once() -> None:
    def track(start: EventRecord, records: Iterator[EventRecord]) -> None:
        raise RuntimeError("no room")

    messages = collect_messages()
    with tracker_thread("fake", track) as log:
        for record in (STARTED, round_event(4), STARTED):
            log(record)
    (message,) = messages
    assert "--log fake" in message and "RuntimeError: no room" in message


def test_hung_tracker_delays_neither_training_nor_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trackers, "CLOSE_TIMEOUT_S", 0.01)
    gate, rounds = threading.Event(), Future[list[int]]()

    def track(start: EventRecord, records: Iterator[EventRecord]) -> None:
        gate.wait()
        rounds.set_result([record["round"] for record in records])

    with tracker_thread("fake", track) as log:
        for record in (round_event(9), STARTED, events.record(EXCHANGE, 0.0), *map(round_event, range(2000))):
            log(record)
    gate.set()
    assert rounds.result(60)[:3] == [0, 1, 2] and len(rounds.result()) <= trackers.QUEUE_EVENTS


# ---------------------------------------------------------------- real trackers


def log_to(name: str, home: Path) -> AbstractContextManager[Listener]:
    return event_listener(Config(home=home, log=(name,)), RUN, lambda record: None)


def test_tensorboard_curves_continue_after_a_restart(tmp_path: Path) -> None:
    import torch.utils.tensorboard  # noqa: F401  the first import can outlast CLOSE_TIMEOUT_S
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    for start, rounds in ((3, (4, 5, 6)), (4, (5, 6, 7))):  # killed at 6, resumed at 4
        with log_to("tensorboard", tmp_path) as log:
            log({**STARTED, "round": start})
            for number in rounds:
                log(round_event(number, loss=10.0 * start + number))
    found = EventAccumulator(str(tmp_path / "tensorboard"))
    found.Reload()
    assert [(point.step, point.value) for point in found.Scalars("loss")] == [(4, 34), (5, 45), (6, 46), (7, 47)]
    assert {"lr", "tokens_per_s", "local_update_norm", "stall_s", "peers", "exchanges"} <= set(found.Tags()["scalars"])
    (text, *_) = found.Tensors("run/text_summary")
    assert b'name = "gpt-nano"' in text.tensor_proto.string_val[0]


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("variables", "why"),
    [
        ({"WANDB_MODE": "offline"}, ""),
        ({}, "found no account"),
        ({"WANDB_API_KEY": "0" * 40, "WANDB_BASE_URL": "http://127.0.0.1:1"}, "could not connect"),
    ],
    ids=["requested", "no account", "no server"],
)
def test_wandb_logs_the_rounds_and_the_manifest_offline(tmp_path: Path, variables: dict[str, str], why: str) -> None:
    script = f"""
import json, sys
from pathlib import Path
from peer.cli.main import print_messages
from peer.lm.daemon.config import Config
from peer.lm.manifest import Manifest
from peer.lm.daemon import trackers
config = Config(home=Path({str(tmp_path)!r}), log=("wandb:our-project",))
trackers.CLOSE_TIMEOUT_S = 120.0
trackers.WANDB_INIT_TIMEOUT_S = 10.0
print_messages(print)
with trackers.event_listener(config, Manifest.preset("gpt-nano"), lambda record: None) as log:
    for line in sys.stdin:
        log(json.loads(line))
"""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("WANDB_")}
    lines = "".join(json.dumps(record) + "\n" for record in (STARTED, *map(round_event, (4, 5, 6, 5))))
    done = subprocess.run(
        [sys.executable, "-P", "-W", "error", "-c", script],
        input=lines,
        env={**environment, "HOME": str(tmp_path), "NETRC": str(tmp_path / "none"), **variables},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert why in done.stdout and len(done.stdout.splitlines()) == bool(why), done.stdout
    (folder,) = (tmp_path / "wandb").glob("offline-run-*")
    (file,) = folder.glob("run-*.wandb")
    history, run = wandb_records(file)
    assert [(step["round"], step["loss"], step["tokens_per_s"]) for step in history] == [
        (number, 2.5, 512.0) for number in (4, 5, 6, 5)
    ]
    assert run["project"] == "our-project"
    assert run["config"]["run"] == json.loads(RUN.canonical())
    assert "addresses" not in run["config"]["peer"]


def wandb_records(file: Path) -> tuple[list[dict[str, float]], dict[str, Any]]:
    """Return the steps and the run stored in an offline run's file."""
    from wandb.proto import wandb_internal_pb2

    history, run = list[dict[str, float]](), dict[str, Any]()
    for data in leveldb_log(file.read_bytes()):
        entry = wandb_internal_pb2.Record.FromString(data)
        if entry.HasField("history"):
            items = entry.history.item
            history.append({item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items})
        if entry.HasField("run"):
            config = {item.key: json.loads(item.value_json) for item in entry.run.config.update}
            run = {"project": entry.run.project, "config": config}
    return history, run


def leveldb_log(data: bytes) -> Iterator[bytes]:
    """Yield the entries of a LevelDB log (fragments in 32 KiB blocks) that follows wandb's 7-byte header."""
    entry, place = b"", 7
    while place + 7 <= len(data):
        if (left := -place % 32768) and left < 7:
            place += left  # no fragment starts there
            continue
        _, length, kind = struct.unpack_from("<IHB", data, place)
        entry += data[place + 7 : place + 7 + length]
        place += 7 + length
        if kind in (1, 4):  # a full entry or its last fragment
            yield entry
            entry = b""


# ---------------------------------------------------------------- without the package


def test_a_missing_package_is_reported_with_the_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "tensorboard", None)
    message = r"--log tensorboard needs an optional dependency: .* install tensorboard"
    with pytest.raises(ConfigError, match=message), log_to("tensorboard", Path()):
        pass


def test_same_named_folder_is_not_a_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "wandb", raising=False)
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    (tmp_path / "wandb").mkdir()
    with pytest.raises(ConfigError, match="pip install"), log_to("wandb", tmp_path):
        pass
