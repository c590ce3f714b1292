#!/usr/bin/env python3
"""Measure the yield of the codec on differences from real training, and its cost at the size of gpt-125m.

README.md in this folder explains the table.
"""

import math
import random
import sys
import time
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch
from torch import Tensor, nn

from benchmarks.harness import Report, ResourceMeter, log, measure_commit, run_benchmark
from peer.averaging.delta import Delta, ExchangeLayout, SlicedModel
from peer.averaging.negotiation import EXCHANGE_ID_BYTES
from peer.averaging.protocol import ExchangeProtocol
from peer.lm.data.token_files import load_corpus
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.models.configs import quiet_transformers, resolve_config
from peer.lm.models.lora import LoraConfig
from peer.net.ledbat import MAX_FRAME_BYTES, MIN_FRAME_BYTES
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Answer, Message, Offer, Summary
from peer.replica.state import Tensors, shapes_of

MIN_YIELD = 0.28
CODEC = "modulo"
CONFIG = {
    "num_hidden_layers": 2,
    "hidden_size": 256,
    "intermediate_size": 768,
    "num_attention_heads": 8,
    "num_key_value_heads": 8,
    "vocab_size": 257,
    "bos_token_id": 256,
    "eos_token_id": 256,
}
"""Changes to the architecture of gpt-10m."""

LORA_RANK = 16
BATCH = 4
LENGTH = 64
EXCHANGES_PER_STEP = 2
GRPC_PREFIX_BYTES = 5
HOME_BITS_PER_TOKEN = 130
TOTAL = "all stages"

SUMMARY = Summary(
    round=500, dataset="0" * 16, loss=3.0, loss_round=499, tokens=10**9, init_hash="0" * 16, work_weight=5e4
)
"""The state of a peer in the middle of a run, which determines the size of its offers."""

COLUMNS = {
    "case": ("case", ""),
    "parameters": ("parameters", ","),
    "removed": ("removed", ".1%"),
    "bits": ("bits", ".2f"),
    "yield": ("yield", ".3f"),
    "CPU s": ("cpu_s", ".1f"),
    "vs copy": ("copies", ".0f"),
    "vs baseline": ("ratio", ".2f"),
    "peak MB": ("peak_mb", ".0f"),
    "of training time": ("share", ".3%"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--steps", type=int, default=32, help="inner steps of each replica (default: %(default)s)")
    parser.add_argument("--model", default="gpt-125m", help="the model that is timed (default: %(default)s)")
    parser.add_argument("--baseline", metavar="COMMIT", help="also time the codec of this commit, and compare")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row for each kind of training, followed by one row for each stage of an exchange."""
    shapes = shapes_of(causal_lm.trained_parameters(causal_lm.build_on_meta(resolve_config(options.model))))
    config = resolve_config("gpt-10m") | CONFIG
    base: Any = causal_lm.build_model(config, seed=0)
    rows = [
        {"case": "Muon", **measure_yield(deepcopy(base), "muon", options.steps)},
        {"case": "AdamW", **measure_yield(base, "adamw", options.steps)},
    ]
    with quiet_transformers():
        base.save_pretrained(folder / "base")  # AdamW has trained it in place.
    adapted = LoraConfig(rank=LORA_RANK, files=()).load(folder / "base", config, torch.float32)
    rows.append({"case": f"LoRA, rank {LORA_RANK}", **measure_yield(adapted, "adamw", options.steps)})
    failures = [f"{row['case']}: the yield is below {MIN_YIELD}" for row in rows if not row["yield"] >= MIN_YIELD]
    title = f"Two replicas that train for {options.steps} steps, and one sweep of {options.model}"
    costs = measure_cost(shapes)
    if options.baseline:
        old = measure_commit(options.baseline, folder, "exchange.py", "--steps", 4, "--model", options.model)
        old_s = {row["case"]: row["cpu_s"] for row in old if "copies" in row}
        old_s[TOTAL] = old_s.get(TOTAL) or sum(old_s.values())
        costs = [row | {"ratio": row["cpu_s"] / old_s[row["case"]]} for row in costs]
    return Report(title, COLUMNS, [*rows, *costs, measure_scoring(options.model)], failures=failures)


def measure_yield(model: nn.Module, optimizer: Any, steps: int) -> dict[str, Any]:
    """Train `model` and a copy on different batches. Each exchange covers one slice, which maximizes the overhead."""
    log(f"training with {optimizer}")
    run = Manifest.preset("gpt-nano")
    tokens = torch.tensor(load_corpus(run.data.corpus[0], run.load_tokenizer(), None).train[:].astype("int64"))
    windows = tokens.unfold(0, LENGTH + 1, LENGTH)
    replicas = [model, deepcopy(model)]
    weights = [causal_lm.trained_parameters(replica) for replica in replicas]
    optimizers = [replace(Manifest.preset("gpt-10m").inner, optimizer=optimizer).build(each) for each in weights]
    sliced = SlicedModel(shapes_of(weights[0]), CODEC)
    draw = random.Random(0)
    totals: dict[str, Any] = Counter()
    for step in range(steps):
        for replica, inner in zip(replicas, optimizers, strict=True):
            batch = windows[draw.sample(range(len(windows)), BATCH)]
            torch.autograd.backward(causal_lm.loss(replica, batch[:, :-1], batch[:, 1:]))
            nn.utils.clip_grad_norm_(replica.parameters(), run.inner.clip)
            inner.step()
            inner.zero_grad()
        for number in range(step * EXCHANGES_PER_STEP, (step + 1) * EXCHANGES_PER_STEP):
            slices = [number % sliced.count]
            layout = sliced.layout(slices)
            seed = draw.randbytes(EXCHANGE_ID_BYTES)
            totals["before"] += squared_distance(layout, *weights)
            totals["bytes"] += negotiation_bytes(run, slices, seed)
            totals["bytes"] += exchange(layout, weights, seed, MIN_FRAME_BYTES, Counter())
            totals["after"] += squared_distance(layout, *weights)
            totals["elements"] += layout.sizes.total()
    removed = 1 - totals["after"] / totals["before"]
    bits = 8 * totals["bytes"] / 2 / totals["elements"]
    return {"parameters": sum(sliced.sizes.values()), "removed": removed, "bits": bits, "yield": removed / bits}


def measure_cost(shapes: dict[str, tuple[int, ...]]) -> list[dict[str, Any]]:
    """Time one sweep in the largest exchanges that peers make, which cover half of the model each."""
    log("timing")
    a = {name: torch.randn(shape) for name, shape in shapes.items()}
    b = {name: weight.clone() for name, weight in a.items()}
    copy_s = min(time_copy(a, b) for _ in range(3))
    for weight in b.values():
        weight.add_(torch.randn_like(weight), alpha=0.01)
    sliced = SlicedModel(shapes, CODEC)
    seconds: dict[str, Any] = Counter()
    meter = ResourceMeter()
    for first in (0, 1):
        exchange(sliced.layout(range(first, sliced.count, 2)), [a, b], bytes([first]), MAX_FRAME_BYTES, seconds)
    peak_mb = meter.read()[1] / 1e6
    seconds[TOTAL] = sum(seconds.values())
    rows = [{"case": stage, "cpu_s": cpu_s, "copies": cpu_s / copy_s} for stage, cpu_s in seconds.items()]
    return [*rows[:-1], rows[-1] | {"parameters": sum(sliced.sizes.values()), "peak_mb": peak_mb}]


def measure_scoring(name: str) -> dict[str, Any]:
    """Time the measurements from which a peer scores its partners, relative to its forward and backward passes."""
    model = causal_lm.build_model(resolve_config(name), seed=0)
    weights, tokens = causal_lm.trained_parameters(model), torch.randint(256, (BATCH, LENGTH + 1))
    step_s = math.inf
    for _ in range(2):
        began_s = time.process_time()
        torch.autograd.backward(causal_lm.loss(model, tokens[:, :-1], tokens[:, 1:]))
        step_s = min(step_s, time.process_time() - began_s)
    sliced = SlicedModel(shapes_of(weights), CODEC)
    layout = sliced.layout([0])
    delta = Delta(layout, bytes(layout.leg_bytes[2]), b"")
    sample = delta.take_sample(range(len(layout.batches)))
    delta.add_(0.0, weights)
    began_s = time.process_time()
    sample.slope(weights)
    sample.slope(weights)
    slice_s = time.process_time() - began_s
    slices_per_step = HOME_BITS_PER_TOKEN * BATCH * LENGTH / (8 * sliced.slice_bytes)
    return {"case": "score", "cpu_s": sliced.count * slice_s, "share": slices_per_step * slice_s / step_s}


def exchange(
    layout: ExchangeLayout, weights: Sequence[Tensors], seed: bytes, frame_bytes: int, seconds: dict[str, Any]
) -> int:
    """Average two models, add the CPU time of each stage to `seconds`, and return the size of all messages."""
    initiator, responder = (ExchangeProtocol(role, layout, seed, lambda norm: None) for role in (True, False))
    size_bytes = 0
    while not initiator.ended:
        for side, other, own in ((responder, initiator, weights[1]), (initiator, responder, weights[0])):
            if side.has_work:
                began_s = time.process_time()
                side.compute(lambda batch, own=own: batch.gather(own))  # type: ignore[misc]
                seconds[f"encode leg {side.legs}"] += time.process_time() - began_s
            while (message := side.next_message(frame_bytes)) is not None:
                size_bytes += GRPC_PREFIX_BYTES + message.ByteSize()
                other.receive(message)
    for side, own, factor in ((initiator, weights[0], -0.5), (responder, weights[1], 0.5)):
        assert side.delta is not None
        began_s = time.process_time()
        side.delta.add_(factor, own)
        seconds["decode and apply"] += (time.process_time() - began_s) / 2
    return size_bytes


def negotiation_bytes(run: Manifest, slices: list[int], seed: bytes) -> int:
    """Return the size of the offer and the answer."""
    offer = Offer(protocol=PROTOCOL, run_id=run.run_id, exchange_id=seed, compute_ms=2000, summary=SUMMARY)
    offer.MergeFrom(Offer(slices=2 * slices, max_slices=len(slices)))
    answer = Answer(round=SUMMARY.round, compute_ms=2000, work_weight=SUMMARY.work_weight, slices=slices)
    return 2 * GRPC_PREFIX_BYTES + Message(offer=offer).ByteSize() + Message(answer=answer).ByteSize()


def squared_distance(layout: ExchangeLayout, a: Tensors, b: Tensors) -> float:
    """Return the squared distance between two models on the slices of an exchange."""
    return sum(float((batch.gather(a) - batch.gather(b)).square().sum()) for batch in layout.batches)


def time_copy(source: dict[str, Tensor], target: dict[str, Tensor]) -> float:
    """Return the CPU time of copying a model into existing tensors, in seconds."""
    began_s = time.process_time()
    for name, weight in source.items():
        target[name].copy_(weight)
    return time.process_time() - began_s


if __name__ == "__main__":
    main()
