"""Peers on the same LAN discover each other without any address, tested in isolated network namespaces."""

import asyncio
import ctypes
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from peer.events import EventRecord
from peer.lm.manifest import Manifest
from peer.net.addresses import Multiaddr
from peer.net.identity import Identity
from peer.net.interfaces import is_own_address
from peer.net.lan_discovery import MAX_LAN_PEERS, SERVICE, Announcement, LanDiscovery
from peer.net.network import InternetNetwork
from peer.system import event_log
from tests.net.discovery import wait_until
from tests.support.process_swarm import PEER

KEY, OTHER_KEY = 64 * "a", 64 * "b"
NODE = "12D3KooWFif5sUGT1UfvoSmQbZVf82WbfYunwJkBNGcxBN8AKLde"
HOSTS = ("192.168.7.1", "192.168.7.2")
DEADLINE_S = 240.0
CLONE_NEWNET = 0x40000000


# ---------------------------------------------------------------- announcement validation


def properties(peer: str = f"{KEY}@192.168.7.5:7700", node: str = f"/ip4/192.168.7.5/tcp/7701/p2p/{NODE}") -> Any:
    return {b"peer": peer.encode(), b"node": node.encode()}


def test_announcement_round_trips() -> None:
    found = Announcement.parse(properties())
    assert found is not None
    assert found == Announcement(f"{KEY}@192.168.7.5:7700", Multiaddr("ip4", "192.168.7.5", 7701, NODE))
    assert {name.encode(): value.encode() for name, value in found.properties.items()} == properties()


@pytest.mark.parametrize(
    "wrong",
    [
        {},
        {b"peer": properties()[b"peer"]},
        properties() | {b"node": None},
        properties() | {b"peer": b"\xff"},
        properties(peer="192.168.7.5:7700"),
        properties(peer=f"{KEY}@192.168.7.5"),
        properties(peer=f"{KEY}@192.168.7.5:7700/{OTHER_KEY}"),
        properties(peer=f"{KEY}@printer.local:7700"),
        properties(peer=f"{KEY}@203.0.113.5:7700"),
        properties(peer=f"{KEY}@127.0.0.1:7700"),
        properties(peer=f"{KEY}@0.0.0.0:7700"),
        properties(peer=f"{KEY}@[2001:db8::5]:7700"),
        properties(node="/ip4/192.168.7.5/tcp/7701"),
        properties(node=f"/dns/printer.local/tcp/7701/p2p/{NODE}"),
        properties(node=f"/ip4/203.0.113.5/tcp/7701/p2p/{NODE}"),
        properties(node=f"/ip6/::1/tcp/7701/p2p/{NODE}"),
    ],
)
def test_malformed_or_non_private_announcement_is_refused(wrong: dict[bytes, bytes | None]) -> None:
    assert Announcement.parse(wrong) is None


def test_local_addresses_are_recognized() -> None:
    assert is_own_address("127.0.0.1")
    assert not is_own_address("203.0.113.5")
    assert not is_own_address("localhost"), "names are not resolved"


# ---------------------------------------------------------------- discovery in an isolated namespace


@pytest.fixture
def namespaces() -> None:
    """Skip the test if network namespaces cannot be created."""
    tools = all(map(shutil.which, ("ip", "unshare", "nsenter")))
    if not tools or os.geteuid() or subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode:
        pytest.skip("network namespaces need root, iproute2 and util-linux")


def configure(*orders: str) -> None:
    """Run `ip` commands in this thread's network namespace."""
    subprocess.run(["ip", "-batch", "-"], input="\n".join(orders).encode(), check=True, capture_output=True)


def use_address(address: str) -> None:
    """Change the address of this thread's host, as when it joins a new network."""
    configure("addr flush dev lan0", f"addr add {address}/24 dev lan0", "route add default dev lan0")


def on_a_host(address: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run a coroutine on an isolated host with one address; exceptions propagate."""

    def run() -> None:
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0  # affects only this thread
        configure("link set lo up", "link add lan0 type veth peer name lan1", "link set lan0 up", "link set lan1 up")
        use_address(address)
        asyncio.run(asyncio.wait_for(work(), DEADLINE_S))

    with ThreadPoolExecutor(1) as pool:
        pool.submit(run).result()


def announcement(key: str, port: int) -> Callable[[str], Announcement]:
    return lambda host: Announcement(f"{key}@{host}:{port}", Multiaddr("ip4", host, port + 1, NODE))


def test_two_peers_find_each_other_and_one_that_has_left_is_forgotten(namespaces: None) -> None:
    async def work() -> None:
        joined, joined_by_other = asyncio.Queue[Multiaddr](), asyncio.Queue[Multiaddr]()
        one = LanDiscovery(announcement(KEY, 7700), joined.put)
        other = LanDiscovery(announcement(OTHER_KEY, 7800), joined_by_other.put)
        running = [asyncio.create_task(each.run()) for each in (one, other)]
        assert (await joined.get()).transport == f"/ip4/{HOSTS[0]}/tcp/7801"
        assert (await joined_by_other.get()).transport == f"/ip4/{HOSTS[0]}/tcp/7701"
        await one.searched.wait()
        elsewhere = f"{OTHER_KEY}@203.0.113.5:7700/{KEY}"
        assert one.local_address(elsewhere) == f"{OTHER_KEY}@{HOSTS[0]}:7800"
        assert one.local_address(f"{KEY}@203.0.113.5:7700") is None, "a peer does not find itself"

        async def is_forgotten() -> bool:
            return one.local_address(elsewhere) is None

        running[1].cancel()
        await wait_until(is_forgotten)
        running[0].cancel()
        await asyncio.wait(running)

    on_a_host(HOSTS[0], work)


@pytest.mark.realtime
def test_peers_that_move_to_another_network_find_each_other_there(
    namespaces: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.net.lan_discovery.TICK_S", 0.1)

    async def work() -> None:
        joined = asyncio.Queue[Multiaddr]()
        one = LanDiscovery(announcement(KEY, 7700), joined.put)
        other = LanDiscovery(announcement(OTHER_KEY, 7800), lambda _: asyncio.sleep(0))
        running = [asyncio.create_task(each.run()) for each in (one, other)]
        assert (await joined.get()).host == HOSTS[0]
        use_address("192.168.8.1")
        while (await joined.get()).host != "192.168.8.1":
            pass
        assert one.local_address(f"{OTHER_KEY}@203.0.113.5:7700") == f"{OTHER_KEY}@192.168.8.1:7800"
        for task in running:
            task.cancel()
        await asyncio.wait(running)

    on_a_host(HOSTS[0], work)


@pytest.mark.realtime
def test_announcement_flood_uses_bounded_memory(namespaces: None) -> None:
    keys = [f"{number:064x}" for number in range(1, MAX_LAN_PEERS + 20)]

    async def work() -> None:
        found = LanDiscovery(announcement(KEY, 7700), lambda _: asyncio.sleep(0))

        async def is_full() -> bool:
            return sum(found.local_address(f"{key}@x") is not None for key in keys) >= MAX_LAN_PEERS

        async with AsyncZeroconf([HOSTS[0]]) as network:
            for key in keys:
                said = announcement(key, 7700)(HOSTS[0]).properties
                service = AsyncServiceInfo(
                    SERVICE, f"{key}.{SERVICE}"[1:], 7700, properties=said, parsed_addresses=[HOSTS[0]]
                )
                await network.async_register_service(service, cooperating_responders=True)
            running = asyncio.create_task(found.run())
            await wait_until(is_full)
            assert len(found._peers) == MAX_LAN_PEERS
            running.cancel()
            await asyncio.wait({running})

    on_a_host(HOSTS[0], work)


@pytest.mark.parametrize("address", ["203.0.113.5", "127.0.0.2"], ids=["public", "loopback"])
def test_nothing_is_announced_outside_private_networks(namespaces: None, address: str) -> None:
    async def work() -> None:
        discovery = LanDiscovery(refuse, refuse)
        running = asyncio.create_task(discovery.run())
        await asyncio.sleep(0)
        assert discovery.searched.is_set() and not running.done()
        running.cancel()
        await asyncio.wait({running})

    def refuse(_: object) -> Any:
        raise AssertionError("nothing should be announced or found")

    on_a_host(address, work)


async def test_a_peer_on_the_local_network_is_dialed_there(tmp_path: Path) -> None:
    one, other = (InternetNetwork(Identity.load(tmp_path / name), tmp_path / name) for name in ("one", "other"))
    key = Identity.load(tmp_path / "other").public_key.hex()

    async def nothing(_: object) -> None:
        pass

    try:
        await one.start(nothing)
        await other.start(nothing)
        one._lan = LanDiscovery(announcement(KEY, 7700), one._dht.join)
        one._lan._peers["other"] = other._transport.address()
        await (await one.dial(f"{key}@127.0.0.1:1/{KEY}", 20.0)).close()
        one._lan._peers["other"] = f"{key}@127.0.0.1:1"  # a forged announcement
        await (await one.dial(other._transport.address(), 20.0)).close()
    finally:
        await one.close()
        await other.close()


# ---------------------------------------------------------------- daemons, on two hosts

PATIENT_PEER = f"""
import peer.net.network
peer.net.network.LAN_SEARCH_S = {DEADLINE_S}
from peer.cli.main import main
main()
"""
"""A peer that never starts alone, even on a slow machine."""


class Lan:
    """Two directly connected hosts that run daemons. The namespaces are freed when their processes exit."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes = [subprocess.Popen(["unshare", "--net", "sleep", "infinity"]) for _ in HOSTS]
        here = os.readlink("/proc/self/ns/net")
        while any(os.readlink(f"/proc/{each.pid}/ns/net") == here for each in self.processes):
            time.sleep(0.01)
        self._ip(0, f"link add lan0 type veth peer name lan0 netns {self.processes[1].pid}")
        for host, address in enumerate(HOSTS):
            for order in ("link set lo up", f"addr add {address}/24 dev lan0", "link set lan0 up"):
                self._ip(host, order)
            self._ip(host, f"route add default via {HOSTS[1 - host]}")

    def start(self, host: int, *command: str | Path) -> None:
        """Run a command on a host; its log is in the folder."""
        with self._log(host).open("wb") as log:
            environment = {**os.environ, "OMP_NUM_THREADS": "1"}
            self.processes.append(
                subprocess.Popen([*self._enter(host), *command], stdout=log, stderr=log, env=environment)
            )

    def log(self, host: int) -> str:
        return self._log(host).read_text() if self._log(host).exists() else ""

    def events(self, host: int, kind: str) -> list[EventRecord]:
        path = self.folder / str(host) / "events.jsonl"
        return [event for event in event_log.read(path) if event["event"] == kind] if path.exists() else []

    def until(self, condition: Callable[[], bool]) -> None:
        end = time.monotonic() + DEADLINE_S
        while not condition():
            logs = "\n".join(self.log(host) for host in range(2))
            assert all(process.poll() is None for process in self.processes) and time.monotonic() < end, logs
            time.sleep(0.1)

    def close(self) -> None:
        for process in reversed(self.processes):
            process.kill()
            process.wait()

    def _enter(self, host: int) -> list[str]:
        return ["nsenter", f"--net=/proc/{self.processes[host].pid}/ns/net"]

    def _ip(self, host: int, order: str) -> None:
        subprocess.run([*self._enter(host), "ip", *order.split()], check=True, capture_output=True)

    def _log(self, host: int) -> Path:
        return self.folder / f"{host}.log"


@pytest.fixture
def lan(namespaces: None, tmp_path: Path) -> Iterator[Lan]:
    lan = Lan(tmp_path)
    try:
        yield lan
    finally:
        lan.close()


@pytest.mark.realtime
def test_two_machines_on_a_lan_train_together_without_any_address(lan: Lan) -> None:
    model, run = lan.folder / "tiny.json", lan.folder / "run.toml"
    tiny = {"n_layer": 1, "n_embd": 32, "n_head": 2, "n_positions": 64}
    model.write_text(json.dumps(Manifest.preset("gpt-nano").config | tiny))
    run.write_text(replace(Manifest.preset(str(model)), rounds=100_000).to_toml())
    join = ("join", "--run", run, "--device", "cpu", "--home")
    lan.start(0, PEER, *join, lan.folder / "0")
    lan.until(lambda: bool(lan.events(0, "round")))
    lan.start(1, sys.executable, "-c", PATIENT_PEER, *join, lan.folder / "1")
    lan.until(lambda: all(lan.events(host, "exchange") for host in range(2)))
    before_training, _, _ = lan.log(1).partition(" joined run ")
    assert f"found a peer on the local network, at {HOSTS[0]}:" in before_training
