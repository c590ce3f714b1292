"""`peer bootstrap LINK` follows the access list of its run."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import peer
from peer.errors import Unreachable
from peer.net.client import ClientOptions, connect
from peer.net.hivemind_node import PORTS_FILE
from peer.net.identity import Identity
from peer.run.access import AccessList
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.system.home import Home
from tests.net.discovery import ME, OTHER, record, wait_until
from tests.support.process_swarm import Processes, run_peer


@pytest.mark.slow
async def test_the_node_refuses_new_keys_of_a_void_link_and_tells_them_why(processes: Processes) -> None:
    run = peer.Run("closed", rounds=1, round_seconds=5).sign(ME)
    home = processes.folder / "node"
    processes.start("node", "bootstrap", str(run.link()), "--port", "0", "--listen", "127.0.0.1", "--home", home)
    await asyncio.to_thread(processes.until, lambda: "relays only" in processes.log("node"))
    relay = f"127.0.0.1:{(home / PORTS_FILE).read_text().split()[0]}/{Identity.load(home).public_key.hex()}"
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
