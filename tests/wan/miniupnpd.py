"""Runs the real miniupnpd on a router of a `NatTopology`, with either of its firewall backends."""

import re
import shutil
import sys
import time
from pathlib import Path
from typing import Literal

import pytest

from tests.wan.nat_topology import LAN, ROUTER_ADDRESS, WAN, Node

Backend = Literal["nftables", "iptables"]

PROGRAMS = {"nftables": "miniupnpd", "iptables": "/opt/miniupnpd-iptables/usr/sbin/miniupnpd"}
"""Debian's packages conflict with each other, so .ci/run installs the first and unpacks the second."""

ALLOWED_PORTS = range(1024, 65536)
HTTP_PORT, FILTER_PORT = 5000, 5001

_CONFIGURATION = f"""
ext_ifname={WAN}
listening_ip={LAN}
http_port={HTTP_PORT}
enable_upnp=yes
uuid=00000000-0000-0000-0000-000000000001
# It forwards nothing for an outside address from the ranges for documentation, so it is told another one.
ext_ip=11.0.0.1
allow {ALLOWED_PORTS[0]}-{ALLOWED_PORTS[-1]} 0.0.0.0/0 {ALLOWED_PORTS[0]}-{ALLOWED_PORTS[-1]}
deny 0-65535 0.0.0.0/0 0-65535
"""

_NFTABLES_CHAINS = """
table inet filter {
    chain miniupnpd { }
    chain prerouting_miniupnpd { }
    chain postrouting_miniupnpd { }
    chain forward { type filter hook forward priority 0; policy accept; jump miniupnpd; }
    chain prerouting { type nat hook prerouting priority -101; policy accept; jump prerouting_miniupnpd; }
    chain postrouting { type nat hook postrouting priority 101; policy accept; jump postrouting_miniupnpd; }
}
"""

_IPTABLES_CHAINS = (
    "iptables-legacy -t nat -N MINIUPNPD",
    "iptables-legacy -t nat -N MINIUPNPD-POSTROUTING",
    f"iptables-legacy -t nat -A PREROUTING -i {WAN} -j MINIUPNPD",
    "iptables-legacy -N MINIUPNPD",
)

_LEASE_FILTER = f"""
import http.client, http.server, re

FAULT = b'''<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body><s:Fault>
<faultcode>s:Client</faultcode><faultstring>UPnPError</faultstring><detail>
<UPnPError xmlns="urn:schemas-upnp-org:control-1-0"><errorCode>725</errorCode>
<errorDescription>OnlyPermanentLeasesSupported</errorDescription></UPnPError></detail></s:Fault></s:Body></s:Envelope>'''

class Filter(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, answer = 500, FAULT
        if not re.search(b"<NewLeaseDuration>[1-9]", body):
            router = http.client.HTTPConnection("{ROUTER_ADDRESS}", {HTTP_PORT})
            router.request(self.command, self.path, body or None, dict(self.headers))
            response = router.getresponse()
            status, answer = response.status, response.read()
        self.send_response(status)
        self.end_headers()
        self.wfile.write(answer)

    do_GET = do_POST

http.server.HTTPServer(("{ROUTER_ADDRESS}", {FILTER_PORT}), Filter).serve_forever()
"""
"""A proxy that refuses every lease but a permanent one, since miniupnpd has no setting for that."""


class Miniupnpd:
    """Enables UPnP on a host's router, or skips the test. `folder` holds the configuration and the log."""

    def __init__(self, host: Node, folder: Path, backend: Backend, is_permanent_only: bool = False) -> None:
        if shutil.which(PROGRAMS[backend]) is None:
            pytest.skip(f"'{PROGRAMS[backend]}' is missing: see .ci/run for how to get miniupnpd-{backend}")
        assert host.router is not None
        self._router = router = host.router
        self._backend = backend
        configuration = folder / "miniupnpd.conf"
        configuration.write_text(_CONFIGURATION)
        if backend == "nftables":
            router.run("nft -f -", stdin=_NFTABLES_CHAINS)
        else:
            router.run(*_IPTABLES_CHAINS)
        with (folder / "miniupnpd.log").open("wb") as log:
            command = [PROGRAMS[backend], "-d", "-f", str(configuration), "-P", str(folder / "miniupnpd.pid")]
            self.process = router.popen(command, stdout=log, stderr=log)
            self._wait_for_port(HTTP_PORT)
            if is_permanent_only:
                router.popen([sys.executable, "-I", "-c", _LEASE_FILTER], stdout=log, stderr=log)
                self._wait_for_port(FILTER_PORT)
                rule = f"iifname {LAN} ip daddr {ROUTER_ADDRESS} tcp dport {HTTP_PORT} redirect to {FILTER_PORT}"
                router.run(f"nft add rule ip nat prerouting {rule}")

    def ports(self) -> set[int]:
        """Return the ports that the router's firewall forwards."""
        command = "nft list table inet filter" if self._backend == "nftables" else "iptables-legacy -t nat -S"
        return set(map(int, re.findall(r"dport (\d+) .*(?:dnat|DNAT)", self._router.run(command))))

    def _wait_for_port(self, port: int) -> None:
        while f":{port} " not in self._router.run("ss -ltn"):
            assert self.process.poll() is None
            time.sleep(0.05)
