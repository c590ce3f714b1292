"""A script that has not configured logging is told what a slowly starting swarm is doing."""

import asyncio
import logging
from pathlib import Path

import pytest

import peer
from peer.net.base import Serve
from peer.net.memory_network import MemoryHub, MemoryNetwork
from tests.support.process_swarm import Processes


class HangingNetwork(MemoryNetwork):
    async def start(self, serve: Serve) -> None:
        await asyncio.Event().wait()


def test_a_slow_start_is_not_silent(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.system.progress.MAX_SILENCE_S", 0.0)
    monkeypatch.setattr(logging.getLogger("peer"), "propagate", False)  # hides pytest's handlers
    logging.getLogger("peer").setLevel(logging.NOTSET)
    run = peer.Run("net", rounds=1, round_seconds=1)
    with peer.Swarm(run, tmp_path, organize=False, network=HangingNetwork(MemoryHub(), "ann")):
        assert str(tmp_path) in capsys.readouterr().err
        Processes(tmp_path).until(lambda: "still starting the network" in capsys.readouterr().err, 60)
