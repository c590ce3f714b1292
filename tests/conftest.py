"""Settings of all tests: one torch thread a process, and how many examples hypothesis draws.

Tests run beside each other's processes on few cores, where more threads only get in the way. No single example has a
deadline: on a busy machine any of them may take a second.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import torch
from hypothesis import settings

from tests.support.fake_huggingface_hub import fake_hub as fake_hub
from tests.support.process_swarm import Processes, ProcessSwarm
from tests.support.small_disk import small_disk as small_disk

torch.set_num_threads(1)
# of processes that tests start
os.environ["OMP_NUM_THREADS"] = "1"
if "TWIN_LOG" not in os.environ:  # else they inherit the second device
    os.environ["PYTHONPATH"] = str(Path(__file__).parent / "support" / "same_priority")
os.environ["HF_HUB_OFFLINE"] = "1"
settings.register_profile("quick", deadline=None, max_examples=25)
settings.register_profile("full", deadline=None, max_examples=100)
settings.load_profile("quick")


@pytest.fixture(autouse=True)
def fresh_logger() -> Iterator[None]:
    """Tests begin with the logger `peer` as it is before a command configures it."""
    logger = logging.getLogger("peer")
    logger.handlers, logger.propagate = [], True
    logger.setLevel(logging.INFO)
    yield
    logger.handlers, logger.propagate = [], True


LONGEST = (
    "running_swarm",
    "compose/test_swarm",
    "web/test_page",
    "peer_swarm",
    "nat_traversal",
    "process_faults",
    "benchmarks",
)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start with the files that take longest; the others fill the gaps, so that all processes end at about once."""
    items.sort(key=lambda item: not any(name in str(item.path) for name in LONGEST))


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    """Background processes, none of which outlives the test."""
    with closing(Processes(tmp_path)) as processes:
        yield processes


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[ProcessSwarm]:
    """Real daemons, none of which outlives the test."""
    with closing(ProcessSwarm(tmp_path)) as swarm:
        yield swarm
