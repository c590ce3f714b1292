"""Paces the streams of a peer, and measures their delay for `peer.net.ledbat`.

Every message carries the time at which it was sent, and echoes the timestamps of one that has arrived, as in NTP. Some
frames also ask the receiver for a *report*, which is a message that contains only these timestamps.

Reports are hidden from the users of a stream. However, they are processed inside `receive`, so a user has to keep
calling it while sending frames.
"""

import asyncio
import math
from collections import deque
from collections.abc import Hashable
from contextlib import suppress

from cachetools import LRUCache

from peer.errors import ProtocolError, Unreachable
from peer.net.base import Stream
from peer.net.ledbat import RateController, Route, Window, max_wait_s
from peer.net.wire.peer_pb2 import Echo, Message
from peer.system import runtime
from peer.system.tasks import Notifier

MAX_LAG_S = 0.1
"""Maximum time that a machine is believed to need for handling a message."""

TIMER_S = 0.002
"""Time by which a timer may be late even on an idle machine."""

TIMED_SENDS = 15
MAX_ROUTES = 256


class Uplink:
    """What the streams of one peer share: either those to the internet, or those on the local network.

    Args:
        max_bits_per_s: The user's upload limit.

    Attributes:
        controller: Decides when frames leave.
        is_paced: Whether frames wait for the controller. Those of a server do not, since no household shares its
            connection, and the delays that it sees are those of its partners.
        waiting_frames: Number of streams whose next frame is waiting.
        windows: The window of the last stream that has sent frames on each connection.
    """

    def __init__(self, max_bits_per_s: float | None = None) -> None:
        self.controller = RateController(max_bits_per_s or math.inf)
        self.is_paced = True
        self.waiting_frames = 0
        self.windows = LRUCache[Hashable, Window](MAX_ROUTES)
        self._routes = LRUCache[tuple[str, bool, bool], Route](MAX_ROUTES)
        self._sends_s = deque([0.0], maxlen=TIMED_SENDS)
        self._epoch_s = runtime.monotonic()

    def pace(self, stream: Stream, peer_id: str, is_dialed: bool) -> PacedStream:
        """Return a stream that paces the frames of a new stream to the given peer."""
        route = self._routes.setdefault((peer_id, is_dialed, stream.is_relayed), Route())
        return PacedStream(stream, peer_id, self, route)

    def now(self) -> float:
        """Return the time for timestamps, which does not reveal how long the machine has been up."""
        return runtime.monotonic() - self._epoch_s

    @property
    def lag_s(self) -> float:
        """The time that this machine needs to send a message, as the lower quartile of the recent ones.

        A busy CPU delays receiving about as much. That delay is not a queue, so it is subtracted from the measurements.
        """
        return min(MAX_LAG_S, sorted(self._sends_s)[len(self._sends_s) // 4])

    def record_send(self, seconds: float) -> None:
        """Record how long the transport took to accept a message."""
        self._sends_s.append(seconds)


class PacedStream:
    """A `peer.net.base.IncomingStream` whose frames share an `Uplink`. All other messages leave immediately."""

    def __init__(self, stream: Stream, peer_id: str, uplink: Uplink, route: Route) -> None:
        self.peer_id = peer_id
        self.connection_id = stream.connection_id
        self._stream = stream
        self._uplink = uplink
        self._route = route
        self._sending = asyncio.Lock()
        # The timestamps of the fastest message that has arrived since this stream last sent an echo.
        self._echo: Echo | None = None
        self._frame_bytes = 0  # received so far
        self._is_report_due = False
        self._last_window = uplink.windows.get(stream.connection_id) or Window()
        self._used_window: Window | None = None
        self._acknowledged = Notifier()
        self._partner_lag_s = 0.0
        self._carries_state = False

    @property
    def sent_bytes(self) -> int:
        """Total size of the messages sent so far, including reports."""
        return self._stream.sent_bytes

    @property
    def received_bytes(self) -> int:
        """Total size of the messages received so far, including reports."""
        return self._stream.received_bytes

    @property
    def is_relayed(self) -> bool:
        """Whether the traffic passes through a relay."""
        return self._stream.is_relayed

    @property
    def is_local(self) -> bool:
        """Whether the traffic stays on the local network."""
        return self._stream.is_local

    @property
    def is_paced(self) -> bool:
        """Whether frames wait for their turn."""
        return self._uplink.is_paced

    @property
    def frame_bytes(self) -> int:
        """The size of a frame that hardly delays other traffic, and that both machines can keep up with."""
        if not self._uplink.is_paced:
            return self._stream.frame_bytes
        lag_s = max(self._uplink.lag_s, self._partner_lag_s)
        return min(self._window.frame_bytes, self._uplink.controller.frame_bytes(lag_s))

    async def send(self, message: Message, timeout_s: float) -> None:
        """Send a message, after waiting for its turn if it is a frame."""
        self._carries_state |= message.HasField("state_header")
        uplink = self._uplink
        stamped = Message()
        stamped.CopyFrom(message)
        if uplink.is_paced and (size_bytes := self._payload_bytes(message)):
            self._used_window = uplink.windows[self.connection_id] = self._window
            await self._wait_for_turn(size_bytes)
            stamped.wants_echo = self._window.record_frame(size_bytes, uplink.now(), uplink.controller.report_s)
        # An empty message with an echo would be taken for a report.
        await self._send_stamped(stamped, timeout_s, has_echo=_has_content(message))

    async def receive(self, timeout_s: float) -> Message | None:
        """Return the next message that is more than a report.

        Raises:
            ProtocolError: If a timestamp is invalid.
        """
        if self._is_report_due and not self._sending.locked():
            # A report cannot be sent if the partner has closed the stream, but its last messages must still be read.
            with suppress(Unreachable):
                await self._send_stamped(Message(), timeout_s, has_echo=True)
        end_s = self._uplink.now() + timeout_s
        left_s = timeout_s
        while (message := await self._stream.receive(left_s)) is not None and message.HasField("sent_s"):
            has_echo = message.HasField("echo")
            self._take_timestamps(message)
            if _has_content(message) or not has_echo:
                break
            if (left_s := round(end_s - self._uplink.now(), 1)) <= 0:
                raise Unreachable(f"the remote peer sent no data for {timeout_s:g} s")
        return message

    async def close(self) -> None:
        """Close the stream."""
        await self._stream.close()

    @property
    def _window(self) -> Window:
        """The stream's window. Until the first frame, it is derived from that of the connection's previous stream."""
        return self._used_window or self._last_window.resume(self._uplink.now())

    def _payload_bytes(self, message: Message) -> int:
        """Return the size of the payload if a message is a frame of an exchange or a fragment of a state, or else 0.

        Fragments of a run's files count as 0, so that they never ask for a report. Their sender ends the call after the
        last one, and gRPC discards the unread messages of a call if a report is written after its end.
        """
        return len(message.fragment.payload if self._carries_state else message.frame.payload)

    async def _send_stamped(self, message: Message, timeout_s: float, has_echo: bool) -> None:
        async with self._sending:
            message.sent_s = sent_s = self._uplink.now()
            if has_echo and self._echo is not None:
                message.echo.CopyFrom(self._echo)
                message.echo.frame_bytes = self._frame_bytes
                message.echo.lag_s = self._uplink.lag_s
                self._echo = None
                self._is_report_due = False
            await self._stream.send(message, timeout_s)
            self._uplink.record_send(self._uplink.now() - sent_s)

    async def _wait_for_turn(self, size_bytes: int) -> None:
        uplink = self._uplink
        deadline_s = uplink.now() + max_wait_s(size_bytes)
        uplink.waiting_frames += 1
        try:
            if self._window.is_full:
                timeout_s = uplink.controller.max_window_wait_s(size_bytes, uplink.waiting_frames)
                await self._acknowledged.wait_for(lambda: not self._window.is_full, timeout_s)
            if wait_s := uplink.controller.schedule(size_bytes, uplink.now(), deadline_s, max(TIMER_S, uplink.lag_s)):
                await asyncio.sleep(wait_s)
        finally:
            uplink.waiting_frames -= 1

    def _take_timestamps(self, message: Message) -> None:
        """Evaluate the timestamps of a message, and remove them."""
        now_s = self._uplink.now()
        echo = message.echo
        if not all(
            0 <= each < 1e10 for each in (message.sent_s, echo.sent_s, echo.received_s, echo.lag_s, echo.late_s)
        ):
            raise ProtocolError("malformed", "received an invalid timestamp")
        if message.HasField("echo"):
            self._report_delay(echo, now_s - echo.sent_s - (message.sent_s - echo.received_s))
        self._carries_state |= message.HasField("state_header")
        self._frame_bytes += (payload_bytes := self._payload_bytes(message))
        # Keep the timestamps of the message with the lowest one-way delay, and note how much slower the latest one was.
        if self._echo is None or (late_s := now_s - message.sent_s - (self._echo.received_s - self._echo.sent_s)) <= 0:
            self._echo = Echo(sent_s=message.sent_s, received_s=now_s, size_bytes=payload_bytes or message.ByteSize())
        else:
            self._echo.late_s = late_s
        self._is_report_due |= message.wants_echo and payload_bytes > 0
        message.ClearField("sent_s")
        message.ClearField("echo")
        message.ClearField("wants_echo")

    def _report_delay(self, echo: Echo, rtt_s: float) -> None:
        uplink = self._uplink
        now_s = uplink.now()
        self._partner_lag_s = min(MAX_LAG_S, echo.lag_s)
        if not 0 <= rtt_s <= now_s:  # One of the machines has been suspended in the meantime.
            return
        delay_s = self._route.measure_queue(echo.received_s - echo.sent_s, rtt_s, now_s)
        # Subtract the parts of the delay that are not queueing: the message's transmission and the CPU time on each
        # side.
        own_s = uplink.controller.transmission_s(echo.size_bytes) + uplink.lag_s + self._partner_lag_s
        queue_s = max(0.0, delay_s - own_s)
        acked_bytes = self._window.acknowledge(echo.frame_bytes, queue_s, uplink.controller.target_s)
        self._acknowledged.notify()
        uplink.controller.report(self.peer_id, acked_bytes, queue_s, self._route.rtt_s, now_s, echo.late_s)


def _has_content(message: Message) -> bool:
    return message.HasField("body") or bool(message.ticket)
