"""Fixtures that keep model and tokenizer tests offline."""

import socket
from typing import Any

import pytest


@pytest.fixture(autouse=True)
def offline(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make connections to other machines fail, except in slow tests, which may download a model."""
    connect = socket.socket.connect

    def refuse(self: socket.socket, address: Any) -> None:
        if address[0] != "127.0.0.1":
            raise OSError("no network here")
        connect(self, address)

    if not request.node.get_closest_marker("slow"):
        monkeypatch.setattr(socket.socket, "connect", refuse)
