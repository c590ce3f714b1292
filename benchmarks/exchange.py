#!/usr/bin/env python3
"""Compare the cost of one exchange with hivemind's averaging and a plain gRPC stream.

Two processes on this machine average the same two models with each method. README.md in this folder explains the table.
"""

from __future__ import annotations

import asyncio
import math
import os
import queue
import sys
import threading
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, TypeVar

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import grpc.aio
import numpy as np
import psutil
import torch
from torch import Tensor

from benchmarks.diloco_baseline import HivemindAverager
from benchmarks.harness import BenchmarkError, Report, ResourceMeter, Worker, log, run_benchmark
from peer.averaging.exchange_driver import ExchangeDriver
from peer.averaging.protocol import Initiator, Phase, Responder
from peer.core.compression import parse_codec
from peer.core.negotiation import check_norm
from peer.core.state import State
from peer.core.version import PROTOCOL
from peer.core.warm_start import Allocation, WarmStarts, initial_bases, initial_warm_starts, updated_warm_starts
from peer.errors import Refusal
from peer.identity import Identity
from peer.lm.models.causal_lm import build_on_meta
from peer.lm.models.configs import resolve_config
from peer.net.base import Stream
from peer.net.grpc_transport import GrpcTransport
from peer.optim.outer import OuterConfig, pair_weight
from peer.replica.step_queue import StepQueue, WeightsLock, WeightsView
from peer.system.cpu import use_one_executor_thread
from peer.wire.peer_pb2 import Answer, Message, Offer

CODECS = ("none", "int8", "int4", "rank16-int8", "rank4-int4", "rank16-int4", "rank64-int4")
MODEL, REPETITIONS = "gpt-125m", 3
QUICK_MODEL, QUICK_REPETITIONS = "gpt-10m", 2
WARM_UPS = 4
"""Exchanges after which the codec's warm start no longer improves."""

DISTANCE, RANK = 0.01, 3
"""Distance between the two models relative to their norm, and the rank of the difference in each matrix."""

STEP_S = 0.001
TIMEOUT_S = 120.0
LOOPBACK_BITS_PER_S = 1e10
OUTER = OuterConfig()
GRPC_MESSAGE_BYTES = 2**20
GRPC_METHOD = "/benchmark/Copy"
T = TypeVar("T")

COLUMNS = {
    "codec": ("codec", ""),
    "seconds": ("wall_s", ".2f"),
    "up MB": ("sent_mb", ".2f"),
    "down MB": ("received_mb", ".2f"),
    "CPU s": ("cpu_s", ".2f"),
    "peak MB": ("peak_mb", ".0f"),
    "gRPC s": ("grpc_s", ".3f"),
    "vs hivemind": ("times_hivemind", ".2f"),
    "distance left": ("distance_left", ".1%"),
}


@dataclass(frozen=True)
class Cost:
    """The cost of averaging for one peer. Timestamps use a clock shared by all processes."""

    began_s: float
    ended_s: float
    cpu_s: float
    peak_bytes: int
    sent_bytes: int = 0
    received_bytes: int = 0


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--codec", action="append", help=f"only this codec; repeatable (default: {', '.join(CODECS)})")
    parser.add_argument("--quick", action="store_true", help=f"{QUICK_MODEL} instead of {MODEL}, fewer repetitions")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each codec, and one for hivemind."""
    codecs = [parse_codec(name).spec for name in options.codec or CODECS]
    model, repetitions = (QUICK_MODEL, QUICK_REPETITIONS) if options.quick else (MODEL, REPETITIONS)
    shapes = {name: tuple(weight.shape) for name, weight in build_on_meta(resolve_config(model)).named_parameters()}
    hivemind = measure_hivemind(shapes, repetitions)
    caller, callee = Worker(ExchangingPeer, shapes, 0), Worker(ExchangingPeer, shapes, 1)
    rows = [measure_codec(caller, callee, codec, shapes, repetitions) for codec in codecs]
    caller.close()
    callee.close()
    rows.append(hivemind)
    for row in rows:
        row["times_hivemind"] = row["wall_s"] / hivemind["wall_s"]
    size = sum(map(math.prod, shapes.values())) / 1e6
    title = f"Averaging two models of {model} ({size:.1f} M parameters) on loopback, median of {repetitions}"
    return Report(title, COLUMNS, rows)


def measure_codec(
    caller: Worker, callee: Worker, codec: str, shapes: dict[str, tuple[int, ...]], repetitions: int
) -> dict[str, Any]:
    """Exchange with one codec, and copy the same number of bytes over plain gRPC after each exchange."""
    address, grpc_port = callee.call("listen")
    costs, grpc_s = list[tuple[Cost, Cost]](), list[float]()
    for number in range(1 - WARM_UPS, repetitions + 1):
        prepared = callee.submit("prepare", codec)
        caller.call("prepare", codec)
        prepared.result()
        ours: Cost = caller.call("exchange", address)
        costs.append((ours, callee.call("exchanged")))
        grpc_s.append(caller.call("copy_over_grpc", grpc_port, ours.sent_bytes, ours.received_bytes))
        log(f"{codec} {number if number > 0 else 'warm-up'}: {wall_s(costs[-1]):.2f} s, gRPC {grpc_s[-1]:.3f} s")
    return {
        "codec": codec,
        **summarize(costs[WARM_UPS:]),
        "grpc_s": median(grpc_s[WARM_UPS:]),
        "distance_left": distance_left(caller, callee, shapes),
    }


def measure_hivemind(shapes: dict[str, tuple[int, ...]], repetitions: int) -> dict[str, Any]:
    """Average with hivemind."""
    log("hivemind")
    first, run = Worker(HivemindPeer, shapes, 0), f"benchmark{time.monotonic_ns()}"
    second = Worker(HivemindPeer, shapes, 1)
    second.call("join", run, first.call("join", run, []))
    costs = list[tuple[Cost, Cost]]()
    for _ in range(1 + repetitions):
        started = first.submit("average")
        theirs = second.call("average")
        costs.append((started.result(), theirs))
        log(f"hivemind: {wall_s(costs[-1]):.2f} s")
    left = distance_left(first, second, shapes)
    first.close()
    second.close()
    return {"codec": "hivemind, fp16", **summarize(costs[1:]), "distance_left": left}


def summarize(costs: Sequence[tuple[Cost, Cost]]) -> dict[str, float]:
    """Return the median wall time, total CPU time, and peak memory of the larger peer."""
    return {
        "wall_s": median(map(wall_s, costs)),
        "sent_mb": median(ours.sent_bytes for ours, _ in costs) / 1e6,
        "received_mb": median(ours.received_bytes for ours, _ in costs) / 1e6,
        "cpu_s": median(ours.cpu_s + theirs.cpu_s for ours, theirs in costs),
        "peak_mb": median(max(ours.peak_bytes, theirs.peak_bytes) for ours, theirs in costs) / 1e6,
    }


def wall_s(costs: tuple[Cost, Cost]) -> float:
    """Return the time from the first peer's start until both have the result."""
    return max(cost.ended_s for cost in costs) - min(cost.began_s for cost in costs)


def distance_left(first: Worker, second: Worker, shapes: dict[str, tuple[int, ...]]) -> float:
    """Return the models' distance from their true mean, relative to the initial distance."""
    before = after = 0.0
    for index, shape in enumerate(shapes.values()):
        models = draw_tensors(shape, index)
        mean = (models[0] + models[1]) / 2
        for worker, start in zip((first, second), models, strict=True):
            before += float((start - mean).norm()) ** 2
            after += float((torch.from_numpy(worker.call("tensor", index)) - mean).norm()) ** 2
    return math.sqrt(after / before)


def draw_tensors(shape: tuple[int, ...], index: int) -> tuple[Tensor, Tensor]:
    """Return the tensor at this index for both models, identically in every process."""
    generator = torch.Generator().manual_seed(index)
    mean = torch.randn(shape, generator=generator) * 0.02
    if len(shape) < 2:
        difference = torch.randn(shape, generator=generator)
    else:
        difference = torch.randn(shape[0], RANK, generator=generator) @ torch.randn(RANK, shape[1], generator=generator)
    difference *= DISTANCE / 2 * mean.norm() / difference.norm()
    return mean + difference, mean - difference


# ------------------------------------------------------------------ peers, each in its own process


class ExchangingPeer:
    """A peer with the daemon's network, exchange and step queue, but without training.

    `number` is 0 for the initiator and 1 for the responder.
    """

    def __init__(self, shapes: dict[str, tuple[int, ...]], number: int) -> None:
        torch.set_num_threads(1)
        self._shapes, self._number = shapes, number
        self._state = State(
            weights={name: torch.nn.Parameter(torch.zeros(shape)) for name, shape in shapes.items()},
            anchor={name: torch.zeros(shape) for name, shape in shapes.items()},
            outer={},
        )
        self._codec = ""
        self._warm_starts: WarmStarts = {}
        self._lock = WeightsLock()
        self._steps = StepQueue(self._lock)
        self._view = WeightsView(self._state, self._lock)
        self._costs: queue.Queue[Cost] = queue.Queue()
        self._loop = asyncio.new_event_loop()
        use_one_executor_thread(self._loop)
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        threading.Thread(target=self._train, daemon=True).start()
        self._network = GrpcTransport(Identity.generate())
        self._addresses: tuple[str, int] | None = None

    def listen(self) -> tuple[str, int]:
        """Return the peer's address, and the port of the plain gRPC server."""
        if self._addresses is None:
            self._run(self._network.start(self._answer))
            self._addresses = self._network.address(), self._run(start_grpc_server())
        return self._addresses

    @torch.no_grad()
    def prepare(self, codec: str) -> None:
        """Reset weights and anchor to the initial model, keeping the codec's warm start."""
        if codec != self._codec:
            self._codec = codec
            self._allocation = Allocation(self._shapes, parse_codec(codec))
            self._warm_starts = initial_warm_starts(self._shapes)
        for index, (name, shape) in enumerate(self._shapes.items()):
            tensor = draw_tensors(shape, index)[self._number]
            self._state.weights[name].copy_(tensor)
            self._state.anchor[name].copy_(tensor)
        self._norm = self._view.norm()
        self._meter = ResourceMeter()

    def exchange(self, address: str) -> Cost:
        """Exchange with the peer at an address, timed from dialing until the delta is fully applied."""
        return self._run(self._call(address))

    def exchanged(self) -> Cost:
        """Return the cost of an exchange initiated by the other peer."""
        return self._costs.get(timeout=TIMEOUT_S)

    def copy_over_grpc(self, port: int, sent_bytes: int, received_bytes: int) -> float:
        """Return the seconds needed to transfer these byte counts concurrently over a plain gRPC stream."""
        return self._run(copy_over_grpc(port, sent_bytes, received_bytes))

    def tensor(self, index: int) -> np.ndarray[Any, Any]:
        """Return one tensor of the weights."""
        return list(self._state.weights.values())[index].detach().numpy()

    def close(self) -> None:
        """Close the connections."""
        self._run(self._network.close())

    async def _call(self, address: str) -> Cost:
        began_s = time.monotonic()
        ranks = self._allocation.ranks(self._warm_starts, {})
        parts = self._allocation.parts(ranks)
        found = initial_bases(parts, self._warm_starts, 0)
        exchange = Initiator(self._allocation.codec, ranks, parts, found, self._check_norm, self._view.sample(b""))
        weight = pair_weight(OUTER.alpha)
        offer = Offer(protocol=PROTOCOL, peer_id="caller", exchange_id=os.urandom(16), codec=self._codec, weight=weight)
        stream = await self._network.dial(address, TIMEOUT_S)
        try:
            await stream.send(Message(offer=offer), TIMEOUT_S)
            await stream.receive(TIMEOUT_S)
            return await self._average(exchange, stream, -weight, began_s)
        finally:
            await stream.close()

    async def _answer(self, stream: Stream) -> None:
        message: Any = await stream.receive(TIMEOUT_S)
        exchange = Responder(self._allocation.codec, self._allocation.parts, self._check_norm, self._view.sample(b""))
        await stream.send(Message(answer=Answer(accepted=True, peer_id="callee")), TIMEOUT_S)
        self._costs.put(await self._average(exchange, stream, message.offer.weight, time.monotonic()))

    async def _average(self, exchange: Initiator | Responder, stream: Stream, weight: float, began_s: float) -> Cost:
        await ExchangeDriver(exchange, stream, self._view, TIMEOUT_S, LOOPBACK_BITS_PER_S).run()
        if exchange.phase is not Phase.APPLIED:
            raise BenchmarkError(f"the exchange ended {exchange.phase.value}: {exchange.reason} {exchange.detail}")
        delta = exchange.delta
        await self._steps.run(lambda _: delta.add_(weight, self._state.weights, self._state.anchor))
        ended_s, usage = time.monotonic(), self._meter.read()
        self._warm_starts = updated_warm_starts(delta, self._warm_starts)
        return Cost(began_s, ended_s, *usage, stream.sent_bytes, stream.received_bytes)

    def _check_norm(self, norm: float) -> Refusal | None:
        return check_norm(norm, self._norm)

    def _train(self) -> None:
        torch.set_num_threads(1)
        while True:
            self._steps.serve()
            time.sleep(STEP_S)

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(TIMEOUT_S)


class HivemindPeer:
    """A peer that averages with hivemind."""

    def __init__(self, shapes: dict[str, tuple[int, ...]], number: int) -> None:
        torch.set_num_threads(1)
        self._shapes, self._number = list(shapes.values()), number

    def join(self, run: str, bootstraps: list[str]) -> list[str]:
        """Start hivemind's processes and return their addresses."""
        self._averager = HivemindAverager(self._shapes, "127.0.0.1", 2, bootstraps, run)
        return [str(address) for address in self._averager.dht.get_visible_maddrs()]

    def average(self) -> Cost:
        """Average the initial model with the other peer's; matchmaking is not timed."""
        self._averager.write([draw_tensors(shape, index)[self._number] for index, shape in enumerate(self._shapes)])
        meter, sent_bytes = ResourceMeter(), loopback_bytes()
        began_s, ended_s = self._averager.average()
        each_way = (loopback_bytes() - sent_bytes) // 2
        return Cost(began_s, ended_s, *meter.read(), each_way, each_way)

    def tensor(self, index: int) -> np.ndarray[Any, Any]:
        """Return one tensor of the average."""
        return self._averager.read()[index].numpy()

    def close(self) -> None:
        """Shut down hivemind's processes."""
        self._averager.close()


def loopback_bytes() -> int:
    """Return the bytes that all processes have sent over loopback."""
    return int(psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


# ------------------------------------------------------------------ a plain gRPC stream


async def start_grpc_server() -> int:
    """Start a server whose streams transfer the byte counts in their first message; return the port."""

    async def serve(_: Any, context: Any) -> None:
        received_bytes, sent_bytes = map(int, (await context.read()).split())
        await asyncio.gather(send_bytes(context, sent_bytes), receive_bytes(context, received_bytes))

    server = grpc.aio.server(options=[("grpc.max_receive_message_length", -1)])
    service, method = GRPC_METHOD.strip("/").split("/")
    handlers = {method: grpc.stream_stream_rpc_method_handler(serve)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))
    port: int = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    GRPC_SERVERS.append(server)
    return port


GRPC_SERVERS: list[grpc.aio.Server] = []
"""A server stops when it is no longer referenced."""


async def copy_over_grpc(port: int, sent_bytes: int, received_bytes: int) -> float:
    """Return the seconds needed to transfer these byte counts over a new stream."""
    options = [("grpc.max_receive_message_length", -1)]
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=options) as channel:
        began_s = time.monotonic()
        call: Any = channel.stream_stream(GRPC_METHOD)()  # type: ignore[call-arg]  # wrong stubs
        await call.write(b"%d %d" % (sent_bytes, received_bytes))
        await asyncio.gather(send_bytes(call, sent_bytes), receive_bytes(call, received_bytes))
        await call.done_writing()
        return time.monotonic() - began_s


async def send_bytes(call: Any, size_bytes: int) -> None:
    """Write zeros in messages of 1 MiB."""
    message = bytes(GRPC_MESSAGE_BYTES)
    for start in range(0, size_bytes, GRPC_MESSAGE_BYTES):
        await call.write(message[: size_bytes - start])


async def receive_bytes(call: Any, size_bytes: int) -> None:
    """Read `size_bytes` bytes."""
    while size_bytes > 0:
        size_bytes -= len(await call.read())


if __name__ == "__main__":
    main()
