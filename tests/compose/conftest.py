"""A containerized swarm shared by the tests of a module, which are skipped if Docker is unavailable."""

from collections.abc import Iterator

import psutil
import pytest

from tests.compose.engine import engine, missing
from tests.compose.image import TORCH
from tests.compose.swarm import Swarm, swarm

MEMORY_BYTES = (16 if TORCH == "cuda" else 8) << 30
"""Free memory required for the image, the volumes and the daemons."""


@pytest.fixture(scope="module")  # not "session": the containers would keep training during later tests
def containers() -> Iterator[Swarm]:
    why_not = missing()
    if why_not:
        pytest.skip(why_not)
    if psutil.virtual_memory().available < MEMORY_BYTES:
        pytest.skip(f"less than {MEMORY_BYTES / 1e9:.1f} GB of memory are free")
    with engine() as running, swarm(running, running.folder) as found:
        yield found
