"""A containerized swarm shared by the tests of a module, which are skipped if Docker is unavailable."""

from collections.abc import Iterator

import pytest

from tests.compose.engine import engine, missing
from tests.compose.swarm import Swarm, swarm


@pytest.fixture(scope="module")  # not "session": the containers would keep training during later tests
def containers() -> Iterator[Swarm]:
    why_not = missing()
    if why_not:
        pytest.skip(why_not)
    with engine() as running, swarm(running, running.folder) as found:
        yield found
