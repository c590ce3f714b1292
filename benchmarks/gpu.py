#!/usr/bin/env python3
"""Test correctness and measure speed on this machine's GPU. Takes ten minutes and runs offline.

README.md in this folder explains the table.
"""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import math
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
from argparse import ArgumentParser, Namespace
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import numpy as np
import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from benchmarks.harness import Report, log, run_benchmark, run_in_process
from benchmarks.step import plain_step, trace_pass
from peer.averaging.delta import Delta, SlicedModel
from peer.core.state import State, Tensors, offloaded_copy, shapes_of
from peer.daemon.config import Config
from peer.daemon.setup import set_up_training
from peer.lm.device import Backend, choose_backend
from peer.lm.evaluation import evaluate, heldout_text
from peer.lm.gradient_accumulation import GradientAccumulator
from peer.lm.loading import checkpoint_weights, load_model
from peer.lm.manifest import Manifest
from peer.lm.model_folder import write_model
from peer.lm.models.causal_lm import build_model, trained_parameters
from peer.lm.placement import PartwiseOptimizer
from peer.monitoring.events import TaskInfo
from peer.optim.adamw import adamw
from peer.optim.outer import outer_step
from peer.replica.replica import Replica
from peer.replica.weights_view import WeightsView
from peer.storage.home import Home
from peer.system import gpu_usage
from peer.units import rate, size
from tests.support.local_training import LocalPeer
from tests.support.memory_swarm import MemorySwarm, real_time_run

T = TypeVar("T")
COLUMNS = {"check": ("check", ""), "result": ("result", ""), "s": ("seconds", ".0f"), "details": ("details", "")}
RESULTS = Path("build/gpu.json")
LIMIT_S, LAST_BEGIN_S = 600.0, 480.0
"""Total time limit, and the cutoff for starting new checks."""

NANO = "gpt-nano"
MODELS = ("gpt-125m", "gpt-350m", "gpt-720m")

EVALUATED_TOKENS = 2**14
SEED = bytes(16)
STEPS = 3
WINDOW_S = 5.0
"""Minimum number of inner steps for a concurrent check, and minimum duration of a GPU measurement."""

UPLOAD_BITS_PER_S = 10e6
MAX_SHARE = 0.01
"""Maximum fraction of the time by which exchanges that upload `UPLOAD_BITS_PER_S` may delay training."""

ROUNDING, MAX_ERROR = 1e-5, 1e-3
"""Relative float32 tolerances for decoded deltas, and for gradients summed in a different order."""

MAX_DISTANCE_LEFT = 0.6
"""Largest error of a delta, relative to the difference between the two models."""

TIMEOUT_S = 150.0
LEARNED, ROUNDS = 0.5, 8
"""Required decrease in validation loss (nats per token), and the number of rounds before it is measured."""


class NotRun(Exception):
    """Raised to skip a check that this machine does not support."""


Check = Callable[[Path], dict[str, Any]]
"""Runs in an empty folder and returns the row's values, with human-readable "details". May raise `NotRun`."""


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--device", default="auto", help="auto, cuda:1, mps or cpu (default: %(default)s)")
    parser.add_argument("--out", type=Path, default=RESULTS, help="JSON output file (default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each check; the table is also written to a file."""
    backend, began_s = choose_backend(options.device), time.monotonic()
    run = run_check if backend.device.type == "cpu" else run_in_own_process
    rows = []
    for number, (name, check) in enumerate(checks(backend)):
        spent_s = time.monotonic() - began_s
        log(f"{spent_s:4.0f} s  {name}")
        if spent_s > LAST_BEGIN_S:
            check = partial(refuse, f"the time limit of {LAST_BEGIN_S / 60:.0f} minutes was reached")
        rows.append({"check": name, **run(check, folder / str(number), LIMIT_S - spent_s)})
    failures = [f"{row['check']}: {row['details']}" for row in rows if row["result"] == "fail"]
    report = Report(f"peerloom on {backend}", COLUMNS, rows, failures=failures)
    options.out.parent.mkdir(parents=True, exist_ok=True)
    options.out.write_text(report.to_json() + "\n")
    log(f"written to {options.out}")
    return report


def run_in_own_process(check: Check, folder: Path, limit_s: float) -> dict[str, Any]:
    """Run a check in its own process, since a GPU error often breaks all later calls, and return its row."""
    try:
        return run_in_process(run_check, check, folder, limit_s)
    except BrokenProcessPool:
        return {"result": "fail", "details": "the process crashed or timed out; see its output above"}


def run_check(check: Check, folder: Path, limit_s: float) -> dict[str, Any]:
    """Return the row of one check, catching all errors. The process exits after `limit_s`."""
    folder.mkdir(parents=True)
    began_s = time.monotonic()
    faulthandler.dump_traceback_later(limit_s, exit=True)
    try:
        found = {"result": "pass", **check(folder)}
    except NotRun as reason:
        return {"result": "not run", "details": str(reason)}
    except Exception as error:  # noqa: BLE001  the remaining checks should still run
        log(traceback.format_exc())
        found = {"result": "fail", "details": f"{type(error).__name__}: {error}".partition("\n")[0]}
    finally:
        faulthandler.cancel_dump_traceback_later()
    return {"seconds": time.monotonic() - began_s, **found}


def checks(backend: Backend) -> Iterator[tuple[str, Check]]:
    """Yield all checks in order; without a GPU, the models are small and some checks are skipped."""
    device, on_gpu = str(backend.device), backend.device.type != "cpu"
    for dtype, compiled in (("fp32", False), ("bf16", False), ("fp16", False), ("auto", True)):
        runs = on_gpu or (dtype, compiled) == ("fp32", False)
        settings = {"device": device, "dtype": dtype, "compile": compiled}
        check = partial(check_life, settings) if runs else partial(refuse, "requires a GPU; too slow on a CPU")
        yield f"daemon life cycle, {'compiled' if compiled else dtype}", check
    eager = replace(backend, compiled=False)
    yield "exchanges are correct during training", partial(beside_training, NANO, eager, check_reads)
    yield "offloading gives identical weights", partial(check_placement, backend.device)
    exact = replace(eager, dtype=torch.float32)
    yield "out of memory halves the micro-batch", partial(check_out_of_memory, exact)
    yield "yields the GPU to another program", partial(check_yielding, device)
    for model in MODELS if on_gpu else (NANO,):
        yield f"training {model}", partial(measure_training, model, backend)
    yield "exchange cost", partial(beside_training, MODELS[0] if on_gpu else NANO, backend, measure_exchange)


def refuse(reason: str, folder: Path) -> dict[str, Any]:
    """Skip a check."""
    raise NotRun(reason)


# ------------------------------------------------------------------ correctness


def check_life(settings: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Train, exchange, save, crash, resume and serve a joiner; then export and evaluate the model.

    `settings` configure the daemon under test. Its partners, one on the same device and one on the CPU, run in the same
    process.
    """
    device = torch.device(settings["device"])
    run = real_time_run(rounds=10**6)
    if device.type != "cpu":
        run = replace(Manifest.preset(NANO), rounds=run.rounds, inner_steps=run.inner_steps, exchange=run.exchange)
    home = asyncio.run(live(MemorySwarm(folder, run), settings))
    write_model(checkpoint_weights(home, run), run, folder / "exported")
    model, tokenizer = load_model(folder / "exported").model, run.load_tokenizer()
    text = heldout_text(run, tokenizer, None, home.cache)
    there, here = (
        evaluate(model, text, tokenizer, run.data.sequence_length, where, EVALUATED_TOKENS).loss
        for where in (device, torch.device("cpu"))
    )
    untrained = math.log(run.config["vocab_size"])
    assert there < untrained - LEARNED, f"validation loss {there:.3f} (untrained: {untrained:.3f})"
    assert math.isclose(there, here, rel_tol=1e-3), f"validation loss {there} on {device}, {here} on the CPU"
    return {"loss": there, "details": f"validation loss {there:.3f} (untrained: {untrained:.3f})"}


async def live(swarm: MemorySwarm, settings: dict[str, Any]) -> Home:
    """Take a daemon through its whole life cycle, and return its home."""
    swarm.join("tested", **settings)
    swarm.join("same device", device=settings["device"], compile=False)
    swarm.join("on the CPU", device="cpu")
    partners = {"same device", "on the CPU"}
    await swarm.until(lambda: partners <= {event["partner"] for event in swarm.events("tested", "exchange")})
    await swarm.until(lambda: any(event["round"] for event in swarm.events("tested", "checkpoint")))
    home = Home(swarm.folder / "as it was")
    swarm.hub.kill("tested")
    shutil.copytree(swarm.folder / "tested", home.path)  # the state that SIGKILL would leave
    swarm.lives["tested"].cancel()
    await asyncio.wait({swarm.lives["tested"]})
    swarm.join("tested", home=home, **settings)
    swarm.join("joiner", **settings)
    await swarm.until(lambda: swarm.events("joiner", "exchange") and len(swarm.events("tested", "round")) > ROUNDS)
    resumed, joined = swarm.events("tested", "start")[-1], swarm.events("joiner", "start")[-1]
    for event, how in ((resumed, "resumed"), (joined, "caught-up")):
        assert event["how"] == how and event["round"] > 0, f"{event['how']} at round {event['round']}, not {how}"
    await swarm.stop()
    return home


def beside_training(
    model: str, backend: Backend, check: Callable[[Replica], dict[str, Any]], folder: Path
) -> dict[str, Any]:
    """Run a check in another thread while a preset trains."""
    run = replace(Manifest.preset(model).with_bundled_text(), rounds=10**6)
    config = Config(home=folder, device=str(backend.device), compile=backend.compiled)
    peer = LocalPeer(run, set_up_training(config, run, Home(folder), TaskInfo())[0])
    with ThreadPoolExecutor(1) as pool:
        checking = pool.submit(check, peer.replica)
        while not checking.done():
            peer.train()
    peer.close()
    peer.trainer.close()
    return checking.result()


def wait_for_step(replica: Replica) -> None:
    """Wait until an inner step has ended; raises TimeoutError if training stalls."""
    replica.queue.post(lambda: None).result(TIMEOUT_S)


def check_reads(replica: Replica) -> dict[str, Any]:
    """Average with a model on the CPU during training, and check that both devices decode the same delta."""
    view = WeightsView(replica.state, replica.lock)
    state = replica.state
    model = SlicedModel(shapes_of(state.weights), replica.run.exchange.codec)
    layout = model.layout(range(model.count))
    partner = {name: torch.randn(weight.shape) for name, weight in state.weights.items()}

    def add(delta: Delta) -> tuple[Tensors, Tensors]:
        before = _copy_to_cpu(state.weights)
        replica.add_delta(delta, -0.01)
        return before, _copy_to_cpu(state.weights)

    errors = []
    for _ in range(STEPS):
        replies = []
        for batch in layout.batches:
            theirs = batch.gather(partner)
            with view.computing():
                encoded = batch.codec.encode(view.read(batch.read), batch.codec.sketch(theirs, SEED), SEED)
            replies.append(batch.codec.reply(theirs, encoded, SEED))
        delta = Delta(layout, b"".join(replies), SEED)
        before, after = replica.queue.post(partial(add, delta)).result(TIMEOUT_S)
        moved = _copy_to_cpu(partner)
        delta.add_(1.0, moved)
        left = _distance(_flatten(moved), _flatten(before)) / _distance(_flatten(partner), _flatten(before))
        assert left < MAX_DISTANCE_LEFT, f"the delta leaves {left:.0%} of the distance"
        delta.add_(-0.01, before)
        errors += [_distance(after[name], expected) for name, expected in before.items()]
    assert max(errors) < ROUNDING, f"relative error against the CPU reference is {max(errors):.1e}"
    return {"error": max(errors), "details": f"{STEPS} deltas, max relative error {max(errors):.0e}"}


def _copy_to_cpu(tensors: Tensors) -> Tensors:
    return {name: tensor.detach().to("cpu", copy=True) for name, tensor in tensors.items()}


def _flatten(tensors: Tensors) -> Tensor:
    return torch.cat([tensor.flatten() for tensor in tensors.values()])


def _distance(found: Tensor, expected: Tensor) -> float:
    return float((found - expected).norm() / expected.norm().clamp(min=1e-9))


@torch.no_grad()
def check_placement(device: torch.device, folder: Path) -> dict[str, Any]:
    """Check that offloading does not change the result of inner and outer steps."""
    run, results = Manifest.preset(NANO), []
    for moved in (False, True):
        weights = trained_parameters(build_model(run.config, run.seed).to(device))
        anchor = {name: offloaded_copy(each) if moved else each.detach().clone() for name, each in weights.items()}
        state = State(weights, anchor)
        offloaded = weights.values() if moved else ()
        steps, draw = PartwiseOptimizer(adamw(weights, run.inner), weights.values(), offloaded), torch.Generator()
        for _ in range(3):
            for weight in weights.values():
                weight.grad = torch.randn(weight.shape, generator=draw.manual_seed(weight.numel())).to(device)
            steps.step()
        outer_step(state, gain=2.0, rate=0.5)
        results.append([each.cpu() for each in weights.values()])
    assert all(map(torch.equal, *results)), "the weights differ"
    return {"details": "bitwise identical"}


def check_out_of_memory(backend: Backend, folder: Path) -> dict[str, Any]:
    """Compute a batch's gradient with sufficient and with insufficient memory."""
    if backend.device.type != "cuda":
        raise NotRun("only the memory of an NVIDIA or AMD GPU can be limited")
    run = Manifest.preset("gpt-10m").with_bundled_text()
    batch, length = run.data.batch, run.data.sequence_length
    gradients = GradientAccumulator(build_model(run.config, run.seed), backend, batch, length)
    windows = np.random.default_rng(0).integers(0, run.config["vocab_size"], (batch, length + 1))

    def gradient() -> Tensor:
        gradients.zero_grad()
        torch.cuda.empty_cache()
        gradients.accumulate(windows)
        return torch.cat([weight.grad.reshape(-1) for weight in trained_parameters(gradients.model).values()])  # type: ignore[union-attr]

    before_bytes, before = torch.cuda.memory_reserved(backend.device), gradients.micro_batch
    torch.cuda.reset_peak_memory_stats(backend.device)
    expected = gradient()
    limit_bytes = (before_bytes + torch.cuda.max_memory_reserved(backend.device)) // 2
    total_bytes = torch.cuda.get_device_properties(backend.device).total_memory
    torch.cuda.set_per_process_memory_fraction(limit_bytes / total_bytes, backend.device)
    try:
        error = _distance(gradient(), expected)
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0, backend.device)
    assert gradients.micro_batch < before, "the step did not run out of memory"
    assert error < MAX_ERROR, f"the gradient differs by {error:.1%}"
    return {"details": f"micro-batch reduced from {before} to {gradients.micro_batch} sequences"}


def check_yielding(device: str, folder: Path) -> dict[str, Any]:
    """Check that a daemon detects another program on its GPU."""
    if gpu_usage.open_gpu(device) is None:
        raise NotRun("detecting other programs requires NVIDIA's driver")
    computing = f"import torch, time\nx = torch.ones(4096, 4096, device='{device}')\nend = time.time() + {TIMEOUT_S}"
    computing += "\nwhile time.time() < end: float((x @ x)[0, 0])"
    # Detached via a shell, since a child of this process would count as part of the daemon.
    started = [sys.executable, "-c", computing]
    shell = subprocess.run(["sh", "-c", '"$@" >&2 & echo $!', "sh", *started], stdout=subprocess.PIPE, check=True)
    other, swarm = int(shell.stdout), MemorySwarm(folder, real_time_run(rounds=10**6))

    async def wait_for_pause() -> None:
        swarm.join("tested", device=device, compile=False)
        await swarm.until(lambda: any(event["reason"] == "gpu" for event in swarm.events("tested", "pause")))
        await swarm.stop()

    try:
        asyncio.run(wait_for_pause())
    finally:
        os.kill(other, signal.SIGKILL)
    return {"details": swarm.events("tested", "pause")[0]["detail"]}


# ------------------------------------------------------------------ performance


def measure_training(model: str, backend: Backend, folder: Path) -> dict[str, Any]:
    """Compare the daemon's trainer with a plain loop, and with the throughput of a large matrix product."""
    run, device = Manifest.preset(model).with_bundled_text(), backend.device
    on_cuda = device.type == "cuda"
    if on_cuda:
        torch.cuda.reset_peak_memory_stats(device)
    trainer, *_ = set_up_training(Config(home=folder, device=str(device)), run, Home(folder), TaskInfo())
    peer = LocalPeer(replace(run, inner_steps=10**6, round_seconds=None), trainer)
    ours = run.tokens_per_step / seconds_per_call(peer.train, device)
    peer.replica.end_round()
    tensors = tensors_of(peer.replica.capture())
    offloaded_bytes = sum(each.nbytes for each in tensors if each.device.type != device.type)
    found: dict[str, Any] = {
        "tokens_per_s": ours,
        "mfu": ours * flops_per_token(run) / matrix_flops(backend),
        "peak_bytes": torch.cuda.max_memory_allocated(device) if on_cuda else None,
        "main_memory_bytes": offloaded_bytes,
    }
    peer.close()
    trainer.close()
    micro_batch = trainer.gradients.micro_batch
    del trainer, peer, tensors
    gc.collect()
    details = f"{ours:,.0f} tokens/s, MFU {found['mfu']:.0%}"
    try:
        plain = run.tokens_per_step / seconds_per_call(plain_step(run, backend, micro_batch), device)
        found["plain_tokens_per_s"] = plain
        details += f", {ours / plain:.0%} of a plain loop"
    except torch.cuda.OutOfMemoryError:
        details += ", a plain loop runs out of memory"
    if on_cuda:
        details += f", {size(found['peak_bytes'])} of GPU memory"
        details += f" and {size(found['main_memory_bytes'])} of CPU memory" * bool(found["main_memory_bytes"])
    return {**found, "details": details}


def tensors_of(state: State) -> list[Tensor]:
    """Return the tensors that can be offloaded, excluding step counters."""
    slots = (state.anchor, *state.inner.values())
    return [tensor for slot in slots for tensor in slot.values() if tensor.ndim]


def flops_per_token(run: Manifest) -> float:
    """Return the floating-point operations of forward and backward passes, counted by torch."""
    length, counter = run.data.sequence_length, FlopCounterMode(display=False)
    with sdpa_kernel(SDPBackend.MATH):  # as matrix products, which torch counts on every device
        trace_pass(run.config, 1, length, torch.float32, counter)
    return counter.get_total_flops() / length


def matrix_flops(backend: Backend) -> float:
    """Return the FLOP/s of a large matrix product."""
    side = 512 if backend.device.type == "cpu" else 8192
    matrix = torch.randn(side, side, device=backend.device, dtype=backend.dtype)
    return 2 * side**3 / seconds_per_call(lambda: matrix @ matrix, backend.device)


def measure_exchange(replica: Replica) -> dict[str, Any]:
    """Exchange one slice at a time during training, playing both sides, and measure the cost to training."""
    state = replica.state
    device = replica.device
    view = WeightsView(state, replica.lock, lambda: replica.lookahead)
    model = SlicedModel(shapes_of(state.weights), replica.run.exchange.codec)
    seconds = defaultdict[str, float](float)
    exchanges = 0

    def timed(name: str, function: Callable[..., T], *args: Any) -> T:
        began_s = time.perf_counter()
        result = function(*args)
        seconds[name] += time.perf_counter() - began_s
        return result

    def exchange() -> None:
        nonlocal exchanges
        layout = model.layout([exchanges % model.count])
        replies = []
        with view.computing():
            for batch in layout.batches:
                sketch = timed("leg 1", batch.codec.sketch, view.read(batch.read), SEED)
                encoded = timed("leg 2", batch.codec.encode, 1.01 * view.read(batch.read), sketch, SEED)
                replies.append(timed("leg 3", batch.codec.reply, view.read(batch.read), encoded, SEED))
        delta = Delta(layout, b"".join(replies), SEED)
        factor = 0.5 * (-1) ** (exchanges // model.count)  # alternate, so that the weights do not grow
        replica.queue.post(lambda: timed("add", replica.add_delta, delta, factor)).result(TIMEOUT_S)
        exchanges += 1

    def steps_per_s(beside: Callable[[], object]) -> float:
        first, began_s = state.step, time.perf_counter()
        while state.step < first + STEPS or time.perf_counter() - began_s < WINDOW_S * (device.type != "cpu"):
            beside()
        return (state.step - first) / (time.perf_counter() - began_s)

    exchange()  # warm-up; the first step may need compiling
    alone = steps_per_s(partial(wait_for_step, replica))
    seconds.clear()
    exchanges, began_s = 0, time.perf_counter()
    lost_s = (1 - steps_per_s(exchange) / alone) * (time.perf_counter() - began_s) / exchanges
    share = max(0.0, lost_s) * UPLOAD_BITS_PER_S / (8 * model.slice_bytes)
    parts_ms = {name: 1e3 * total / exchanges for name, total in seconds.items()}
    details = ", ".join(f"{name} {ms:.0f} ms" for name, ms in parts_ms.items())
    details += f"; costs training {1e3 * lost_s:.0f} ms per slice, {share:.2%} at {rate(UPLOAD_BITS_PER_S)}"
    assert device.type == "cpu" or share < MAX_SHARE, f"{details}; the goal is {MAX_SHARE:.0%}"
    return {"parts_ms": parts_ms, "lost_s": lost_s, "share": share, "details": details}


def seconds_per_call(function: Callable[[], object], device: torch.device) -> float:
    """Return the time per call after a warm-up."""

    def wait() -> None:
        torch.zeros(1, device=device).item()  # synchronize the device

    for _ in range(2):
        function()
    wait()
    began_s, calls = time.perf_counter(), 0
    while calls < 3 or time.perf_counter() - began_s < WINDOW_S * (device.type != "cpu"):
        function()
        calls += 1
    wait()
    return (time.perf_counter() - began_s) / calls


if __name__ == "__main__":
    main()
