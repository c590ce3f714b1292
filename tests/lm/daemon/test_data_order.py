"""Data order across repeated kills: no training window is lost, and few are repeated."""

import asyncio
import hashlib
import json
import multiprocessing
import os
import random
import time
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from peer.lm.daemon.config import Config
from peer.lm.daemon.daemon import Daemon
from peer.lm.data.loader import SourceLoader
from peer.lm.data.sampler import Cursor
from peer.lm.models import tokenizer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.system.home import Home
from tests.support.memory_swarm import real_time_run

RUN = real_time_run(rounds=100_000)
RUN = replace(RUN, shards=1)
RESTARTS = 6


def window_hash(tokens: Any) -> str:
    """Return a hash of a window's input tokens."""
    return hashlib.sha256(np.asarray(tokens, np.int64).tobytes()).hexdigest()[:16]


def train(home: Home, sources: tuple[str, ...]) -> None:
    """Run a daemon that appends the hash of each window it trains on to HOME/trained."""
    torch.set_num_threads(1)
    log = os.open(home.path / "trained", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def log_windows(module: nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        if isinstance(module, nn.Embedding) and module.num_embeddings > 256 and torch.is_grad_enabled():
            os.write(log, "".join(f"{window_hash(row)}\n" for row in inputs[0]).encode())

    nn.modules.module.register_module_forward_pre_hook(log_windows)
    config = Config(home=home.path, device="cpu", data=sources)
    daemon = Daemon(config, RUN, home, network=MemoryNetwork(MemoryHub(), "ann"))
    asyncio.run(daemon.run())


def write_sources(folder: Path) -> tuple[str, ...]:
    """Write plain text, documents and token ids, with no duplicate windows."""
    draw = random.Random(0)

    def words(count: int) -> str:
        return " ".join(f"{draw.getrandbits(40):x}" for _ in range(count))

    (folder / "a.txt").write_text(words(60_000))
    (folder / "b.jsonl").write_text("".join(json.dumps({"text": words(100)}) + "\n" for _ in range(900)))
    np.array([draw.randrange(256) for _ in range(600_000)], "<u2").tofile(folder / "c.bin")
    return f"{folder}/a.txt", f"{folder}/b.jsonl@2", f"{folder}/c.bin@0.5"


@pytest.mark.realtime
def test_no_window_is_lost_and_only_those_since_the_last_checkpoint_are_repeated(
    tmp_path: Path,
) -> None:
    home, sources = Home(tmp_path / "ann"), write_sources(tmp_path)
    home.create()

    def trained() -> list[str]:
        log = home.path / "trained"
        return log.read_text().splitlines() if log.exists() else []

    def saved_step() -> int:
        found = checkpoint_list.newest(home.path)
        return found.step if found else 0

    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, "transformers.models.gpt2.modeling_gpt2"])  # once for all restarts
    starts = list[tuple[int, list[str]]]()  # first step, and the windows that follow
    for number in range(RESTARTS):
        first = saved_step()
        before = len(trained())
        daemon = context.Process(target=train, args=(home, sources))
        daemon.start()
        while saved_step() <= first or len(trained()) < before + RUN.data.batch * (1 + number):
            assert daemon.is_alive()
            time.sleep(0.001)
        daemon.kill()
        daemon.join()
        starts.append((first, trained()[before:]))

    last = checkpoint.load(home.path, RUN.run_id)
    assert last is not None
    words = tokenizer.load_tokenizer(RUN.tokenizer)
    reader = SourceLoader(words, RUN.data.sequence_length, 1, RUN.seed, tmp_path / "cache").open(sources)
    count = RUN.data.batch * max(first + len(windows) for first, windows in starts)
    windows, _ = reader.read(Cursor(last.state.shard), count)
    reader.close()
    expected = [window_hash(window[:-1]) for window in windows]
    assert len(set(expected)) == len(expected)
    for first, hashes in starts:
        begin = first * RUN.data.batch
        assert hashes == expected[begin : begin + len(hashes)]
    for (first, hashes), (next_first, _) in pairwise(starts):
        assert first < next_first <= first + len(hashes) // RUN.data.batch
