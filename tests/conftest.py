"""Global test configuration: one torch thread per process, Hypothesis, the virtual clock, tiers and timeouts.

Tests run in parallel on few cores, where extra threads only add contention. Hypothesis deadlines are disabled because
any example may take a second on a busy machine.
"""

import atexit
import functools
import gc
import inspect
import logging
import os
import re
import signal
import tempfile
from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path

import pytest
import torch
from hypothesis import settings

from peer.simulation.virtual_runtime import run_virtual
from peer.system.files import find_memory_folder
from tests.lm.fake_huggingface_hub import fake_hub as fake_hub
from tests.lm.local_training import close_local_peers
from tests.support.process_swarm import Processes, ProcessSwarm
from tests.support.small_disk import small_disk as small_disk

SLOW_TIMEOUT_S = 1800
REPEAT_ALARM_S = 5

torch.set_num_threads(1)
gc.set_threshold(20_000)  # The default makes the collector scan the objects of torch and transformers too often.
atexit.register(gc.unfreeze)  # Triton would report the objects of `frozen_heap` as leaks.
os.fsync = lambda fd: None  # No test cuts the power. Subprocesses still wait for the disk.
# for subprocesses started by tests
os.environ["OMP_NUM_THREADS"] = "1"
if "TWIN_LOG" not in os.environ:  # otherwise they inherit the second device
    paths = [str(Path(__file__).parent / "support" / "same_priority"), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
os.environ["HF_HUB_OFFLINE"] = "1"
os.environ |= dict.fromkeys(("DBUS_SESSION_BUS_ADDRESS", "DBUS_SYSTEM_BUS_ADDRESS"), "disabled:")
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # otherwise each of them compiles peerloom again
for number in (signal.SIGHUP, signal.SIGINT):  # ignored under nohup and in background jobs
    if signal.getsignal(number) == signal.SIG_IGN:
        # Unlike SIG_IGN, subprocesses do not inherit a handler.
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else lambda *_: None)
settings.register_profile("quick", deadline=None, max_examples=25, derandomize=True)
settings.register_profile("full", deadline=None, max_examples=100, derandomize=False)
settings.load_profile("quick")


@pytest.fixture
def tmp_path(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """Keep the files of a virtual test in memory, because all of its peers stop while one waits for the disk."""
    if request.node.get_closest_marker("virtual") and (parent := find_memory_folder()):
        with tempfile.TemporaryDirectory(prefix="pytest-", dir=parent) as folder:
            yield Path(folder)
    else:
        yield tmp_path


@pytest.fixture(autouse=True, scope="module")
def frozen_heap() -> None:
    """Hide the objects of earlier modules from the garbage collector, whose scans would otherwise take a second."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def fresh_logger() -> Iterator[None]:
    """Reset the `peer` logger to its unconfigured state for each test."""
    logger = logging.getLogger("peer")
    logger.handlers, logger.propagate = [], True
    logger.setLevel(logging.INFO)
    yield
    logger.handlers, logger.propagate = [], True


@pytest.fixture(autouse=True)
def local_peers() -> Iterator[None]:
    """Close the `LocalPeer` objects that a test has created."""
    yield
    close_local_peers()


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(collector: pytest.Module | pytest.Class, name: str, obj: object) -> None:
    """Run the `async def` tests that are marked `virtual` under `run_virtual`, instead of pytest-asyncio.

    Fixtures run outside of the virtual runtime, so the test itself creates everything that reads a clock or has a lock.
    """
    if not inspect.iscoroutinefunction(obj) or not collector.istestfunction(obj, name):
        return
    marks = [*collector.iter_markers(), *getattr(obj, "pytestmark", ())]
    if any(mark.name == "virtual" for mark in marks):
        setattr(collector.obj, name, functools.wraps(obj)(lambda *args, **kwargs: run_virtual(obj(*args, **kwargs))))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer() -> Generator[None, object, object]:
    """Repeat the alarm of pytest-timeout, since a task or a virtual thread that it hits only stores the exception."""
    result = yield
    signal.setitimer(signal.ITIMER_REAL, signal.getitimer(signal.ITIMER_REAL)[0], REPEAT_ALARM_S)
    return result


LONGEST = (
    "test_runbook",
    "slurm/test_recipe",
    "test_leaks",
    "tests/gpu/",
    "test_notebooks",
    "test_suspend",
    "test_examples",
)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Add the implied markers, and run the slowest files first, so that all workers finish at about the same time."""
    for item in items:
        if item.get_closest_marker("release") or item.get_closest_marker("realtime"):
            item.add_marker("slow")
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))
    items.sort(key=lambda item: not any(name in str(item.path) for name in LONGEST))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--expected-skips", metavar="REGEX", help="fail if a test is skipped for any other reason")


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail on unexpected skips, so that a missing tool or permission cannot turn CI green."""
    expected = session.config.getoption("expected_skips")
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if expected is None or reporter is None:
        return
    for report in reporter.stats.get("skipped", []):
        _, _, reason = report.longrepr
        if not re.search(expected, reason):
            reporter.write_line(f"\nUNEXPECTED SKIP {report.nodeid}: {reason}", red=True)
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    """Background processes that are killed at teardown."""
    with closing(Processes(tmp_path)) as processes:
        yield processes


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[ProcessSwarm]:
    """Daemon processes that are killed at teardown."""
    with closing(ProcessSwarm(tmp_path)) as swarm:
        yield swarm
