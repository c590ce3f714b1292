"""Real daemons behind routers and firewalls, in network namespaces: exchanges succeed over the expected route.

The route is inferred from the public hosts' packet counters. Relayed traffic crosses a host's device twice, in and out;
without relaying, the host carries little more than DHT messages.
"""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.process_swarm import Processes, ProcessSwarm, tiny_config
from tests.wan.miniupnpd import Miniupnpd
from tests.wan.nat_topology import SECOND, Nat, NatTopology, Node, missing_requirement

pytestmark = pytest.mark.realtime


@pytest.fixture(scope="module", autouse=True)
def namespaces() -> None:
    if missing := missing_requirement():
        pytest.skip(missing)


@pytest.fixture
def internet() -> Iterator[NatTopology]:
    with NatTopology() as internet:
        yield internet


class HostedSwarm(ProcessSwarm):
    """Daemons on separate hosts, by name; "bootstrap" is public. Each exchange transfers a few megabytes."""

    def __init__(self, folder: Path, **hosts: Node) -> None:
        self.hosts = hosts
        super().__init__(folder)
        config = json.loads((folder / "tiny.json").read_text()) | {"n_embd": 256}
        exchange = replace(self.manifest.exchange, codec="none")
        self.run.write_text(replace(self.manifest, config=config, exchange=exchange).to_toml())

    def network(self, name: str) -> str:
        return self.hosts[name].path

    def relayed_share(self, *relays: str) -> float:
        """Return the ratio of bytes relayed by public hosts to the bytes of ann's exchanges."""
        carried_bytes = sum(self.hosts[relay].carried_bytes() for relay in relays or ("bootstrap",)) / 2
        return carried_bytes / self.exchanged_bytes()

    def exchanged_bytes(self) -> int:
        return sum(event["bytes_sent"] + event["bytes_received"] for event in self.events("ann", "exchange"))

    def route(self, name: str) -> str:
        """Return the route that a daemon last reported for incoming connections, or "" if none."""
        return next((event["route"] for event in reversed(self.events(name, "reachability"))), "")

    def wait_for_routes(self, **routes: str) -> None:
        """Wait until the daemons report the given routes."""
        self.until(lambda: all(self.route(name) == route for name, route in routes.items()))

    def wait_for_exchanges_without_relay(self) -> None:
        """Wait until relays have carried less than half of ann's exchanges; the first ones may be relayed."""
        self.until(lambda: self.relayed_share() < 0.5)


StartSwarm = Callable[..., HostedSwarm]


@pytest.fixture
def start_swarm(tmp_path: Path) -> Iterator[StartSwarm]:
    with ExitStack() as stack:
        yield lambda **hosts: stack.enter_context(closing(HostedSwarm(tmp_path, **hosts)))


@pytest.mark.parametrize(("ann", "ben"), [("port-restricted", "port-restricted"), ("full-cone", "symmetric")])
def test_peers_behind_two_routers_exchange_directly(
    start_swarm: StartSwarm, internet: NatTopology, ann: Nat, ben: Nat
) -> None:
    hosts = {"ann": internet.host(behind=ann), "ben": internet.host(behind=ben)}
    swarm = start_swarm(bootstrap=internet.host(), **hosts)
    for name in hosts:
        swarm.join(name)
    swarm.wait_for_exchanges(*hosts, count=2)
    swarm.wait_for_routes(ann="relayed", ben="relayed")
    swarm.wait_for_exchanges_without_relay()


def test_firewalled_peer_exchanges_directly_with_a_reachable_one_over_ipv6(start_swarm: StartSwarm) -> None:
    with NatTopology(ip=6) as internet:
        hosts = {"ann": internet.host(), "ben": internet.host(drops_inbound=True)}
        swarm = start_swarm(bootstrap=internet.host(), **hosts)
        for name in hosts:
            swarm.join(name)
        swarm.until(lambda: {event["role"] for event in swarm.events("ben", "exchange")} == {"initiator", "responder"})
        swarm.wait_for_routes(ann="direct", ben="relayed")
        swarm.wait_for_exchanges_without_relay()


def test_mapped_port_is_used_and_released_on_exit_even_after_a_kill(
    start_swarm: StartSwarm, tmp_path: Path, internet: NatTopology
) -> None:
    hosts = {"ann": internet.host(behind="symmetric"), "ben": internet.host(behind="symmetric")}
    router = Miniupnpd(hosts["ann"], tmp_path, "iptables", is_permanent_only=True)
    swarm = start_swarm(bootstrap=internet.host(), **hosts)
    for name in hosts:
        swarm.join(name)
    swarm.wait_for_routes(ann="mapped", ben="relayed")
    assert "no router offers UPnP" in swarm.log("ben")
    swarm.wait_for_exchanges(*hosts, count=2)
    swarm.wait_for_exchanges_without_relay()
    swarm.kill("ann")
    assert len(router.ports()) == 1
    earlier = len(swarm.events("ann", "reachability"))
    swarm.join("ann")
    swarm.until(lambda: len(swarm.events("ann", "reachability")) > earlier and swarm.route("ann") == "mapped")
    swarm.stop("ann")
    assert not router.ports()


@pytest.mark.parametrize("mbit", [None, 0.1])
def test_unroutable_or_slow_network_interface_is_not_used(
    start_swarm: StartSwarm, internet: NatTopology, mbit: float | None
) -> None:
    hosts = {"ann": internet.host(), "ben": internet.host(behind="port-restricted")}
    if mbit is None:
        hosts["ann"].run(
            f"ip link add {SECOND} type veth peer name unplugged",
            f"ip link set {SECOND} up",
            "ip link set unplugged up",
            f"ip addr add 10.0.0.2/24 dev {SECOND}",
        )
    else:
        internet.attach(hosts["ann"], SECOND, mbit)
    swarm = start_swarm(bootstrap=internet.host(), **hosts)
    for name in hosts:
        swarm.join(name)
    swarm.wait_for_exchanges(*hosts, count=2)
    swarm.wait_for_routes(ann="direct")
    swarm.wait_for_exchanges_without_relay()
    assert hosts["ann"].carried_bytes(SECOND) < 0.1 * swarm.exchanged_bytes()


def test_when_a_relay_dies_another_one_takes_over(
    start_swarm: StartSwarm, tmp_path: Path, internet: NatTopology
) -> None:
    hosts = {"ann": internet.host(behind="symmetric"), "ben": internet.host(behind="symmetric")}
    relays = {"bootstrap": internet.host(), "second": internet.host()}
    swarm = start_swarm(**relays, **hosts)
    swarm.start("second", "bootstrap", "--bootstrap", swarm.bootstrap, "--home", tmp_path / "second")
    swarm.until((tmp_path / "second" / "address").exists)  # any later, and the peers would not discover it in time
    for name in hosts:
        swarm.join(name)
    swarm.wait_for_exchanges(*hosts, count=2)
    assert swarm.relayed_share(*relays) > 0.9
    used, other = sorted(relays, key=lambda name: relays[name].carried_bytes(), reverse=True)
    before = swarm.exchanged_bytes(), relays[other].carried_bytes()
    swarm.kill(used)
    swarm.wait_for_exchanges(*hosts, count=3)
    carried_bytes = (relays[other].carried_bytes() - before[1]) / 2
    assert carried_bytes > 0.5 * (swarm.exchanged_bytes() - before[0])


class Friends(Processes):
    """Daemons on separate hosts, without a public node."""

    def __init__(self, folder: Path, **hosts: Node) -> None:
        super().__init__(folder)
        self.hosts = hosts
        self.step_s = 0.15

    def network(self, name: str) -> str:
        return self.hosts[name].path


def test_friends_behind_routers_train_through_a_vpn_and_others_are_told_why_they_cannot(
    tmp_path: Path, internet: NatTopology
) -> None:
    hosts = {name: internet.host(behind="symmetric") for name in ("ann", "ben", "cat")}
    hosts["ann"].run(f"ip link add wg0 type veth peer name wg0 netns {hosts['ben'].path}")
    for number, name in enumerate(("ann", "ben"), 1):
        hosts[name].run(f"ip addr add 10.8.0.{number}/24 dev wg0", "ip link set wg0 up")
    (tmp_path / "tiny.json").write_text(tiny_config(64))
    with closing(Friends(tmp_path, **hosts)) as friends:
        friends.start(
            "ann", "join", "--model", tmp_path / "tiny.json", "--duration", "9min", "--home", tmp_path / "ann"
        )
        friends.until(lambda: "peerloom:" in friends.log("ann"))
        assert "works for those who are in the VPN of 10.8.0.1" in friends.log("ann")
        link = re.findall(r"peerloom:\w+", friends.log("ann"))[0]
        for name in ("ben", "cat"):
            friends.start(name, "join", link, "--home", tmp_path / name)
        friends.until(
            lambda: {each["role"] for each in friends.events("ben", "exchange")} == {"initiator", "responder"}
        )
        friends.until(lambda: "has joined" in friends.log("ann") and "no answer from" in friends.log("cat"))
        assert "10.8.0.1:" in friends.log("cat") and "192.168.1.2:" in friends.log("cat")


def test_a_node_whose_address_has_changed_says_that_its_links_are_stale(
    internet: NatTopology, start_swarm: StartSwarm
) -> None:
    old, new, server = internet.host(), internet.host(), internet.host()
    swarm = start_swarm(bootstrap=internet.host(), old=old, new=new, server=server, moved=server)
    home = swarm.folder / "node"
    swarm.start("old", "bootstrap", "--home", home)
    swarm.until(lambda: (home / "shared-address").exists())
    swarm.stop("old")
    swarm.start("new", "bootstrap", "--home", home)
    swarm.until(lambda: f"moved from {old.address}:7700 to {new.address}:7700" in swarm.log("new"))

    announcing = ("bootstrap", "--bootstrap", swarm.bootstrap, "--announce")
    swarm.start("server", *announcing, server.address, "--home", swarm.folder / "server")
    swarm.start("moved", *announcing, old.address, "--port", "7800", "--home", swarm.folder / "moved")
    swarm.until(lambda: f"see this node at {server.address}" in swarm.log("moved"))
    assert "Warning" not in swarm.log("old") + swarm.log("server")
