"""Fixtures that stop the simulated peers after a test."""

from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from peer.simulation.virtual_swarm import VirtualSwarm
from tests.simulation.tiny_world import MakeSwarm


@pytest.fixture
def make_swarm() -> Iterator[MakeSwarm]:
    with ExitStack() as stack:
        yield lambda world: stack.enter_context(closing(VirtualSwarm(world)))
