"""Fixtures that keep model and tokenizer tests offline."""

from __future__ import annotations

import socket
from typing import Any

import pytest


@pytest.fixture(autouse=True)
def offline(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every connection attempt fail, except in slow tests, which may download a model."""

    def refuse(*_: Any) -> None:
        raise OSError("no network here")

    if not request.node.get_closest_marker("slow"):
        monkeypatch.setattr(socket.socket, "connect", refuse)
