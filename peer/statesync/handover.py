"""Hand a run's definition to its auxiliary peer, for an organizer whose own peer never runs.

The organizer cannot be dialed, so it opens the stream with a `RunOffer`, and the auxiliary peer then asks for each file
on that stream. It verifies them as any joiner does (see `run_config`).
"""

import asyncio
import io
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from peer.errors import ConfigError, ProtocolError, Refusal, Unreachable
from peer.net.base import IncomingStream, Member, Network, open_request, refuse
from peer.net.join_link import JoinLink
from peer.net.limits import FIRST_MESSAGE_TIMEOUT_S
from peer.net.tickets import NO_TICKET, has_ticket
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Done, Fragment, Message, RunOffer, RunRequest
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import FetchFile, Run
from peer.statesync.run_config import DEFINITION_TIMEOUT_S, RunConfigServer
from peer.statesync.transfer import SLOW_TIMEOUT_S, check_request, receive_answer

FRAGMENT_BYTES = 64 << 10

_NO_RUN = Refusal("starting", "it is waiting for a member, or for the organizer to run: peer run start")


async def offer_run(network: Network, server: Member, run: Run) -> None:
    """Send a run's definition to an auxiliary peer that does not have it.

    Raises:
        Unreachable: If the connection fails.
        ProtocolError: If the peer refuses the run.
    """
    files = RunConfigServer(run)
    offer = Message(run_offer=RunOffer(protocol=PROTOCOL, run_id=run.run_id), ticket=run.ticket(network.peer_id))
    async with open_request(network, server, offer, SLOW_TIMEOUT_S) as stream:
        while (message := await receive_answer(stream, SLOW_TIMEOUT_S)) is not None:
            if message.HasField("done"):
                return
            with suppress(OSError), files.open(message.run_request.file) as file:  # The file may be optional.
                while payload := file.read(FRAGMENT_BYTES):
                    await stream.send(Message(fragment=Fragment(payload=payload)), SLOW_TIMEOUT_S)
            await stream.send(Message(fragment=Fragment()), SLOW_TIMEOUT_S)
    raise Unreachable("the connection ended before the run was accepted")


async def receive_run(
    network: Network, link: JoinLink, amendments: AmendmentStore, read: Callable[[FetchFile], Awaitable[Run]]
) -> Run:
    """Serve amendments on a started network until a caller has handed over the run, and return it.

    Args:
        network: The network, whose streams this function serves until another function takes over.
        link: The run's link. Callers need a ticket for it.
        amendments: The store for the run's amendment.
        read: Function that downloads and verifies the definition, given a function that fetches one file.
    """
    received: asyncio.Future[Run] = asyncio.get_running_loop().create_future()

    async def accept(stream: IncomingStream) -> None:
        try:
            async with asyncio.timeout(DEFINITION_TIMEOUT_S):
                run = await read(partial(_request_file, stream))
        except (ConfigError, ProtocolError, OSError) as error:  # A timeout is an OSError too.
            await refuse(stream, Refusal("run", f"it cannot use this definition: {error}"))
            return
        await stream.send(Message(done=Done()), SLOW_TIMEOUT_S)
        if not received.done():
            received.set_result(run)

    async def serve(stream: IncomingStream) -> None:
        with suppress(Unreachable, ProtocolError):
            if (message := await stream.receive(FIRST_MESSAGE_TIMEOUT_S)) is None:
                return
            if not has_ticket(link.secret, stream.peer_id, message.ticket):
                await refuse(stream, NO_TICKET)
            elif message.HasField("amendment_request"):
                await amendments.serve(stream, message.amendment_request)
            elif not (message.HasField("run_offer") and amendments.current.version):  # The access list comes first.
                await refuse(stream, _NO_RUN)
            elif refusal := check_request(message.run_offer, link.run_id) or amendments.check(stream.peer_id):
                await refuse(stream, refusal)
            else:
                await accept(stream)

    await network.start(serve)
    return await received


async def _request_file(stream: IncomingStream, name: str, max_bytes: int) -> bytes:
    await stream.send(Message(run_request=RunRequest(file=name)), SLOW_TIMEOUT_S)
    content = io.BytesIO()
    while payload := (await receive_answer(stream, SLOW_TIMEOUT_S) or Message()).fragment.payload:
        if content.tell() + len(payload) > max_bytes:
            raise ProtocolError("oversized", f"the peer sent more than {max_bytes} bytes")
        content.write(payload)
    return content.getvalue()
