"""Authorize incoming streams and dispatch each one based on its first message."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from peer.averaging.averager import Averager
from peer.errors import Refusal, Unreachable
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream, refuse
from peer.net.limits import ConnectionLimiter
from peer.run import RESTRICTED
from peer.statesync.run_config import RunConfigServer
from peer.statesync.server import StateServer
from peer.system import runtime
from peer.wire.peer_pb2 import Message


class RequestServer:
    """Serves requests from other peers.

    The `check_active` callback returns a `Refusal` while this peer is inactive.
    """

    def __init__(
        self,
        members: MemberList,
        run_config: RunConfigServer,
        averager: Averager,
        state: StateServer,
        check_active: Callable[[], Refusal | None],
    ) -> None:
        self._members, self._check_active = members, check_active
        self._run_config, self._averager, self._state = run_config, averager, state
        self._limiter = ConnectionLimiter()

    async def serve(self, stream: IncomingStream) -> None:
        """Serve one stream, subject to the connection limits."""
        with suppress(Unreachable):
            if (refusal := self._limiter.enter(stream.peer_id, runtime.monotonic())) is not None:
                await refuse(stream, refusal)
                return
            try:
                message = await stream.receive(self._limiter.first_message_timeout_s)
                if message is not None:
                    await self._answer(stream, message)
            finally:
                self._limiter.leave(stream.peer_id)

    async def _answer(self, stream: IncomingStream, message: Message) -> None:
        inactive = self._check_active()
        is_public = message.HasField("run_request") and not message.run_request.file.startswith(RESTRICTED)
        if is_public and (inactive is None or inactive.reason == "starting"):
            # The run definition is public, because a joining peer is not on the access list yet.
            await self._run_config.serve(stream, message.run_request)
        elif message.HasField("amendment_request"):
            # Amendments are served to all callers, because an invited peer may not have received its invitation yet.
            await self._members.amendments.serve(stream, message.amendment_request)
        elif (refusal := self._members.check_access(stream.peer_id)) is not None:
            await refuse(stream, refusal)
        elif message.HasField("inquiry"):
            # Answer inquiries even while inactive, because the partner is waiting for the outcome of an exchange.
            await self._averager.answer_inquiry(stream, message.inquiry)
        elif inactive is not None:
            await refuse(stream, inactive)
        elif message.HasField("run_request"):
            await self._run_config.serve(stream, message.run_request)
        elif message.HasField("offer"):
            await self._averager.answer_offer(stream, message.offer)
        elif message.HasField("summary_request"):
            await self._state.serve_summary(stream)
        elif message.HasField("state_request"):
            await self._state.serve(stream, message.state_request)
        else:
            await refuse(stream, Refusal("malformed", "a stream must begin with an offer or a request"))
