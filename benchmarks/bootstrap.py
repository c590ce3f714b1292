#!/usr/bin/env python3
"""Measure the cost of requests, joins and connections for one `peer bootstrap`.

README.md in this folder explains the table.
"""

from __future__ import annotations

import asyncio
import ssl
import struct
import sys
import time
from argparse import ArgumentParser, Namespace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from benchmarks.harness import STARTUP_TIMEOUT_S, BenchmarkError, Report, log, run_benchmark
from peer.net.addresses import Multiaddr, parse_multiaddr
from peer.net.dht_time import DhtClock
from peer.net.hivemind_node import HivemindNode
from peer.net.identity import Identity
from peer.system.home import Home
from peer.system.subprocesses import ChildProcesses

TIMEOUT_S = 60.0
WARM_UP = 100
"""Warm-up connections, which grow p2pd's heap and are not measured."""

COLUMNS = {
    "what": ("what", ""),
    "number": ("number", ","),
    "CPU ms": ("cpu_ms", ".1f"),
    "per core-second": ("a_second", ",.0f"),
    "kB": ("memory_kb", ",.0f"),
    "total MB": ("memory_mb", ",.0f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--requests", type=int, default=1000, help="(default: %(default)s)")
    parser.add_argument("--joins", type=int, default=10, help="(default: %(default)s)")
    parser.add_argument("--connections", type=int, default=300, help="concurrent connections (default: %(default)s)")
    run_benchmark(parser, lambda options, folder: asyncio.run(measure(options, folder)))


async def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each kind of load."""
    if min(options.requests, options.joins, options.connections - WARM_UP) < 1:
        raise BenchmarkError(f"at least one request, one join and {WARM_UP + 1} connections are required")
    folder.mkdir(parents=True, exist_ok=True)
    with ChildProcesses(folder, 1) as children:
        child = children.start("bootstrap", "bootstrap", "--port", "0", "--announce", "127.0.0.1")
        file, deadline = Home(folder / "bootstrap").address, time.monotonic() + STARTUP_TIMEOUT_S
        while not file.exists():
            if child.process.poll() is not None or time.monotonic() > deadline:
                raise BenchmarkError(f"the bootstrap node did not start{child.log_tail()}")
            await asyncio.sleep(0.1)
        address, meter = parse_multiaddr(file.read_text().strip()), Meter(child.process.pid)

        node = await join(address)  # it knows no other node, so the bootstrap node gets all requests
        await node.get(["nothing"], TIMEOUT_S)
        meter.row("", 1)
        for number in range(options.requests):
            await node.get([f"nothing/{number}"], TIMEOUT_S)
        rows = [meter.row("request", options.requests)]
        await node.stop()

        for _ in range(options.joins):
            await (await join(address)).stop()
        rows.append(meter.row("join", options.joins))

        connections = [await connect(address, folder) for _ in range(WARM_UP)]
        meter.row("", 1)
        connections += [await connect(address, folder) for _ in range(options.connections - WARM_UP)]
        rows.append(meter.row("connection", options.connections - WARM_UP))
        closed = sum(connection.done() for connection in connections)
        for connection in connections:
            connection.cancel()
    return Report("Load on `peer bootstrap`", COLUMNS, rows, [f"the node closed {closed} connections"])


class Meter:
    """CPU time and memory of a process and its children."""

    def __init__(self, pid: int) -> None:
        self._processes = [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
        self._cpu_ms, self._memory_kb = 0.0, 0.0

    def row(self, what: str, number: int) -> dict[str, Any]:
        """Return the cost per event since the last call."""
        cpu_ms = 1000 * sum(sum(process.cpu_times()[:2]) for process in self._processes)
        memory_kb = sum(process.memory_info().rss for process in self._processes) / 1000
        each_ms, each_kb = (cpu_ms - self._cpu_ms) / number, (memory_kb - self._memory_kb) / number
        self._cpu_ms, self._memory_kb = cpu_ms, memory_kb
        log(f"{what or 'warm-up'}: {each_ms:.1f} ms, {memory_kb / 1000:.0f} MB")
        row = {"what": what, "number": number, "cpu_ms": each_ms, "a_second": 1000 / max(each_ms, 1e-9)}
        return row | {"memory_kb": each_kb if what == "connection" else None, "memory_mb": memory_kb / 1000}


async def join(address: Multiaddr) -> HivemindNode:
    """Start a node, and connect it as a peer does."""
    key = Identity.generate().dht_key()
    node = await HivemindNode.start(key, 0, ("127.0.0.1", 0), lambda value, expires_s: None, DhtClock())
    if not await node.connect(address, TIMEOUT_S):
        raise BenchmarkError("the bootstrap node did not respond")
    return node


# ------------------------------------------------------------------ lightweight connections without p2pd


async def connect(address: Multiaddr, folder: Path) -> asyncio.Task[None]:
    """Open a libp2p connection with a new key; the task finishes when the remote side closes it."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    for protocol in (b"/multistream/1.0.0\n", b"/tls/1.0.0\n"):
        writer.write(bytes([len(protocol)]) + protocol)
        if await reader.readexactly(1 + len(protocol)) != bytes([len(protocol)]) + protocol:
            raise BenchmarkError("the bootstrap node does not support libp2p TLS")
    await writer.start_tls(_tls_context(folder / "connection.pem"))
    return asyncio.create_task(_keep_open(reader, writer))


def _tls_context(file: Path) -> ssl.SSLContext:
    """Return a TLS context with a libp2p certificate, which has the peer's signature in an extension."""
    identity, key = Identity.generate(), ec.generate_private_key(ec.SECP256R1())
    leaf = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    proof = [b"\x08\x01\x12\x20" + identity.public_key, identity.sign(b"libp2p-tls-handshake:" + leaf)]
    signed_key = b"".join(b"\x04" + bytes([len(each)]) + each for each in proof)  # ASN.1: two octet strings
    extension = x509.UnrecognizedExtension(
        x509.ObjectIdentifier("1.3.6.1.4.1.53594.1.1"), b"\x30" + bytes([len(signed_key)]) + signed_key
    )
    name, now, day = x509.Name([]), datetime.now(UTC), timedelta(days=1)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    signed = certificate.add_extension(extension, critical=True).sign(key, hashes.SHA256())
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    file.write_bytes(signed.public_bytes(Encoding.PEM) + pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["/yamux/1.0.0", "libp2p"])
    context.load_cert_chain(file)
    return context


async def _keep_open(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer the pings of yamux, libp2p's multiplexer, and ignore everything else."""
    header = struct.Struct(">BBHII")  # version, type (0: data, 2: ping), flags (1: SYN, 2: ACK), stream, length
    try:
        while True:
            _, kind, flags, _, length = header.unpack(await reader.readexactly(header.size))
            if kind == 2 and flags == 1:
                writer.write(header.pack(0, 2, 2, 0, length))
            elif kind == 0:
                await reader.readexactly(length)
    except (asyncio.IncompleteReadError, OSError):
        writer.close()


if __name__ == "__main__":
    main()
