"""The process that forwards packets between hosts. Started by `tests.wan.wan`, and exits with it.

It creates the hosts, reads packets from each sender's device, and writes them to the target's when `Relay` releases
them. Its input is JSON Lines: `Lines`, then commands ["traffic", host] or ["set_island", host, island]. Each is
answered with {"result": …} or {"error": message}. All processes on the hosts are killed when the parent exits.
"""

import contextlib
import json
import os
import select
import subprocess
import sys
import time
from dataclasses import asdict
from ipaddress import IPv4Address
from typing import Any

from tests.wan.host import Host, kill_all
from tests.wan.lines import Line, Lines
from tests.wan.relay import Relay

PAUSE_S = 0.0005
"""Sleep after each pass, so that packets are batched. This is also the maximum added delay."""

MAX_WAIT_S = 0.1
"""Time after which an idle router checks whether its parent is still alive."""

BURST = 512
"""Maximum number of packets read from one device per pass."""


class Router:
    """Hosts, and the packets between them."""

    def __init__(self, lines: Lines) -> None:
        self.addresses = [IPv4Address(lines.first_address) + n for n in range(len(lines.hosts))]
        self.hosts = [Host(str(address), lines.mtu) for address in self.addresses]
        self._largest_bytes = lines.mtu
        self._relay = Relay(lines)
        self._began_s = time.monotonic()

    def run(self, owner: int) -> None:
        """Forward packets and run commands until stdin closes or the parent with the id `owner` exits."""
        relay = self._relay
        tuns = {host.tun: n for n, host in enumerate(self.hosts)}
        descriptors = [sys.stdin.fileno(), *tuns]
        while os.getppid() == owner:
            wait_s = min(MAX_WAIT_S, max(0.0, relay.next_s - self._now_s()))
            ready, _, _ = select.select(descriptors, [], [], wait_s)  # µs timeout resolution; epoll has ms
            for descriptor in ready:
                if descriptor in tuns:
                    self._take(tuns[descriptor], descriptor)
                elif not (order := sys.stdin.readline()):
                    return
                else:
                    _respond(self._execute(*json.loads(order)))
            for target, packet in relay.deliver(self._now_s()):
                os.write(self.hosts[target].tun, packet)
            time.sleep(PAUSE_S)

    def _take(self, source: int, tun: int) -> None:
        """Read a host's packets, dropping IPv6 and those with unknown destinations."""
        now_s = self._now_s()
        with contextlib.suppress(BlockingIOError):
            for _ in range(BURST):
                packet = os.read(tun, self._largest_bytes)
                target = int.from_bytes(packet[16:20], "big") - int(self.addresses[0])
                if 0 <= target < len(self.hosts):
                    self._relay.send(now_s, source, target, packet)

    def _execute(self, order: str, host: int, argument: Any = None) -> dict[str, Any]:
        if order == "traffic":
            return {"result": asdict(self._relay.traffic(host))}
        self._relay.set_island(host, argument)
        return {"result": None}

    def _now_s(self) -> float:
        return time.monotonic() - self._began_s


def main() -> None:
    """Create the hosts, print their addresses, and forward packets."""
    owner = os.getppid()
    values = json.loads(sys.stdin.readline())
    lines = Lines(tuple(Line(**line) for line in values.pop("hosts")), **values)
    try:
        router = Router(lines)
    except OSError as error:
        advice = "run as root; a container needs --privileged"
        _respond({"error": f"this machine allows no emulated hosts ({error}): {advice}"})
        return
    except subprocess.CalledProcessError as error:
        _respond({"error": f"'ip' could not set up a host: {error.stderr.decode().strip()}"})
        return
    with contextlib.suppress(OSError):  # otherwise packets are late on a busy machine
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))
    namespaces = [f"/proc/{os.getpid()}/fd/{host.namespace}" for host in router.hosts]
    _respond({"result": {"addresses": [str(address) for address in router.addresses], "namespaces": namespaces}})
    try:
        router.run(owner)
    finally:
        kill_all(router.hosts)


def _respond(answer: dict[str, Any]) -> None:
    print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
