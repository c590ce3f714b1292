"""Nobody makes a node dial an address that is more private than their own, and honest private peers still meet."""

import subprocess
import sys
from pathlib import Path

import pytest
from async_upnp_client.const import HttpRequest
from async_upnp_client.exceptions import UpnpError

from peer.errors import Unreachable
from peer.net.addresses import LOOPBACK
from peer.net.upnp import LanRequester
from tests.net import outsider
from tests.net.outsider import METADATA, PRIVATE, PUBLIC

SOURCES = pytest.mark.parametrize(
    ("source", "allowed"),
    [(PUBLIC, {PUBLIC}), (PRIVATE, {PUBLIC, PRIVATE}), (LOOPBACK, {PUBLIC, PRIVATE, LOOPBACK})],
    ids=["public", "private", "loopback"],
)


def play(attack: str, source: str) -> set[str]:
    """Return the addresses that are reached in one of the scenes of `outsider`."""
    if sys.platform != "linux" or subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip("network namespaces are missing: run as root")
    command = ["unshare", "--net", sys.executable, "-m", outsider.__name__, attack, source]
    return set(subprocess.check_output(command, text=True, cwd=Path(__file__).parents[2]).split())


@pytest.mark.realtime
@SOURCES
def test_a_host_name_leads_nowhere_more_private_than_its_source(source: str, allowed: set[str]) -> None:
    assert {PUBLIC, source} <= play("claim_names", source) <= allowed


@pytest.mark.realtime
@SOURCES
def test_a_record_leads_nowhere_more_private_than_the_swarm(source: str, allowed: set[str]) -> None:
    assert play("publish_record", source) == allowed | ({METADATA} if source == LOOPBACK else set())


@pytest.mark.realtime
@SOURCES
def test_a_gateway_leads_nowhere_more_private_than_its_caller(source: str, allowed: set[str]) -> None:
    assert play("forward", source) == allowed


@pytest.mark.realtime
def test_a_private_caller_does_not_make_a_gateway_trust_the_host_names_of_its_target() -> None:
    assert play("forward_to_names", PUBLIC) == {PUBLIC}


@pytest.mark.realtime
@pytest.mark.parametrize("host", [PRIVATE, LOOPBACK])
def test_private_peers_with_host_names_meet_directly_in_a_public_swarm(host: str) -> None:
    assert play("meet", host) == {host}


@pytest.mark.parametrize("host", [LOOPBACK, "localhost", METADATA])
async def test_a_false_router_cannot_point_to_this_machine(host: str) -> None:
    with pytest.raises((Unreachable, UpnpError), match="outside of the local network"):
        await LanRequester().async_http_request(HttpRequest("GET", f"http://{host}:1/", {}, None))
