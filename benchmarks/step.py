#!/usr/bin/env python3
"""Measure the time and memory of an inner step, relative to a nanoGPT-style loop.

README.md in this folder explains the table.
"""

from __future__ import annotations

import sys
import time
import weakref
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.harness import Report, alternate, log, ratio_with_spread, run_benchmark
from peer.events import TaskInfo
from peer.lm.daemon.config import Config
from peer.lm.daemon.setup import set_up_training
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models.causal_lm import build_on_meta
from peer.lm.models.configs import text_settings
from peer.lm.models.loss import NextTokenLoss, fuse_rms_norms
from peer.system.home import Home
from tests.lm.local_training import LocalPeer

TRACED = ("gpt2-124m", "gpt-125m")
BATCH = 8
COLUMNS = {
    "model": ("model", ""),
    "batch": ("batch", ""),
    "method": ("method", ""),
    "time ratio": ("ratio", ".2f"),
    "lowest": ("lowest_ratio", ".2f"),
    "highest": ("highest_ratio", ".2f"),
    "plain GB": ("plain_gb", ".2f"),
    "peerloom GB": ("gb", ".2f"),
    "memory ratio": ("memory_ratio", ".2f"),
}


class Block(nn.Module):
    """A transformer block of GPT-2."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.qkv, self.out = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width)), nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Any:
        """Transform (batch, length, width) hidden states."""
        q, k, v = (each.unflatten(2, (self.heads, -1)).transpose(1, 2) for each in self.qkv(x).chunk(3, dim=2))
        x = x + self.out(functional.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class PlainGpt(nn.Module):
    """GPT-2 in plain PyTorch, with the depth, width and vocabulary of a run's model."""

    def __init__(self, run: Manifest) -> None:
        super().__init__()
        config = text_settings(run.config)
        width, heads = config.hidden_size, config.num_attention_heads
        self.embedding = nn.Parameter(0.02 * torch.randn(config.vocab_size, width))
        self.positions = nn.Parameter(0.02 * torch.randn(run.data.sequence_length, width))
        self.body = nn.Sequential(*(Block(width, heads) for _ in range(config.num_hidden_layers)), nn.LayerNorm(width))

    def forward(self, windows: Tensor) -> Tensor:
        """Return the mean loss of (batch, length + 1) token ids."""
        hidden = self.body(functional.embedding(windows[:, :-1], self.embedding) + self.positions)
        logits = functional.linear(hidden, self.embedding)
        return functional.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())


def plain_step(run: Manifest, backend: Backend, micro_batch: int) -> Callable[[], None]:
    """Return a training step of `PlainGpt` with fused AdamW, on one batch in the device's memory."""
    device, dtype = backend.device, backend.dtype
    model = PlainGpt(run).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=device.type != "mps")
    tokens = torch.randint(run.shape.vocabulary, (run.data.batch, run.data.sequence_length + 1), device=device)
    loss = torch.compile(model) if backend.compiled else model

    def step() -> None:
        for part in torch.split(tokens, micro_batch):
            with torch.autocast(device.type, dtype, enabled=dtype is not torch.float32):
                mean = loss(part) * (len(part) / len(tokens))
            mean.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)

    return step


class PeakMemory(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Records the peak memory of the tensors allocated inside a `with` block in `peak_bytes`."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.peak_bytes: int = 0
        self._bytes: int = 0
        self._storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation and track the memory of its outputs."""
        inputs = {each.untyped_storage() for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)}
        result = func(*args, **(kwargs or {}))
        for tensor in tree_leaves(result):
            if not isinstance(tensor, Tensor):
                continue
            storage = tensor.untyped_storage()
            if storage not in inputs and storage not in self._storages:
                self._storages.add(storage)
                self._bytes += storage.nbytes()
                weakref.finalize(storage, self._free, storage.nbytes())
        self.peak_bytes = max(self.peak_bytes, self._bytes)
        return result

    def _free(self, size_bytes: int) -> None:
        self._bytes -= size_bytes


def trace_pass(config: dict[str, Any], sequences: int, length: int, dtype: torch.dtype, observer: Any) -> None:
    """Run a forward and backward pass on fake tensors inside the `observer` context."""
    model = build_on_meta(config)
    with FakeTensorMode():
        fakes = {
            id(each): torch.empty(each.shape, dtype=each.dtype, requires_grad=each.requires_grad)
            for each in (*model.parameters(), *model.buffers())
        }
        model = deepcopy(model, fakes)
        fuse_rms_norms(model)
        tokens = torch.zeros(sequences, length, dtype=torch.int64)
        with observer:
            with torch.autocast("cpu", dtype, enabled=dtype is not torch.float32):
                loss = NextTokenLoss(model)(tokens, tokens)
            loss.backward()


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--model", default="gpt-10m", help="preset to time (default: %(default)s)")
    parser.add_argument("--pairs", type=int, default=5, help="steps per variant (default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for the timed preset, and one for each traced one."""
    rows = []
    for number, name in enumerate((options.model, *TRACED)):
        log(name)
        run = Manifest.preset(name)
        run = replace(run, data=replace(run.data, batch=BATCH))
        row = trace_passes(run) if number else time_steps(run, options.pairs, folder)
        batch = f"{run.data.batch} × {run.data.sequence_length}"
        rows.append({"model": name, "batch": batch, "memory_ratio": row["gb"] / row["plain_gb"], **row})
    return Report("An inner step relative to a nanoGPT-style loop, in eager mode", COLUMNS, rows)


def time_steps(run: Manifest, pairs: int, folder: Path) -> dict[str, Any]:
    """Alternate steps of both implementations, each with the whole batch in one pass as on a GPU."""

    def cpu_s(step: Callable[[], object]) -> float:
        began_s = time.thread_time()
        step()
        return time.thread_time() - began_s

    def peak_gb(step: Callable[[], object]) -> float:
        with PeakMemory() as memory:
            step()
        return float(memory.peak_bytes / 1e9)

    run = replace(run, shards=1, data=replace(run.data, corpus=("moby-dick",)))
    trainer, *_ = set_up_training(Config(home=folder, device="cpu"), run, Home(folder), TaskInfo())
    peer = LocalPeer(replace(run, inner_steps=10**6, round_seconds=None), trainer)
    step = peer.train
    trainer.gradients.micro_batch = run.data.batch
    plain = plain_step(run, trainer.gradients.backend, run.data.batch)
    peaks = {"plain_gb": peak_gb(plain), "gb": peak_gb(step)}  # doubles as the warm-up
    times = alternate(lambda: cpu_s(plain), lambda: cpu_s(step), pairs)
    peer.close()
    trainer.close()
    return {"method": "run, fp32", **peaks, **ratio_with_spread(times)}


def trace_passes(run: Manifest) -> dict[str, Any]:
    """Measure the memory of both implementations' forward and backward pass on fake tensors."""
    batch, length = run.data.batch, run.data.sequence_length
    with FakeTensorMode():
        model, windows = PlainGpt(run), torch.zeros(batch, length + 1, dtype=torch.int64)
        with PeakMemory() as memory:
            with torch.autocast("cpu", torch.bfloat16):
                loss = model(windows)
            loss.backward()
    trace_pass(run.config, batch, length, torch.bfloat16, ours := PeakMemory())
    return {"method": "traced, bf16", "plain_gb": memory.peak_bytes / 1e9, "gb": ours.peak_bytes / 1e9}


if __name__ == "__main__":
    main()
