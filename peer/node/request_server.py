"""Authorize incoming streams and dispatch each one based on its first message."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from peer.errors import ProtocolError, Refusal, Unreachable
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream, refuse, wait_for_event
from peer.net.limits import FIRST_MESSAGE_TIMEOUT_S, MAX_AUXILIARY_STREAMS, MAX_SILENT_STREAMS, ConnectionLimiter
from peer.net.wire.peer_pb2 import Message
from peer.node.components import Components
from peer.node.new_run import NO_MODEL
from peer.node.report import ReportServer
from peer.statesync.run_config import RunConfigServer
from peer.system import runtime
from peer.system.error_alarm import ErrorAlarm
from peer.system.event_log import EventLog
from peer.system.home import Home


class RequestServer:
    """Serves requests from other peers.

    Args:
        home: The peer's home.
        members: Provides the run, the access list and the amendments.
        events: Receives an alarm if a request fails unexpectedly.
        check_active: Function that returns a `Refusal` while this peer is inactive.
    """

    def __init__(
        self, home: Home, members: MemberList, events: EventLog, check_active: Callable[[], Refusal | None]
    ) -> None:
        self._home = home
        self._run = members.definition
        self._members = members
        self._check_active = check_active
        self._run_config = RunConfigServer(self._run)
        self._reports = ReportServer(home, members, events)
        self._limiter = ConnectionLimiter()
        self._unadmitted: list[asyncio.Timeout] = []  # of the streams that have no slot, oldest first
        self._errors = ErrorAlarm(events)
        self._components: Components | None = None
        self._attached = asyncio.Event()

    def attach(self, components: Components) -> None:
        """Begin to answer all requests. Until then, those that need a model wait, unless this peer hosts a new run."""
        self._components = components
        if components.replica.is_auxiliary:
            self._limiter = ConnectionLimiter(MAX_AUXILIARY_STREAMS)
        self._attached.set()

    async def serve(self, stream: IncomingStream) -> None:
        """Serve one stream, subject to the connection limits. Only the stream of an admitted member takes a slot."""
        try:
            if (message := await self._admit(stream)) is None:
                return
            # A new server gets its model from the members, which ask it for the amendment before they start.
            can_answer = self._hosts_new_run or message.HasField("amendment_request")
            if not (can_answer or await wait_for_event(self._attached, FIRST_MESSAGE_TIMEOUT_S)):
                return
            limiter = self._limiter
            if refusal := limiter.enter(stream.peer_id, runtime.monotonic()):
                await refuse(stream, refusal)
                return
            try:
                await self._answer(stream, message)
            finally:
                limiter.leave(stream.peer_id)
        except Unreachable, ProtocolError:
            pass  # The caller has left or has broken the rules.
        except Exception as error:  # noqa: BLE001  see `ErrorAlarm`
            self._errors.report("a request from another peer", error)

    async def _admit(self, stream: IncomingStream) -> Message | None:
        """Return a member's first message, or None if the caller is no member or newer streams have displaced this one.

        A member sends it at once, so the streams of other callers cannot keep a member out, however many there are.
        """
        if len(self._unadmitted) >= MAX_SILENT_STREAMS:
            self._unadmitted.pop(0).reschedule(0.0)
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                self._unadmitted.append(deadline)
                try:
                    return await self._receive_first(stream)
                finally:
                    with suppress(ValueError):
                        self._unadmitted.remove(deadline)
        return None

    async def _receive_first(self, stream: IncomingStream) -> Message | None:
        """Return the first message if it is a member's, and answer it otherwise."""
        if (message := await stream.receive(FIRST_MESSAGE_TIMEOUT_S)) is None:
            return None
        no_ticket = self._run.check_ticket(stream.peer_id, message.ticket)
        if (refusal := no_ticket or self._members.check_access(stream.peer_id)) is None:
            return message
        if message.HasField("amendment_request") and not no_ticket:
            # A caller that this peer's access list excludes may bring a newer list, or has to learn why it is excluded.
            await self._members.amendments.serve(stream, message.amendment_request)
        else:
            await refuse(stream, refusal)
        return None

    @property
    def _hosts_new_run(self) -> bool:
        inactive = self._check_active()
        return inactive is not None and inactive.reason == "starting" and self._home.new_run.exists()

    async def _answer(self, stream: IncomingStream, message: Message) -> None:
        components = self._components
        inactive = self._check_active()
        if message.HasField("amendment_request"):
            await self._members.amendments.serve(stream, message.amendment_request)
        elif message.HasField("run_request") and (inactive is None or inactive.reason == "starting"):
            await self._run_config.serve(stream, message.run_request)
        elif message.HasField("report_request"):
            await self._reports.serve(stream, message.report_request, inactive.reason if inactive else "")
        elif message.HasField("summary_request") and self._hosts_new_run:
            await stream.send(Message(summary=NO_MODEL.to_wire()), FIRST_MESSAGE_TIMEOUT_S)
        elif components is None:
            await refuse(stream, Refusal("starting", "this peer has no model yet; try another peer"))
        elif message.HasField("inquiry"):
            # Answer inquiries even while inactive, because the partner is waiting for the outcome of an exchange.
            await components.averager.responder.answer_inquiry(stream, message.inquiry)
        elif inactive is not None:
            await refuse(stream, inactive)
        elif message.HasField("offer"):
            await components.averager.answer_offer(stream, message.offer)
        elif message.HasField("summary_request"):
            await components.state_server.serve_summary(stream)
        elif message.HasField("state_request"):
            await components.state_server.serve(stream, message.state_request)
        else:
            await refuse(stream, Refusal("malformed", "a stream must begin with an offer or a request"))
