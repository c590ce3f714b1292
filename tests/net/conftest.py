"""DHT nodes that are closed at teardown."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.net.discovery import StartNode
from tests.net.lone_node import LoneNode


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[StartNode]:
    """Start a node with `start("name", bootstraps=[...])`. Reusing a name reuses its home folder."""
    async with AsyncExitStack() as stack:

        async def start(name: str, port: int = 0, **options: Any) -> LoneNode:
            home = tmp_path / name
            home.mkdir(exist_ok=True)
            dht = LoneNode(home, **options)
            await dht.start(port)
            stack.push_async_callback(dht.close)
            return dht

        yield start
