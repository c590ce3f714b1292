"""`peer.net.grpc_transport` on loopback: invalid messages, lost connections, failing handlers, and full servers."""

import asyncio
import subprocess
import sys
from contextlib import suppress
from typing import Any

import grpc.aio
import pytest

from peer.errors import ProtocolError, Unreachable
from peer.net import grpc_transport
from peer.net.addresses import with_key
from peer.net.base import Stream
from peer.net.grpc_transport import MAX_INCOMING_MESSAGE_BYTES, GrpcTransport, OutboundStream
from peer.net.identity import Identity
from peer.net.wire.peer_pb2 import Frame, Message
from tests.net.streams import HELLO, S, ask, echo, plain_call, transport

# ---------------------------------------------------------------- messages


async def test_a_malformed_message_is_a_protocol_error() -> None:
    reasons: asyncio.Queue[str] = asyncio.Queue()

    async def serve(stream: Stream) -> None:
        with pytest.raises(ProtocolError) as caught:
            await stream.receive(S)
        await reasons.put(caught.value.reason)
        await stream.send(HELLO, S)

    async with transport(serve) as rpc, plain_call(rpc.address()) as call:
        await call.write(b"\xff\xff\xff")
        assert await reasons.get() == "malformed"
        assert await call.read() == HELLO.SerializeToString()


async def test_oversized_message_is_refused() -> None:
    errors: asyncio.Queue[Exception] = asyncio.Queue()

    async def serve(stream: Stream) -> None:
        with pytest.raises(Unreachable) as caught:
            await stream.receive(S)
        await errors.put(caught.value)

    async with transport(serve) as rpc, plain_call(rpc.address()) as call:
        await call.write(bytes(MAX_INCOMING_MESSAGE_BYTES + 1))
        await errors.get()
        with pytest.raises(grpc.aio.AioRpcError, match="RESOURCE_EXHAUSTED"):
            await call.read()


async def test_cancelled_send_keeps_messages_intact_and_in_order() -> None:
    received: list[int] = []

    async def serve(stream: Stream) -> None:
        while (message := await stream.receive(S)) is not None:
            received.append(message.frame.payload[0])
            await stream.send(Message(), S)

    def chunk(number: int) -> Message:
        return Message(frame=Frame(payload=bytes([number]) * 10_000))

    async with transport(serve) as rpc:
        stream = await rpc.dial(rpc.address(), S)
        for number in range(20):
            sending = asyncio.create_task(stream.send(chunk(number), S))
            await asyncio.sleep(0)
            sending.cancel()
            await asyncio.wait({sending})
        await stream.send(chunk(20), S)
        while not received or received[-1] != 20:
            await stream.receive(S)
        assert received == sorted(set(received))
        await stream.close()


# ---------------------------------------------------------------- lost connections


async def test_client_disconnect_is_distinguished_from_a_clean_close() -> None:
    """In about 2 % of cases grpc reports the end of the stream before the failure, so this runs 100 times."""
    received: asyncio.Queue[Message | str | None] = asyncio.Queue()

    async def serve(stream: Stream) -> None:
        await received.put(await stream.receive(S))
        try:
            await received.put(await stream.receive(S))
        except Unreachable as error:
            await received.put(str(error))

    async with transport(serve) as rpc:
        for _ in range(100):
            async with plain_call(rpc.address()) as call:
                await call.write(HELLO.SerializeToString())
                assert await received.get() == HELLO
                call.cancel()
                assert await received.get() == "the remote peer disconnected"


async def test_unresponsive_server_times_out() -> None:
    ended = asyncio.Event()

    async def say_nothing(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await ended.wait()
        writer.close()

    async with await asyncio.start_server(say_nothing, "127.0.0.1", 0) as server:
        address = with_key(bytes(32), f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        with pytest.raises(Unreachable, match="does not answer"):
            await GrpcTransport(Identity.generate()).dial(address, 0.2)
        ended.set()


async def test_failing_handler_is_reported_and_ends_only_its_stream() -> None:
    reported = asyncio.Event()

    def report(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if isinstance(context["exception"], ZeroDivisionError):  # grpc may report leftovers from other tests
            reported.set()

    asyncio.get_running_loop().set_exception_handler(report)

    async def serve(stream: Stream) -> None:
        if await stream.receive(S) == HELLO:
            raise ZeroDivisionError("a defect")
        await stream.send(HELLO, S)

    async with transport(serve) as rpc:
        stream, other = await rpc.dial(rpc.address(), S), await rpc.dial(rpc.address(), S)
        with pytest.raises(Unreachable):
            await ask(stream)
        async with asyncio.timeout(S):
            await reported.wait()
        assert await ask(other, Message()) == HELLO
        await stream.close()
        await other.close()


async def test_closing_cancels_handlers() -> None:
    serving, cancelled = asyncio.Event(), asyncio.Event()

    async def serve(stream: Stream) -> None:
        serving.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    async with transport(serve) as rpc, transport() as other:
        stream = await other.dial(rpc.address(), S)
        await stream.send(HELLO, S)
        await serving.wait()
        await rpc.close()
        assert cancelled.is_set()
        with pytest.raises(Unreachable):
            await stream.receive(S)


SERVER = """
import asyncio
from peer.net.identity import Identity
from peer.net.grpc_transport import GrpcTransport

async def echo(stream):
    while (message := await stream.receive(60)) is not None:
        await stream.send(message, 60)

async def main():
    rpc = GrpcTransport(Identity.generate())
    await rpc.start(echo)
    print(rpc.address(), flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.realtime
async def test_killed_server_is_immediately_unreachable() -> None:
    process = subprocess.Popen([sys.executable, "-c", SERVER], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    with process, process.stdout:
        address = (await asyncio.to_thread(process.stdout.readline)).strip()
        async with transport() as rpc:
            stream = await rpc.dial(address, S)
            assert await ask(stream) == HELLO
            waiting = asyncio.create_task(stream.receive(S))
            await asyncio.sleep(0)
            process.kill()
            with pytest.raises(Unreachable, match="connection was lost"):
                await waiting
            with pytest.raises(Unreachable):
                await stream.send(HELLO, S)
            await asyncio.to_thread(process.wait)  # Until it has exited, its listening socket may still accept.
            with pytest.raises(Unreachable, match="cannot be reached"):
                await rpc.dial(address, S)


# ---------------------------------------------------------------- ports and connections


async def test_the_server_listens_on_ipv6_too() -> None:
    async with transport(echo) as rpc:
        for host in ("::1", "localhost"):
            stream = await rpc.dial(rpc.address(host), S)
            assert await ask(stream) == HELLO
            await stream.close()


SECOND = """
import asyncio, sys
from peer.errors import ConfigError
from peer.net.identity import Identity
from peer.net.grpc_transport import GrpcTransport

try:
    asyncio.run(GrpcTransport(Identity.generate()).start(None, int(sys.argv[1])))
except ConfigError as error:
    print(error)
"""


@pytest.mark.realtime
async def test_grpc_prints_nothing_for_a_port_in_use() -> None:
    async with transport() as rpc:
        command = [sys.executable, "-c", SECOND, str(rpc.port)]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
    assert done.stdout == f"cannot listen on port {rpc.port}, which may be in use; choose another --port\n"
    assert done.stderr == ""


async def test_a_full_server_refuses_streams_until_one_closes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_transport, "MAX_STREAMS", 2)
    async with transport(echo) as rpc:
        first, second = [await rpc.dial(rpc.address(), S) for _ in range(2)]
        for stream in (first, second):
            assert await ask(stream) == HELLO
        third = await rpc.dial(rpc.address(), S)  # only now, or it could reach the server before the second stream
        with pytest.raises(Unreachable):
            await ask(third)
        await first.close()
        fourth = await rpc.dial(rpc.address(), S)
        assert await ask(fourth) == HELLO
        for stream in (second, third, fourth):
            await stream.close()


async def test_a_connection_is_reused_after_a_clean_end_but_never_shared() -> None:
    ports: list[str] = []

    async def serve(stream: Any) -> None:
        ports.append(stream._call.peer())
        await echo(stream)

    async with transport(serve) as server, transport() as client:

        async def talk(reuse: bool = True) -> OutboundStream:
            if not reuse:
                await client.keep("other", await client.connect(server.address(), S))
            stream = await (client.dial(server.address(), S) if reuse else client.reuse("other"))
            assert stream is not None
            assert await ask(stream) == HELLO
            return stream

        await (await talk()).close()
        second, concurrent = await talk(), await talk(reuse=False)
        await second.abort()
        await concurrent.close()
        await (await talk()).close()
        assert ports[0] == ports[1] and len(set(ports)) == 3

        await server.close()
        async with asyncio.timeout(S):
            with pytest.raises(Unreachable):
                await talk()


async def test_idle_connections_do_not_exhaust_file_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_transport, "_max_connections", lambda: 4)
    async with transport(echo) as rpc, asyncio.timeout(S):
        connections = [await asyncio.open_connection("127.0.0.1", rpc.port) for _ in range(5)]
        assert await connections[-1][0].read() == b""
        for _, writer in connections:
            writer.close()
        while True:  # until the server has noticed
            with suppress(Unreachable):
                stream = await rpc.dial(rpc.address(), S)
                break
        assert await ask(stream) == HELLO
        await stream.close()


@pytest.mark.slow
async def test_connections_without_a_handshake_or_a_stream_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    soon = {"grpc.server_handshake_timeout_ms": 1000, "grpc.max_connection_idle_ms": 1000}
    options = {**dict(grpc_transport._SERVER_OPTIONS), **soon}
    assert options.keys() == dict(grpc_transport._SERVER_OPTIONS).keys()
    monkeypatch.setattr(grpc_transport, "_SERVER_OPTIONS", list(options.items()))
    async with transport(echo) as rpc:
        reader, writer = await asyncio.open_connection("127.0.0.1", rpc.port)
        async with asyncio.timeout(S):
            assert await reader.read() == b""
        writer.close()
        stream = await rpc.dial(rpc.address(), S)
        assert await ask(stream) == HELLO
        await stream._call.done_writing()
        async with asyncio.timeout(S):
            while stream._channel.get_state() is grpc.ChannelConnectivity.READY:
                await stream._channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
        await stream.close()
