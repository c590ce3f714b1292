"""Stream utilities for tests: handlers, a gRPC transport, and raw gRPC calls with arbitrary certificates."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio

from peer.net.addresses import parse_peer
from peer.net.base import Serve, Stream
from peer.net.grpc_transport import METHOD, SERVICE, GrpcTransport, client_credentials
from peer.net.identity import NAME, Certificate, Identity, issue_certificate
from peer.net.wire.peer_pb2 import Inquiry, Message

S = 60.0
"""Timeout for operations that are expected to succeed."""

METHOD_PATH = f"/{SERVICE}/{METHOD}"
HELLO = Message(inquiry=Inquiry(exchange_id=b"hello"))


async def echo(stream: Stream) -> None:
    """Echo each message."""
    while (message := await stream.receive(S)) is not None:
        await stream.send(message, S)


async def end_at_once(stream: Stream) -> None:
    """Return immediately, which closes the stream."""


async def ask(stream: Stream, message: Message = HELLO) -> Message | None:
    """Send a message and return the answer."""
    await stream.send(message, S)
    return await stream.receive(S)


@asynccontextmanager
async def transport(serve: Serve = end_at_once, **options: Any) -> AsyncIterator[GrpcTransport]:
    """Run a gRPC transport with a new identity."""
    rpc = GrpcTransport(Identity.generate(), **options)
    await rpc.start(serve)
    try:
        yield rpc
    finally:
        await rpc.close()


@asynccontextmanager
async def plain_call(address: str, certificate: Certificate | None = None) -> AsyncIterator[Any]:
    """Open a raw gRPC stream of bytes. If no certificate is given, a valid one is issued."""
    certificate = certificate or issue_certificate(Identity.generate())
    public_key, host, port = parse_peer(address)
    credentials = client_credentials(certificate, public_key)
    options = [("grpc.ssl_target_name_override", NAME), ("grpc.use_local_subchannel_pool", 1)]
    channel: Any = grpc.aio.secure_channel(f"{host}:{port}", credentials, options=options)
    async with channel:
        yield channel.stream_stream(METHOD_PATH)(timeout=S)
