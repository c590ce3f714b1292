"""A user's program: networks run in background threads while it forks workers and receives Ctrl-C.

The argument says whether it imports hivemind "before" or "after" the networks start.
"""

import asyncio
import gc
import importlib
import logging
import multiprocessing
import os
import random
import signal
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier, Event
from typing import Any

import psutil
import torch

from peer.net.base import Stream
from peer.net.identity import Identity
from peer.net.network import Endpoint, InternetNetwork
from tests.net.discovery import record_of
from tests.net.streams import HELLO, S


def global_state() -> list[object]:
    hivemind_logger = logging.getLogger("hivemind")
    (loop := asyncio.new_event_loop()).close()
    return [
        {name: dict(vars(module)) for name, module in sys.modules.items() if name.startswith("hivemind")},
        (logging.getLevelName(logging.WARNING), hivemind_logger.level, [*hivemind_logger.handlers]),
        (type(loop), torch.multiprocessing.get_sharing_strategy()),  # type: ignore[no-untyped-call]
        [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)],
        (dict(os.environ), random.getstate()),
    ]


async def echo(stream: Stream) -> None:
    while (message := await stream.receive(S)) is not None:
        await stream.send(message, S)


async def run_peer(started: Barrier, stop: Event) -> None:
    with tempfile.TemporaryDirectory() as home:
        network = InternetNetwork(Identity.generate(), Path(home), Endpoint(listen="127.0.0.1"))
        try:
            await network.start(echo)
            lasting = await network.dial(network.addresses[0], S)
            await asyncio.to_thread(started.wait, S)
            while not stop.is_set():
                new = await network.dial(network.addresses[0], S)
                for stream in (lasting, new):
                    await stream.send(HELLO, S)
                    assert await stream.receive(S) == HELLO
                await new.close()
            assert await network.publish(record_of(network))
            assert await network.members("run")
        finally:
            started.abort()
            await network.close()


def train() -> None:
    os.killpg(0, signal.SIGINT)
    data: Any = range(4)
    for _ in range(3):
        loader = torch.utils.data.DataLoader(
            data, None, num_workers=1, timeout=S, multiprocessing_context="fork", worker_init_fn=collect_garbage
        )
        assert list(loader) == list(data)


def collect_garbage(_: int) -> None:
    gc.collect()


def main() -> None:
    signal.signal(signal.SIGINT, lambda *_: None)
    for moment in ("before", "after"):
        if moment == sys.argv[1]:
            multiprocessing.set_start_method("fork", force=True)  # as hivemind requires
            vars(torch.jit)["script"] = lambda function: function  # hivemind needs it, and torch has removed it.
            assert importlib.import_module("hivemind").dht.node.DHTNode
        before, started, stop = global_state(), Barrier(3), Event()
        with ThreadPoolExecutor() as threads:
            peers = [threads.submit(asyncio.run, run_peer(started, stop)) for _ in range(2)]
            try:
                started.wait(S)
                train()
            finally:
                stop.set()
                for peer in peers:
                    peer.result()
        assert global_state() == before
        assert not psutil.Process().children()


if __name__ == "__main__":
    main()
