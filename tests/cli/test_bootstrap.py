"""`peer bootstrap LINK` follows the access list of its run."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

import peer
from peer.cli.bootstrap import command
from peer.cli.home import status_command
from peer.errors import ConfigError, Unreachable
from peer.net.client import ClientOptions, connect
from peer.net.identity import Identity
from peer.net.ports import PORT_FILE
from peer.run.access import AccessList
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.system.home import BOOTSTRAP_HOME, Home
from tests.net.discovery import ME, OTHER, record, wait_until
from tests.support.process_swarm import Processes, run_peer


@pytest.mark.slow
async def test_the_node_refuses_new_keys_of_a_void_link_and_tells_them_why(processes: Processes) -> None:
    run = peer.Run("closed", rounds=1, round_seconds=5).sign(ME)
    home = processes.folder / "node"
    processes.start("node", "bootstrap", str(run.link()), "--port", "0", "--listen", "127.0.0.1", "--home", home)
    await asyncio.to_thread(processes.until, lambda: "relays only" in processes.log("node"))
    relay = f"127.0.0.1:{(home / PORT_FILE).read_text().split()[0]}/{Identity.load(home).public_key.hex()}"
    behind_nat = replace(record(OTHER, host=relay), ticket=run.ticket(OTHER.peer_id))
    signed = AmendmentStore(run)
    signed.sign(Amendment(1, AccessList(is_invitation_only=True)), ME)
    async with connect(ClientOptions(secret=run.secret)) as network:

        async def is_refused() -> bool:
            with pytest.raises(Unreachable) as raised:
                await network.dial(behind_nat.addresses[0], 30)
            return "personal link" in str(raised.value)

        assert not await is_refused()
        assert await signed.synchronize(network, [behind_nat])
        await wait_until(is_refused)
        received = AmendmentStore(run)
        assert await received.synchronize(network, [behind_nat]) and received.current == signed.current


@pytest.mark.slow
def test_the_node_reuses_its_link_and_options_but_not_those_of_a_failed_start(processes: Processes) -> None:
    link = peer.Run("closed", rounds=1, round_seconds=5).sign(ME).link()
    home = Home(processes.folder / "node")

    def start(name: str, *arguments: str) -> str:
        processes.start(name, "bootstrap", *arguments, "--home", home.path)
        processes.until(lambda: "/p2p/" in processes.log(name))
        processes.stop(name)
        return processes.log(name)

    start(
        "first", str(link), "--port", "0", "--listen", "127.0.0.1", "--announce", "localhost", "--max-upload", "5Mbit"
    )
    run_peer("bootstrap", "--listen", "203.0.113.5", "--forget", "link", "--home", home.path, status=1)
    output = start("second")
    assert link.run_id in output and "/dns/localhost/" in output and "--max-upload 5Mbit" in output
    assert str(link) not in output + home.config.read_text()
    assert home.link.stat().st_mode & 0o077 == 0
    start("third", "--forget", "link", "--forget", "max-upload")
    output = start("fourth")
    assert link.run_id not in output and "/dns/localhost/" in output and "5Mbit" not in output


@pytest.mark.parametrize(
    ("file", "content", "advice"),
    [
        ("address", "/ip4/203.0.113.5/tcp/7700/p2p/12D3KooW", "identity.key"),
        ("link", "peerloom:3wqSXRAY", "saved link"),
        ("config.toml", 'quota = "5GB"', "--max-upload"),
    ],
)
def test_a_home_that_would_not_work_as_its_owner_expects_is_refused(
    tmp_path: Path, file: str, content: str, advice: str
) -> None:
    (tmp_path / file).write_text(content)
    error = CliRunner().invoke(command, ["--home", str(tmp_path), "--port", "0", "--listen", "127.0.0.1"]).exception
    assert isinstance(error, ConfigError) and advice in str(error) and str(tmp_path) in str(error)


def test_the_status_finds_a_bootstrap_node_in_its_default_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    Home(BOOTSTRAP_HOME).create()
    Home(BOOTSTRAP_HOME).write_address(f"/ip4/203.0.113.5/tcp/7700/p2p/{ME.dht_id}")
    assert "203.0.113.5" in CliRunner().invoke(status_command, ["--json"]).output
