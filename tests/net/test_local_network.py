"""Which hosts and streams count as local, and that the uplink's limits leave only those alone."""

import subprocess
import sys

import pytest

from peer.net.base import Stream
from peer.net.limits import RateLimits
from tests.net.streams import HELLO, ask, echo, transport
from tests.wan.nat_topology import NatTopology, missing_requirement

PROGRAM = "import sys; from peer.net.local_network import is_on_lan; print(*filter(is_on_lan, sys.argv[1:]))"


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("device", "subnet", "is_lan"),
    [("eth0", "192.168.1", True), ("zt0", "192.168.1", False), ("eth0", "100.64.0", False), ("eth0", "11.0.0", False)],
    ids=["home", "VPN", "carrier", "public"],
)
def test_only_neighbors_in_the_private_subnet_are_local(device: str, subnet: str, is_lan: bool) -> None:
    if missing := missing_requirement():
        pytest.skip(missing)
    with NatTopology() as internet:
        host = internet.host()
        host.run(
            f"ip link add {device} type veth peer name other0",
            f"ip link set {device} up",
            "ip link set other0 up",
            f"ip addr add {subnet}.2/24 dev {device}",
            "ip addr add 10.8.0.2/24 dev other0",
            f"ip route add default via {subnet}.1",
            f"ip route add {subnet}.9 dev other0",
        )
        local = [f"{subnet}.2", f"{subnet}.3"]
        remote = [f"{subnet}.1", f"{subnet}.9", "10.8.0.3", "192.168.2.3", "127.0.0.1", "::1", "example.org"]
        process = host.popen([sys.executable, "-c", PROGRAM, *local, *remote], stdout=subprocess.PIPE, text=True)
        assert process.communicate()[0].split() == (local if is_lan else []) and not process.returncode


@pytest.mark.parametrize(
    ("is_claimed", "is_confirmed"), [(True, True), (True, False), (False, True)], ids=["neighbor", "liar", "proxy"]
)
async def test_a_caller_escapes_the_limits_only_if_its_address_confirms_its_claim(
    is_claimed: bool, is_confirmed: bool
) -> None:
    accepted: list[Stream] = []

    async def serve(stream: Stream) -> None:
        accepted.append(stream)
        await echo(stream)

    client_limits, server_limits = RateLimits(), RateLimits()
    async with transport(serve, limits=server_limits) as server, transport(limits=client_limits) as client:
        client.is_on_lan = lambda host: is_claimed
        server.is_on_lan = lambda host: is_confirmed
        assert await ask(await client.dial(server.address(), 10.0)) == HELLO
    assert accepted[0].is_local == (is_claimed and is_confirmed)
    assert (server_limits.sent_bytes == 0) == accepted[0].is_local
    assert (client_limits.sent_bytes == 0) == is_claimed
