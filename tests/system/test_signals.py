"""`peer.system.signals`: counting and handling of shutdown signals."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from peer.system.signals import (
    STOP_SIGNALS,
    Interrupts,
    interrupt_main_thread,
    on_shutdown_signal,
    repeating_lost_interrupts,
)

HUP, INT, TERM = signal.SIGHUP, signal.SIGINT, signal.SIGTERM


@pytest.fixture(autouse=True)
def handlers_are_restored() -> Iterator[None]:
    before = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    yield
    assert {number: signal.getsignal(number) for number in STOP_SIGNALS} == before


@pytest.mark.parametrize(
    ("sent", "counts"),
    [
        ([TERM, INT], [1, 2]),
        ([HUP, HUP], [1]),  # from the shell and from the terminal
        ([INT, HUP], [1]),
        ([signal.SIGUSR1, signal.SIGUSR1, TERM], [1]),  # a scheduler's warnings, and then the time limit
        ([signal.SIGUSR2], [1]),
        ([HUP, TERM, TERM], [1]),  # from Slurm and from torchrun
    ],
)
def test_only_ctrl_c_counts_as_a_second_signal(sent: list[signal.Signals], counts: list[int]) -> None:
    noted: list[int] = []
    before = signal.signal(HUP, signal.SIG_DFL)  # the tests may run under nohup
    try:
        with Interrupts(noted.append) as interrupts:
            for number in sent:
                signal.raise_signal(number)
    finally:
        signal.signal(HUP, before)
    assert (noted, interrupts.count) == (counts, counts[-1])


def test_sighup_is_ignored_under_nohup() -> None:
    before = signal.signal(HUP, signal.SIG_IGN)
    try:
        with Interrupts() as interrupts:
            signal.raise_signal(HUP)
            assert interrupts.count == 0
            signal.raise_signal(TERM)
            assert interrupts.count == 1
    finally:
        signal.signal(HUP, before)


def test_any_signal_can_raise_keyboard_interrupt() -> None:
    with pytest.raises(KeyboardInterrupt), Interrupts(interrupt_main_thread):
        signal.raise_signal(TERM)


def test_signal_during_an_import_exits_even_if_the_module_catches_everything(tmp_path: Path) -> None:
    (tmp_path / "careless.py").write_text(
        "import signal\ntry: signal.raise_signal(signal.SIGINT)\nexcept BaseException: pass\n"
    )
    code = (
        "from peer.system.signals import Interrupts, interrupt_main_thread\n"
        "with Interrupts(interrupt_main_thread): import careless\n"
        "print('continued')"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


async def test_a_signal_wakes_an_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    received, selector = asyncio.Event(), asyncio.get_running_loop()._selector  # type: ignore[attr-defined]
    select = selector.select

    def select_after_a_signal(timeout_s: float | None) -> Any:
        monkeypatch.undo()
        os.kill(os.getpid(), TERM)
        return select(timeout_s)

    with on_shutdown_signal(received.set):
        monkeypatch.setattr(selector, "select", select_after_a_signal)
        await asyncio.wait_for(received.wait(), 60)


def test_second_signal_exits_immediately() -> None:
    code = """
import asyncio
from peer.system import signals

signals.DEBOUNCE_S = 0.0

async def work():
    with signals.on_shutdown_signal(lambda: print("leaving", flush=True)):
        print("ready", flush=True)
        await asyncio.sleep(60)

asyncio.run(work())
"""
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        for line in ("ready", "leaving"):
            assert child.stdout.readline() == f"{line}\n"
            child.send_signal(INT)
        assert child.wait(60) == 130


def test_an_interrupt_in_a_finalizer_is_not_lost() -> None:
    class Interrupted:
        def __del__(self) -> None:
            raise KeyboardInterrupt

    def work() -> None:
        with repeating_lost_interrupts():
            Interrupted()
            for _ in range(6000):
                time.sleep(0.01)

    with pytest.raises(KeyboardInterrupt):
        work()


def test_an_exit_leaks_no_semaphore() -> None:
    script = "import tqdm\nfrom peer.system.signals import exit_process\ntqdm.tqdm.get_lock()\nexit_process(0)\n"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
