"""Runs the protocol of a single exchange over a stream, concurrently with training.

The peers take turns, so one loop alternates between computing a leg (in a worker thread) and waiting for the partner. A
second task sends the outgoing messages, so that acknowledgments and aborts are noticed while a leg is being sent.
"""

import asyncio
from contextlib import suppress

from peer.averaging.protocol import ExchangeProtocol, ExchangeState
from peer.errors import ProtocolError, Refusal, Unreachable
from peer.net.base import Stream, cancel_tasks
from peer.net.ledbat import MIN_BITS_PER_S, MIN_FRAME_BYTES
from peer.replica.weights_view import WeightsView
from peer.system import runtime

LAST_MESSAGE_S = 0.5
"""Time for which an Abort message may delay the end of an exchange, in seconds."""

ROUND_TRIPS = 8
"""Number of round-trip times (RTT) for which a partner may be silent, because TCP backs off after each lost packet."""

MAX_EXCHANGE_S = 1200.0
"""An exchange times out after `MAX_EXCHANGE_S` or the time it would take at `MIN_BITS_PER_S`, whichever is longer."""

MIN_PROGRESS = 1 / 256
MIN_PROGRESS_BYTES = 16 * 1024
"""Minimum amount of transferred data that counts as progress.

The threshold is `MIN_PROGRESS` times the size of the exchange, capped at `MIN_PROGRESS_BYTES`. This
threshold prevents a partner from occupying an exchange slot by sending data very slowly.
"""

STOPPING = Refusal("stopping", "this peer is stopping")
INTERNAL_ERROR = Refusal("error", "an unexpected exception has ended the exchange; the 'error' alarm has the details")


class ExchangeDriver:
    """Runs an `ExchangeProtocol` over a stream until the exchange ends or stalls for `idle_timeout_s` seconds.

    Args:
        protocol: The state machine.
        stream: The stream on which the offer was accepted.
        view: Access to this peer's weights.
        idle_timeout_s: Maximum time to wait for the partner to make progress. The responder has not timed an offer on
            this connection, so it raises the timeout to `ROUND_TRIPS` times its wait for the first message.

    Attributes:
        cpu_s: CPU time used for encoding so far, in seconds.
        compute_s: The longest wall time for computing a leg, including waits for a core, the GPU and the weights.
    """

    def __init__(self, protocol: ExchangeProtocol, stream: Stream, view: WeightsView, idle_timeout_s: float) -> None:
        self.cpu_s = 0.0
        self.compute_s = 0.0
        self._protocol = protocol
        self._stream = stream
        self._view = view
        self._idle_timeout_s = idle_timeout_s
        self._knows_rtt = protocol.state is ExchangeState.INITIATING
        self._size_bytes = sum(protocol.layout.leg_bytes)
        self._max_s = max(MAX_EXCHANGE_S, 8 * self._size_bytes / MIN_BITS_PER_S)
        self._wake_sender = asyncio.Event()
        self._ended = asyncio.Event()

    async def run(self) -> None:
        """Run until the exchange completes, fails or times out. An unexpected exception aborts it, and is raised."""
        sending = asyncio.create_task(self._send_all())
        taking_turns = asyncio.create_task(self._take_turns())
        try:
            async with asyncio.timeout(self._max_s):
                await self._ended.wait()
        except TimeoutError:
            self._protocol.connection_lost(Refusal("silent", f"the exchange timed out after {self._max_s:.0f} s"))
        finally:
            self.abandon(STOPPING)
            taking_turns.cancel()
            try:
                is_complete = self._protocol.refusal is None
                await asyncio.wait({sending}, timeout=self._idle_timeout_s if is_complete else LAST_MESSAGE_S)
            finally:
                await cancel_tasks((sending, taking_turns))
        for task in (sending, taking_turns):
            if not task.cancelled():
                task.result()

    def abandon(self, why: Refusal) -> None:
        """Abort the exchange and send the reason to the partner, unless the exchange has already ended."""
        self._protocol.abort(why)
        self._wake_sender.set()
        self._ended.set()

    async def _take_turns(self) -> None:
        protocol = self._protocol
        try:
            while not protocol.ended:
                if protocol.has_work:
                    began_s = runtime.monotonic()
                    await asyncio.to_thread(self._compute)
                    self.compute_s = max(self.compute_s, runtime.monotonic() - began_s)
                else:
                    await self._await_progress()
                self._wake_sender.set()
        except ProtocolError as error:
            protocol.abort(Refusal(error.reason, error.detail))
        except Unreachable as error:
            protocol.connection_lost(Refusal("lost", str(error)))
        except TimeoutError:
            protocol.connection_lost(Refusal("silent", f"no progress for {self._idle_timeout_s:.0f} s"))
        except Exception:
            protocol.abort(INTERNAL_ERROR)
            raise
        finally:
            self._ended.set()

    def _compute(self) -> None:
        began_s = runtime.current().thread_time()
        with self._view.computing():
            self._protocol.compute(lambda batch: self._view.read(batch.gather, batch.has_buffers))
        self.cpu_s += runtime.current().thread_time() - began_s

    async def _await_progress(self) -> None:
        """Receive messages until enough data has been transferred, a leg is complete, or the exchange has ended."""
        protocol = self._protocol
        min_bytes = max(1, min(MIN_PROGRESS_BYTES, int(MIN_PROGRESS * self._size_bytes)))
        enough_bytes = protocol.received_bytes + protocol.acked_bytes + min_bytes
        legs = protocol.legs
        began_s = runtime.monotonic()
        # A partner may slow down to `MIN_BITS_PER_S` while other traffic uses its connection. The timeout allows for
        # the time that the data takes at that rate.
        pacing_s = 8 * min_bytes / MIN_BITS_PER_S
        async with asyncio.timeout(self._idle_timeout_s + pacing_s):
            while protocol.received_bytes + protocol.acked_bytes < enough_bytes:
                message = await self._stream.receive(self._max_s)
                if message is None:
                    raise Unreachable("the partner closed the stream")
                if not self._knows_rtt:
                    self._knows_rtt = True
                    self._idle_timeout_s = max(self._idle_timeout_s, ROUND_TRIPS * (runtime.monotonic() - began_s))
                protocol.receive(message, runtime.monotonic())
                self._wake_sender.set()
                if protocol.ended or protocol.legs > legs:
                    return

    async def _send_all(self) -> None:
        protocol = self._protocol
        # If the stream has failed, the receiving task reports the reason, which may be an Abort from the partner.
        with suppress(Unreachable):
            while True:
                frame_bytes = self._stream.frame_bytes
                # The partner estimates its download bandwidth from the arrival times of frames. They start small and
                # then grow, so that even a short leg consists of several frames.
                if not self._stream.is_paced:
                    frame_bytes = max(MIN_FRAME_BYTES, min(frame_bytes, protocol.sent_bytes // 2))
                if (message := protocol.next_message(frame_bytes)) is not None:
                    await self._stream.send(message, self._max_s)
                elif protocol.ended:
                    return
                else:
                    self._wake_sender.clear()
                    await self._wake_sender.wait()
