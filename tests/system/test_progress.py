"""`peer.system.progress`: the current activity is reported after a silence, and a file gets few progress lines."""

import asyncio
import io
import itertools
import logging
import math
import os
from pathlib import Path

import pytest

from peer.cli.join import Printer
from peer.cli.main import print_messages
from peer.system import runtime
from peer.system.progress import FILE_INTERVAL_S, Heartbeat, heartbeat, log_progress
from tests.support.memory_swarm import MemorySwarm, tiny_run
from tests.support.messages import collect_messages


def test_innermost_activity_is_reported_only_after_a_quiet_period() -> None:
    now_s, messages = 0.0, collect_messages()
    heartbeat = Heartbeat(lambda: now_s)

    def wait(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds
        heartbeat.poll()

    with heartbeat.activity(lambda: "round 1"):
        wait(20)
        heartbeat.admit_line("a message")
        wait(20)
        with heartbeat.activity("saving"):
            wait(9)
            wait(9)
        wait(20)
        with heartbeat.activity(""):
            wait(100)
    wait(100)
    assert list(messages) == ["still saving (9 s)", "round 1"]


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_terminal_gets_every_progress_line(is_terminal: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "isatty", lambda _: is_terminal)
    printed = list[str]()
    print_messages(printed.append)
    with heartbeat.running():
        for line in ("1", "2", "3"):
            log_progress("download", line)
        logging.getLogger("peer").info("done")
    assert printed == (["1", "2", "3", "done"] if is_terminal else ["1", "done"])


def test_topics_take_turns_with_their_latest_lines_until_another_message_is_printed() -> None:
    now_s = 0
    pacer = Heartbeat(lambda: now_s)
    pacer.min_interval_s = FILE_INTERVAL_S
    printed = list[str]()
    handler = logging.Handler()
    handler.addFilter(pacer)
    handler.emit = lambda record: printed.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("peer").addHandler(handler)
    for now_s in range(200):
        pacer.poll()
        if now_s < 100:
            log_progress("round", f"round {now_s}")
            log_progress("loss", f"loss {now_s}")
        elif now_s == 100:
            logging.getLogger("peer").info("done")
    assert printed == ["round 0", "loss 29", "round 59", "loss 89", "done"]


@pytest.mark.virtual
@pytest.mark.parametrize("step_s", [2.0, 40.0], ids=["short rounds", "long rounds"])
@pytest.mark.slow
async def test_a_daemon_writes_at_most_two_progress_lines_per_minute_to_a_file(
    tmp_path: Path, step_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = io.StringIO()
    printer = Printer(out)
    swarm = MemorySwarm(tmp_path, tiny_run(rounds=1000))
    print_messages(printer.print)
    state = {"_clock": runtime.uptime, "min_interval_s": FILE_INTERVAL_S, "_progress_s": -math.inf, "_output_s": 0.0}
    for name, value in state.items():
        monkeypatch.setattr(heartbeat, name, value)
    swarm.step_s["ann"] = step_s
    swarm.join("ann")
    times_s = list[int]()
    for second in range(240):
        while swarm.records["ann"]:
            printer.event(swarm.records["ann"].pop(0))
        heartbeat.poll()
        lines = [line for line in out.getvalue().splitlines() if line.startswith(("round", "validation", "still"))]
        times_s += [second] * (len(lines) - len(times_s))
        await asyncio.sleep(1)
    await swarm.stop()
    assert len(lines) >= 6 and any(": loss" in line for line in lines)
    assert min(after - before for before, after in itertools.pairwise(times_s)) >= 30
