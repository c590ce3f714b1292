"""`peer.net.addresses`: valid addresses round-trip, and invalid ones are refused with the expected format."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.errors import ConfigError
from peer.net.addresses import (
    Zone,
    format_address,
    format_transport,
    is_loopback,
    location_of,
    parse_address,
    parse_announce,
    parse_bootstrap,
    parse_multiaddr,
    parse_peer,
    with_key,
    zone_of,
)

ED = "12D3KooWFif5sUGT1UfvoSmQbZVf82WbfYunwJkBNGcxBN8AKLde"
HOSTS = st.ip_addresses().map(str) | st.sampled_from(["a", "a-1.example.org", "localhost"])


@given(HOSTS, st.integers(1, 65535))
def test_addresses_round_trip(host: str, port: int) -> None:
    assert parse_address(format_address(host, port)) == (host, port)
    multiaddr = parse_multiaddr(f"{format_transport(host, port)}/p2p/{ED}")
    assert (multiaddr.host, multiaddr.port) == (host, port)


# ---------------------------------------------------------------- peers


@given(st.binary(min_size=32, max_size=32), HOSTS, st.integers(1, 65535))
def test_a_peers_address_has_its_key_and_location(key: bytes, host: str, port: int) -> None:
    address = with_key(key, format_address(host, port))
    assert parse_peer(address) == (key, host, port)
    assert location_of(address) == format_address(host, port)


@pytest.mark.parametrize("text", ["a.org:1", f"{'0' * 62}@a.org:1", f"{'0' * 64}@a.org", f"{'G' * 64}@a:1"])
def test_a_peers_address_without_key_or_location_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="must have the form"):
        parse_peer(text)


# ---------------------------------------------------------------- bootstraps


@pytest.mark.parametrize(
    "text",
    [
        f"/dns4/a-b.example/tcp/7700/p2p/{ED}",
        f"/dns6/localhost/tcp/7700/p2p/{ED}",
    ],
)
def test_a_bootstrap_is_normalized(text: str) -> None:
    assert parse_bootstrap(f"  {text}\n") == text
    assert parse_bootstrap(text.replace("/p2p/", "/ipfs/")) == text


@pytest.mark.parametrize(
    "text",
    [
        "203.0.113.5:7700",
        f"/ip4/203.0.113.5/tcp/7700/p2p/{ED[:-1]}0",
        f"/ip4/203.0.113.5/udp/7700/p2p/{ED}",
        f"/ip4/203.0.113.5/tcp/٧٧/p2p/{ED}",
        f"/ip4/2001:db8::1/tcp/7700/p2p/{ED}",
        f"/ip6/fe80::1%eth0/tcp/7700/p2p/{ED}",
        f"/dns4/203.0.113.5/tcp/7700/p2p/{ED}",
        f"/dns4/bad host/tcp/7700/p2p/{ED}",
        f"/unix/sock/tcp/7700/p2p/{ED}",
    ],
)
def test_malformed_bootstrap_error_shows_the_expected_format(text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_bootstrap(text)
    assert repr(text) in str(caught.value)
    assert "/ip4/203.0.113.5/tcp/7700/p2p/12D3KooW" in str(caught.value)


# ---------------------------------------------------------------- announced addresses


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("203.0.113.5", "203.0.113.5", None),
        (" peer.example.org.:1 ", "peer.example.org.", 1),
        ("2001:db8::5", "2001:db8::5", None),
        ("[2001:db8::5]", "2001:db8::5", None),
        ("[2001:db8::5]:65535", "2001:db8::5", 65535),
    ],
)
def test_a_host_is_announced_with_or_without_a_port(text: str, host: str, port: int | None) -> None:
    assert parse_announce(text) == (host, port)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "203.0.113.5:",
        "203.0.113.5:0",
        "1.2.3.256",
        "[203.0.113.5]:1",
        "[2001:db8::5",
        "203.0.113.5:65536",
        "a..b",
        "-a",
        "x" * 64,
    ],
)
def test_malformed_announcement_error_shows_the_expected_format(text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_announce(text)
    assert repr(text) in str(caught.value)
    assert "203.0.113.5" in str(caught.value)


@pytest.mark.parametrize("text", ["0.0.0.0", "[::]:7700"])
def test_an_unspecified_address_cannot_be_announced(text: str) -> None:
    with pytest.raises(ConfigError, match="cannot connect to"):
        parse_announce(text)


@pytest.mark.parametrize(
    ("host", "expected"),
    [("127.0.0.1", True), ("::1", True), ("localhost", True), ("0.0.0.0", False), ("127.0.0.1.example.org", False)],
)
def test_loopback_is_recognized(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected


@pytest.mark.parametrize(
    ("zone", "hosts"),
    [
        (Zone.MACHINE, "127.0.1.1 0.0.0.0 0.1.2.3 :: ::1 ::ffff:127.0.0.1 ::ffff:0:0 169.254.169.254 fd00:ec2::254"),
        (Zone.PRIVATE, "192.168.1.2 10.0.0.1 172.17.0.1 100.64.0.1 169.254.0.7 fd7a::1 fe80::1 ::ffff:10.0.0.1"),
        (Zone.PUBLIC, "203.0.113.5 2001:db8::5 ::ffff:203.0.113.5 example.org"),
    ],
)
def test_every_spelling_of_an_address_is_in_its_zone(zone: Zone, hosts: str) -> None:
    assert [each for each in hosts.split() if zone_of(each) is not zone] == []
