"""Real daemons in network namespaces whose firewalls leave them a single port, at a site, in a pod or on IPv6."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from peer.net.identity import Identity
from peer.net.join_link import JoinLink
from peer.net.obstacles import Obstacle
from tests.support.process_swarm import DEADLINE_S, STEP_S, Processes, tiny_config
from tests.wan import http_proxy
from tests.wan.nat_topology import SECOND, NatTopology, Node, map_port, missing_requirement, restrict_outbound

pytestmark = pytest.mark.realtime


class Sites(Processes):
    """Commands on separate hosts. Each has a home of its own, and knows only what other commands have printed."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.step_s = STEP_S
        self._hosts: dict[str, Node] = {}

    def network(self, name: str) -> str:
        return self._hosts[name].path

    def run(self, name: str, host: Node, *words: str | Path) -> None:
        self._hosts[name] = host
        self.start(name, *words, "--home", self.folder / name)

    def read(self, name: str, pattern: str) -> str:
        """Wait until a command has printed a match, and return it."""
        self.until(lambda: re.search(pattern, self.log(name)))
        return str(re.findall(pattern, self.log(name))[0])

    def organize(self, public: Node, organizer: Node, *options: str) -> str:
        """Start a bootstrap node with the given options and the organizer ann, and return the join link."""
        self.run("public", public, "bootstrap", *options)
        run = self.folder / "run.toml"
        run.write_text(
            f"model = '{tiny_config(64)}'\ntokenizer = 'bytes'\nrounds = 10000\nround_seconds = 3\n"
            "data = { sequence_length = 64, batch = 2 }\nexchange = { per_round = 3 }\n"
        )
        self.run("ann", organizer, "join", "--run", run, *self.read("public", r"--bootstrap .*\n").split())
        return self.read("ann", r"peerloom:\w+")

    def wait_for_offers(self, first: str, second: str) -> set[bool]:
        """Wait until each of two peers has initiated an exchange with the other, and return which were relayed."""

        def routes(name: str, partner: str) -> set[bool]:
            ids = {each["peer_id"] for each in self.events(partner, "start")}
            offers = [each for each in self.events(name, "exchange") if each["role"] == "initiator"]
            return {each["is_relayed"] for each in offers if each["partner"] in ids}

        self.until(lambda: routes(first, second) and routes(second, first))
        return routes(first, second) | routes(second, first)

    def diagnose(self, host: Node, link: str) -> str:
        """Return the output of `peer doctor`, without line breaks."""
        self.run("doctor", host, "doctor", link)
        self.processes["doctor"].wait(DEADLINE_S)
        del self.processes["doctor"]
        return " ".join(self.log("doctor").split())


@pytest.fixture
def internet() -> Iterator[NatTopology]:
    if missing := missing_requirement():
        pytest.skip(missing)
    with NatTopology() as internet:
        yield internet


@pytest.fixture
def sites(tmp_path: Path, internet: NatTopology) -> Iterator[Sites]:
    with closing(Sites(tmp_path)) as sites:
        yield sites


def test_a_member_needs_only_port_443_of_the_public_node(sites: Sites, internet: NatTopology) -> None:
    public, site = internet.host(), internet.host(drops_inbound=True)
    restrict_outbound(site, public.address, 443)
    link = sites.organize(public, internet.host(), "--port", "443")
    sites.run("ben", site, "join", link)
    assert sites.wait_for_offers("ann", "ben") == {True}
    assert "the obstacle is on this side" in sites.diagnose(site, link)


@pytest.mark.parametrize("is_restricted", [False, True])
def test_a_compute_node_joins_through_its_login_node(sites: Sites, internet: NatTopology, is_restricted: bool) -> None:
    public, login = internet.host(), internet.host(drops_inbound=True)
    if is_restricted:  # The way to the organizer then leads through both nodes.
        restrict_outbound(login, public.address, 7700)
    link = sites.organize(public, internet.host(behind=None if is_restricted else "port-restricted"))
    with closing(Node()) as compute:  # It has no default route.
        login.run(f"ip link add ib0 type veth peer name ib0 netns {compute.path}")
        for number, host in enumerate((login, compute), 1):
            host.run(f"ip addr add 10.1.0.{number}/24 dev ib0", "ip link set ib0 up")
        sites.run("login", login, "bootstrap", link)
        sites.run("ben", compute, "join", link, "--bootstrap", sites.read("login", r"/ip4/10\.1\.0\.1/\S+"))
        assert sites.wait_for_offers("ann", "ben") == {True}


def test_a_pod_with_one_mapped_port_is_the_public_node(sites: Sites, internet: NatTopology) -> None:
    pod, ann, ben = (internet.host(behind="symmetric") for _ in range(3))
    map_port(pod, 40123, 7700)
    sites.run("ben", ben, "join", sites.organize(pod, ann, "--announce", f"{pod.address}:40123"))
    assert sites.wait_for_offers("ann", "ben") == {True}


@pytest.mark.parametrize("drops_inbound", [False, True])
def test_an_ipv6_member_joins_an_ipv4_organizer(sites: Sites, internet: NatTopology, drops_inbound: bool) -> None:
    public = internet.host()
    internet.attach(public, SECOND, ip=6)
    link = sites.organize(public, internet.host(drops_inbound=drops_inbound))
    sites.run("ben", internet.host(drops_inbound=drops_inbound, ip=6), "join", link)
    assert sites.wait_for_offers("ann", "ben") == {True}


def test_a_member_joins_through_an_http_proxy(sites: Sites, internet: NatTopology) -> None:
    proxy, site = internet.host(), internet.host(drops_inbound=True)
    restrict_outbound(site, proxy.address, http_proxy.PORT)
    proxy.popen([sys.executable, "-m", http_proxy.__name__], cwd=Path(__file__).parents[3])
    link = sites.organize(internet.host(), internet.host(behind="port-restricted"), "--port", "443")
    sites.environment = os.environ | {"HTTPS_PROXY": f"http://{http_proxy.CREDENTIALS}@{proxy.address}:3128"}
    sites.run("ben", site, "join", link)
    assert sites.wait_for_offers("ann", "ben") == {True}

    parsed = JoinLink.parse(link)
    report = sites.diagnose(site, str(parsed.via([parsed.bootstraps[0].replace("/443/", "/7700/")])))
    assert Obstacle.PROXY.value in report and http_proxy.CREDENTIALS not in report


def test_the_doctor_says_on_which_side_each_address_of_a_link_fails(sites: Sites, internet: NatTopology) -> None:
    obstacles = {
        f"/ip4/{internet.host().address}": Obstacle.REFUSED,
        f"/ip4/{internet.host(drops_inbound=True).address}": Obstacle.SILENCE,
        f"/ip6/{internet.host(ip=6).address}": Obstacle.NO_ROUTE,
    }
    link = JoinLink("0" * 32).via([f"{each}/tcp/7700/p2p/{Identity.generate().dht_id}" for each in obstacles])
    report = sites.diagnose(internet.host(), str(link))
    assert [each for each, obstacle in obstacles.items() if f"{each[5:]} {obstacle.value}" not in report] == [], report
