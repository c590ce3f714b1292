"""Waits on unresponsive processes and machines time out."""

import asyncio
import os
import signal
import socket
from pathlib import Path

import pytest

from peer.errors import ConfigError
from peer.lm.models import hub_client
from peer.net import pipes
from peer.net.pipes import TcpPipe
from peer.system import files, subprocesses


def test_a_file_that_stays_locked_is_reported(tmp_path: Path) -> None:
    with (tmp_path / "key").open("wb") as first, (tmp_path / "key").open("rb") as second:
        files.lock_file(first)
        with pytest.raises(ConfigError, match="another process has locked"):
            files.lock_file(second, 0.01)
        first.close()
        files.lock_file(second)


def test_a_frozen_child_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocesses, "GRACE_S", 0.1)
    with subprocesses.running_peer("web", "--home", str(tmp_path)) as process:
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
    assert process.wait() == -signal.SIGKILL


def test_unresponsive_hub_is_a_network_error(monkeypatch: pytest.MonkeyPatch) -> None:
    from huggingface_hub import HfApi, constants

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(hub_client, "REQUEST_TIMEOUT_S", 0.05)
    hub_client.configure_session()
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        pytest.raises(hub_client.network_errors(), match="timed out"),
    ):
        HfApi(f"http://127.0.0.1:{silent.getsockname()[1]}").model_info("owner/name")


async def test_a_relayed_connection_ends_if_one_side_never_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipes, "IDLE_TIMEOUT_S", 0.05)
    monkeypatch.setattr("peer.net.pipes.LINGER_S", 0.05)
    sockets = (*socket.socketpair(), *socket.socketpair())
    sender, first, second, deaf = [TcpPipe(*await asyncio.open_connection(sock=each)) for each in sockets]
    sending = asyncio.create_task(sender.write(bytes(8 << 20)))
    await pipes.splice(first, second)
    await asyncio.gather(sending, sender.close(), deaf.close(), return_exceptions=True)
