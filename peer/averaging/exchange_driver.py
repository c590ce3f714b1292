"""Runs the protocol for a single exchange over a stream, concurrently with training.

Three concurrent tasks handle receiving, computation (in a worker thread) and sending. To avoid starving other traffic,
the data in flight is limited to the amount that can be sent in about one second. The partner acknowledges received data
several times per second so that a slow transfer can be distinguished from a lost connection.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from peer.averaging.bandwidth import START_BITS_PER_S, ThroughputEstimator
from peer.averaging.protocol import Initiator, Phase, Responder
from peer.core.framing import FRAME_BYTES
from peer.errors import ProtocolError, Refusal, Unreachable
from peer.net.base import Stream
from peer.replica.step_queue import WeightsView
from peer.wire.peer_pb2 import Message

LAST_MESSAGE_S = 0.5
MAX_MESSAGE_S = 3600.0
"""Timeout for sending or receiving a single message, in seconds. The idle timeout usually expires first."""

MAX_EXCHANGE_S = 1200.0
MIN_BITS_PER_S = 250e3
"""An exchange times out after `MAX_EXCHANGE_S` or the time it would take at `MIN_BITS_PER_S`, whichever is longer."""

ACK_S = 0.05
"""Interval between acknowledgements, in seconds."""

FRAME_S = 0.25
"""Target transmission time of one frame, in seconds. The frame size is derived from this value."""

MIN_FRAME_BYTES = 4 * 1024

MIN_PROGRESS = 1 / 256
MIN_PROGRESS_BYTES = 16 * 1024
"""Minimum amount of transferred data that counts as progress.

The threshold is `MIN_PROGRESS` times the size of the exchange, capped at `MIN_PROGRESS_BYTES`. This
threshold prevents a partner from occupying an exchange slot by sending data very slowly.
"""

IN_FLIGHT_S = 1.0
MIN_IN_FLIGHT_BYTES = 64 * 1024
MAX_IN_FLIGHT_BYTES = 32 * 1024 * 1024
"""Bounds on the number of unacknowledged bytes.

The upper bound is large enough to saturate a 2.5 Gbit/s link with a round-trip time of 0.1 s.
"""


class ExchangeDriver:
    """Runs an `ExchangeProtocol` over a stream until the exchange ends or stalls for `idle_timeout_s` seconds.

    Attributes:
        cpu_s: CPU time used so far, in seconds.
    """

    def __init__(
        self,
        protocol: Initiator | Responder,
        stream: Stream,
        view: WeightsView,
        idle_timeout_s: float,
        bits_per_s: float = START_BITS_PER_S,
        rtt_s: float = 0.0,
    ) -> None:
        self.throughput = ThroughputEstimator(rtt_s + ACK_S)
        self.cpu_s = 0.0
        self._transfer: tuple[float, float] | None = None
        self._protocol = protocol
        self._stream = stream
        self._view = view
        self._idle_timeout_s = idle_timeout_s
        self._bits_per_s = bits_per_s
        self._last_message: Message | None = None
        self._aborted = False
        self._wake = asyncio.Event()
        self._work = asyncio.Event()
        self._moved_s = self._acked_to_s = time.monotonic()
        self._acked_to_bytes = 0
        self._moved: tuple[int, Phase] = (0, protocol.phase)
        self._computing = False

    async def run(self) -> None:
        """Run until the exchange completes, fails or times out."""
        receiving, computing = asyncio.create_task(self._receive()), asyncio.create_task(self._compute())
        sending = asyncio.create_task(self._send_all())
        tasks = (receiving, computing, sending)
        began_s = time.monotonic()
        try:
            while not sending.done():
                # Local computation does not count as idle time, because the partner is waiting for this peer.
                if self._computing:
                    self._moved_s = time.monotonic()
                max_s = max(MAX_EXCHANGE_S, 8 * self._protocol.size_bytes / MIN_BITS_PER_S)
                if time.monotonic() - began_s > max_s:
                    self._protocol.connection_lost("silent", f"the exchange timed out after {max_s:.0f} s")
                    break
                left_s = min(began_s + max_s, self._moved_s + self._idle_timeout_s) - time.monotonic()
                if left_s <= 0:
                    self._protocol.connection_lost("silent", f"no progress for {self._idle_timeout_s:.0f} s")
                    break
                if self._protocol.ended and self._protocol.phase is not Phase.APPLIED:
                    # Allow a short time for the final message to be sent.
                    await asyncio.wait({sending}, timeout=LAST_MESSAGE_S)
                    break
                await asyncio.wait(tasks, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
                for task in (receiving, computing):
                    if task.done():
                        task.result()
                        await asyncio.wait({sending}, timeout=LAST_MESSAGE_S)
        except asyncio.CancelledError:
            sending.cancel()
            await asyncio.wait({sending})
            # The exchange cannot be aborted once both peers have agreed on the delta.
            if not self._protocol.ended:
                with suppress(Unreachable):
                    await self._stream.send(self._protocol.abort("stopping", "this peer is stopping"), LAST_MESSAGE_S)
            raise
        finally:
            for task in tasks:
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
        for result in results:
            if isinstance(result, Exception):
                raise result

    @property
    def transfer_s(self) -> float:
        """Time between the first and the last frame in either direction, in seconds."""
        return 0.0 if self._transfer is None else self._transfer[1] - self._transfer[0]

    def abandon(self, why: Refusal) -> None:
        """Abort the exchange and send the reason to the partner."""
        self._abort(why.reason, why.detail)

    async def _receive(self) -> None:
        protocol = self._protocol
        while not protocol.ended:
            try:
                message = await self._stream.receive(MAX_MESSAGE_S)
                if message is None:
                    protocol.connection_lost("lost", "the partner closed the stream")
                else:
                    protocol.receive(message)
            except ProtocolError as error:
                self._abort(error.reason, error.detail)
            except Unreachable as error:
                protocol.connection_lost("lost", str(error))
            now_s = time.monotonic()
            min_bytes = max(1, min(MIN_PROGRESS_BYTES, int(MIN_PROGRESS * protocol.size_bytes)))
            moved = ((protocol.received_bytes + protocol.acked_bytes) // min_bytes, protocol.phase)
            # Only messages that make progress reset the idle timeout.
            if moved != self._moved:
                self._moved, self._moved_s = moved, now_s
            self._record_transfer(now_s)
            self.throughput.record_ack(now_s, protocol.acked_bytes, protocol.sent_bytes)
            self._wake.set()
            self._work.set()

    async def _compute(self) -> None:
        protocol = self._protocol
        while not protocol.ended:
            if not protocol.has_work:
                self._work.clear()
                await self._work.wait()
                continue
            self._computing = True
            try:
                await asyncio.to_thread(self._advance)
            except ProtocolError as error:
                self._abort(error.reason, error.detail)
            self._computing = False
            self._moved_s = time.monotonic()
            self._wake.set()

    def _advance(self) -> None:
        began_s = time.thread_time()
        self._protocol.compute(self._view.read)
        self.cpu_s += time.thread_time() - began_s

    async def _send_all(self) -> None:
        while True:
            message = self._next()
            if message is not None:
                await self._send(message)
            elif self._protocol.ended:
                return
            else:
                self._wake.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(ACK_S if self._protocol.has_unacked_bytes else None):
                        await self._wake.wait()

    def _next(self) -> Message | None:
        """Return the next closing message, acknowledgement or protocol message."""
        if self._last_message is not None:
            last, self._last_message = self._last_message, None
            return last
        now_s, protocol = time.monotonic(), self._protocol
        # Acknowledge early so that the partner can increase its frame size sooner.
        early = protocol.received_bytes >= 2 * self._acked_to_bytes
        if (early or now_s - self._acked_to_s >= ACK_S) and (progress := protocol.next_ack()) is not None:
            self._acked_to_s, self._acked_to_bytes = now_s, protocol.received_bytes
            return progress
        rate = self.throughput.measure or max(self._bits_per_s, self.throughput.bound or 0.0)
        in_flight = protocol.sent_bytes - protocol.acked_bytes
        # The rate estimate may be inaccurate, so the frame size and the amount of data in flight are increased
        # gradually as bytes are acknowledged.
        bold = min(MIN_IN_FLIGHT_BYTES + protocol.acked_bytes, MAX_IN_FLIGHT_BYTES)
        if protocol.ended or in_flight > min(bold, max(MIN_IN_FLIGHT_BYTES, IN_FLIGHT_S * rate / 8)):
            self.throughput.record_idle(in_flight)
            return None
        try:
            most = min(FRAME_BYTES, int(FRAME_S * rate / 8), protocol.acked_bytes)
            sent_before_bytes = protocol.sent_bytes
            message = protocol.next_message(max(MIN_FRAME_BYTES, most))
        except ProtocolError as error:
            return protocol.abort(error.reason, error.detail)
        if message is None:
            self.throughput.record_idle(in_flight)
        elif message.HasField("frame"):
            self._record_transfer(now_s)
            self.throughput.record_send(now_s, protocol.acked_bytes, sent_before_bytes)
            self._work.set()
        return message

    def _record_transfer(self, now_s: float) -> None:
        self._transfer = (now_s if self._transfer is None else self._transfer[0], now_s)

    async def _send(self, message: Message) -> None:
        try:
            await self._stream.send(message, MAX_MESSAGE_S)
        except Unreachable as error:
            self._protocol.connection_lost("lost", str(error))
            self._work.set()

    def _abort(self, reason: str, detail: str) -> None:
        # Only the first abort reason is sent to the partner.
        if not self._aborted:
            self._last_message, self._aborted = self._protocol.abort(reason, detail), True
        for event in (self._wake, self._work):
            event.set()
