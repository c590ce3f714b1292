"""`peer.net.identity`: attacks on the identity of a peer, over real TLS on loopback."""

import asyncio
import base64
import socket
import ssl
import struct
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import grpc.aio
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

from peer.errors import ProtocolError, Unreachable
from peer.net.addresses import with_key
from peer.net.base import IncomingStream
from peer.net.grpc_transport import GrpcTransport
from peer.net.identity import NAME, SHARED_ISSUER, Certificate, Identity, _builder, _name, issue_certificate, signer_of
from peer.net.obstacles import DialError, Obstacle
from tests.net.discovery import wait_until
from tests.net.streams import HELLO, METHOD_PATH, S, echo, plain_call, transport

OWNER, CALLEE, THIEF = (Identity(name.ljust(32)) for name in (b"owner", b"callee", b"thief"))


@dataclass
class Callee:
    """An echo transport. `callers` holds the ids of the peers that have opened a stream."""

    rpc: GrpcTransport
    callers: list[str]


@pytest.fixture
async def callee() -> AsyncIterator[Callee]:
    callee = Callee(GrpcTransport(CALLEE), [])

    async def serve(stream: IncomingStream) -> None:
        callee.callers.append(stream.peer_id)
        await echo(stream)

    await callee.rpc.start(serve)
    yield callee
    await callee.rpc.close()


async def test_server_with_the_wrong_key_is_refused(callee: Callee) -> None:
    async with transport() as rpc:
        with pytest.raises(Unreachable, match=rf"127\.0\.0\.1:{callee.rpc.port} .*key verification"):
            await rpc.dial(with_key(OWNER.public_key, f"127.0.0.1:{callee.rpc.port}"), S)
    assert callee.callers == []


# ---------------------------------------------------------------- certificates that impersonate another peer


def wrong_signature() -> Certificate:
    """Return a leaf that names the owner's key as its issuer but is signed by the attacker."""
    thief = Identity(b"thief".ljust(32))
    thief.public_key = OWNER.public_key
    return issue_certificate(thief)


def wrong_name() -> Certificate:
    """Return the same leaf under the attacker's key, certified with the owner's name. TLS itself accepts this chain."""
    forged = wrong_signature()
    key = Ed25519PublicKey.from_public_bytes(THIEF.public_key)
    builder = _builder(key, _name(OWNER.public_key), _name(SHARED_ISSUER.public_key))
    above = SHARED_ISSUER.certify(
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    )
    return replace(forged, chain=forged.leaf + above.public_bytes(Encoding.PEM))


@pytest.mark.parametrize("forge", [wrong_signature, wrong_name])
async def test_a_forged_certificate_is_refused(callee: Callee, forge: Callable[[], Certificate]) -> None:
    async with plain_call(callee.rpc.address(), forge()) as call:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call.read()
        assert caught.value.code() in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.UNAVAILABLE)
    async with plain_call(callee.rpc.address(), issue_certificate(THIEF)) as call:
        await call.write(HELLO.SerializeToString())
        assert await call.read() == HELLO.SerializeToString()
    assert callee.callers == [THIEF.peer_id]


def test_leaf_signer_is_known_only_if_the_signature_is_valid() -> None:
    certificate = issue_certificate(OWNER)
    assert signer_of(certificate.leaf) == OWNER.public_key
    for leaf in (wrong_signature().leaf, b"", certificate.key):
        with pytest.raises(ProtocolError) as caught:
            signer_of(leaf)
        assert caught.value.reason == "identity"


@pytest.mark.parametrize(
    ("valid", "invalid"),
    [
        (b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x01"),  # an unknown version
        (b"\x55\x04\x03\x0c", b"\x55\x04\x03\x03"),  # a name that is a bit string
        (b"\x55\x04\x03\x0c", b"\x55\x04\x06\x0c"),  # a 64-letter country code
    ],
)
def test_an_invalid_certificate_is_refused_without_a_warning(valid: bytes, invalid: bytes) -> None:
    der = x509.load_pem_x509_certificate(issue_certificate(OWNER).leaf).public_bytes(Encoding.DER)
    assert valid in der
    changed = base64.encodebytes(der.replace(valid, invalid, 1))
    pem = b"-----BEGIN CERTIFICATE-----\n" + changed + b"-----END CERTIFICATE-----\n"
    with pytest.raises(ProtocolError, match="identity"):
        signer_of(pem)
    # Pytest replaces the warning filters, so only another process shows what a user sees.
    code = f"from peer.net.identity import signer_of\ntry: signer_of({pem!r})\nexcept Exception: print('refused')"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("refused\n", "")


# ---------------------------------------------------------------- connections that gRPC itself would not open

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS, HEADERS, ACK, END_HEADERS = 4, 1, 1, 4
HEADER_FIELDS = {
    ":method": "POST",
    ":scheme": "https",
    ":path": METHOD_PATH,
    ":authority": NAME,
    "content-type": "application/grpc",
    "te": "trailers",
}


def http2_frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


SETTINGS_ACCEPTED = http2_frame(SETTINGS, ACK, 0, b"")


def open_stream(port: int, certificate: Certificate, version: ssl.TLSVersion, folder: Path, until: bytes) -> bytes:
    """Open a stream with OpenSSL, and return the response up to `until` or EOF."""
    (folder / "chain.pem").write_bytes(certificate.chain)
    (folder / "key.pem").write_bytes(certificate.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = version
    context.set_alpn_protocols(["h2"])
    context.load_cert_chain(folder / "chain.pem", folder / "key.pem")
    headers = b""
    for name, value in HEADER_FIELDS.items():
        headers += b"\0" + bytes([len(name)]) + name.encode() + bytes([len(value)]) + value.encode()
    answer = b""
    with (
        socket.create_connection(("127.0.0.1", port), S) as connection,
        context.wrap_socket(connection) as channel,
        suppress(ssl.SSLError, ConnectionError),  # a refusal
    ):
        channel.sendall(PREFACE + http2_frame(SETTINGS, 0, 0, b"") + http2_frame(HEADERS, END_HEADERS, 1, headers))
        while until not in answer and (more := channel.recv(4096)):
            answer += more
    return answer


def with_private_key_of(other: Certificate, certificate: Certificate) -> Certificate:
    """Return a certificate with a mismatched private key, whose file names the right public key to satisfy OpenSSL."""
    own, wrong = (load_pem_private_key(each.key, None) for each in (certificate, other))
    own_public, wrong_public = (
        key.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint) for key in (own, wrong)
    )
    der = wrong.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    assert der.count(wrong_public) == 1
    text = base64.encodebytes(der.replace(wrong_public, own_public))
    return replace(certificate, key=b"-----BEGIN PRIVATE KEY-----\n" + text + b"-----END PRIVATE KEY-----\n")


async def test_a_certificate_without_its_private_key_is_refused(callee: Callee, tmp_path: Path) -> None:
    owned = issue_certificate(OWNER)
    stolen = with_private_key_of(issue_certificate(THIEF), owned)
    for certificate, callers in ((stolen, []), (owned, [OWNER.peer_id])):
        answer = await asyncio.to_thread(
            open_stream, callee.rpc.port, certificate, ssl.TLSVersion.TLSv1_3, tmp_path, SETTINGS_ACCEPTED
        )
        assert (SETTINGS_ACCEPTED in answer) == bool(callers)
        await wait_until(lambda callers=callers: len(callee.callers) >= len(callers))  # type: ignore[misc]
        assert callee.callers == callers


async def test_older_tls_version_is_refused(callee: Callee, tmp_path: Path) -> None:
    reason, certificate = b"TLS 1.3", issue_certificate(OWNER)
    answer = await asyncio.to_thread(
        open_stream, callee.rpc.port, certificate, ssl.TLSVersion.TLSv1_2, tmp_path, reason
    )
    assert reason in answer
    assert callee.callers == []


async def test_a_caller_without_tls_is_refused(callee: Callee) -> None:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{callee.rpc.port}") as channel:
        call = channel.stream_stream(METHOD_PATH)(timeout=S)  # type: ignore[call-arg]
        with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
            await call.read()
    assert callee.callers == []


@pytest.mark.parametrize("resets", [False, True])
async def test_a_connection_that_ends_during_the_handshake_is_not_blamed_on_another_program(resets: bool) -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        writer.close()

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server, transport() as rpc:
        with pytest.raises(DialError) as caught:
            await rpc.connect(with_key(OWNER.public_key, f"127.0.0.1:{server.sockets[0].getsockname()[1]}"), S)
    assert caught.value.obstacle is Obstacle.CLOSED


async def test_a_server_without_tls_is_refused() -> None:
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with transport() as rpc:
        with pytest.raises(Unreachable, match="is not a peer"):
            await rpc.dial(with_key(OWNER.public_key, f"127.0.0.1:{port}"), S)
    await server.stop(None)
