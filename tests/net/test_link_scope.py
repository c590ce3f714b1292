"""`peer.net.link_scope`: the maker and the user of a link are told from where it works."""

import pytest

from peer.net import link_scope
from peer.net.link_scope import describe_attempts, describe_scope, shareable
from peer.net.obstacles import Obstacle

KEY = "12D3KooWFif5sUGT1UfvoSmQbZVf82WbfYunwJkBNGcxBN8AKLde"
HOME, BRIDGE, TAILSCALE, WIREGUARD, PUBLIC, OWN = (
    f"/ip4/{host}/tcp/7701/p2p/{KEY}"
    for host in ("192.168.1.10", "172.17.0.1", "100.101.1.2", "10.8.0.2", "203.0.113.5", "127.0.0.1")
)


@pytest.fixture(autouse=True)
def wireguard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_scope, "vpn_hosts", lambda: ["10.8.0.2"])


def test_a_link_gets_the_vpn_addresses_but_not_those_of_bridges() -> None:
    assert shareable([HOME, OWN, BRIDGE, TAILSCALE, WIREGUARD]) == [TAILSCALE, WIREGUARD, HOME]


@pytest.mark.parametrize(
    ("addresses", "words"),
    [
        ([OWN], "only on this machine"),
        ([OWN, HOME], "only on the network of 192.168.1.10. To let others in, put all machines into a VPN"),
        ([WIREGUARD, HOME], "in the VPN of 10.8.0.2"),
        ([HOME, PUBLIC], "from anywhere"),
    ],
)
def test_the_maker_is_told_the_widest_scope(addresses: list[str], words: str) -> None:
    assert words in describe_scope(addresses)


def test_the_user_is_told_each_address_and_what_has_to_change() -> None:
    text = describe_attempts({HOME: Obstacle.SILENCE})
    assert "192.168.1.10:7701 (a private address" in text and "port 7700" in text and "Tailscale" in text
    text = describe_attempts(dict.fromkeys([TAILSCALE, HOME], Obstacle.SILENCE))
    assert "100.101.1.2:7701" in text and "192.168.1.10:7701" in text and "in the same VPN" in text
