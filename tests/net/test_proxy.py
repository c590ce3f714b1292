"""A machine behind an HTTP proxy is told why it cannot reach the swarm."""

from __future__ import annotations

import os

import pytest

from peer.net.base import BootstrapFailure


def test_an_unreachable_bootstrap_node_names_the_proxy_but_not_its_password(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [each for each in os.environ if each.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    failure = BootstrapFailure("/ip4/203.0.113.5/tcp/7700")
    assert "proxy" not in failure.detail
    monkeypatch.setenv("https_proxy", "http://ada:secret@proxy.example:3128")
    assert "https_proxy" in failure.detail and "secret" not in failure.detail
