"""Checks that a device computes the same values as the CPU."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from peer.averaging.delta import Delta, SlicedModel
from peer.lm.benchmark.results import Result, compare
from peer.lm.benchmark.training import TIMEOUT_S, demo_run, train_alone
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models.causal_lm import build_model, trained_parameters
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.placement import PartwiseOptimizer
from peer.replica.outer_step import outer_step
from peer.replica.replica import Replica
from peer.replica.state import State, Tensors, offloaded_copy, shapes_of
from peer.replica.weights_view import WeightsView
from peer.system import gpu_usage

CPU = torch.device("cpu")
SEED = bytes(16)
STEPS = 3

MAX_GRADIENT_ERROR = {torch.float32: 1e-3, torch.float16: 5e-3, torch.bfloat16: 4e-2}
"""Relative error of a gradient. In the 16-bit formats, this is about four times the error measured on a CPU."""

MAX_UPDATE_ERROR = {"adamw": 1e-3, "lordo": 1e-2, "muon": 1e-1}
"""Relative error of an optimizer's update. On a GPU, Muon orthogonalizes in 16 bits."""

MAX_DECODING_ERROR = 1e-5

MAX_DISTANCE_LEFT = 0.6
"""Error of a delta, relative to the difference between the two models. The codec leaves about 0.5."""

LOSS_SCALE = 1024.0
DETECTION_S = 60.0


def check_gradient(backend: Backend, folder: Path) -> Result:
    """Compare a gradient with the one that the CPU computes in float32."""
    run = demo_run()
    expected = _gradient(_build_accumulator(run, Backend(CPU)), run)
    accumulator = _build_accumulator(run, backend)
    found = _gradient(accumulator, run)
    if backend.compiled and not accumulator.is_compiled:
        return Result("fail", "torch.compile has failed, so training would be slower; see the message above")
    return compare("relative error", _distance(found, expected), MAX_GRADIENT_ERROR[backend.dtype])


def check_optimizer(name: str, backend: Backend, folder: Path) -> Result:
    """Compare some inner steps and an outer step with those of the CPU, given the same gradients."""
    error = _distance(_update(name, backend.device), _update(name, CPU))
    return compare("relative error", error, MAX_UPDATE_ERROR[name])


def check_offloading(backend: Backend, folder: Path) -> Result:
    """Check that offloading the optimizers' state does not change their result."""
    error = _distance(_update("adamw", backend.device, is_offloaded=True), _update("adamw", backend.device))
    return compare("relative difference", error, 0.0)


def check_codec(backend: Backend, folder: Path) -> Result:
    """Average with a model on the CPU during training, in both roles."""
    with train_alone(demo_run(), backend, folder) as peer:
        errors = [peer.train_during(partial(_exchange, is_initiator=role)) for role in (True, False) * STEPS]
    left = compare("distance left", float(np.max([each for each, _ in errors])), MAX_DISTANCE_LEFT)
    decoding = compare("decoding error", float(np.max([each for _, each in errors])), MAX_DECODING_ERROR)
    return Result("pass" if left.status == decoding.status == "pass" else "fail", f"{left.detail}, {decoding.detail}")


def check_codec_sizes(model: str, backend: Backend, folder: Path) -> Result:
    """Encode a slice of a preset on the device and decode it on the CPU, and the reverse. FFT kernels vary by size."""
    run = Manifest.preset(model)
    shapes = shapes_of(trained_parameters(build_model(run.config, run.seed)))
    layout = SlicedModel(shapes, run.exchange.codec).layout([0])
    errors = []
    for encoder, decoder in ((backend.device, CPU), (CPU, backend.device)):
        a = {name: torch.randn(shape, device=encoder) for name, shape in shapes.items()}
        replies = []
        for batch in layout.batches:
            b = torch.zeros(batch.shape, device=encoder)
            encoded = batch.codec.encode(batch.gather(a), batch.codec.sketch(b, SEED), SEED)
            replies.append(batch.codec.reply(b, encoded, SEED))
        decoded = {name: torch.zeros(shape, device=decoder) for name, shape in shapes.items()}
        Delta(layout, b"".join(replies), SEED).add_(1.0, decoded)
        found, expected = (torch.cat([each.gather(x).cpu().flatten() for each in layout.batches]) for x in (decoded, a))
        errors.append(_distance(found, expected))
    return compare("distance left", float(np.max(errors)), MAX_DISTANCE_LEFT)


def check_resuming(backend: Backend, folder: Path) -> Result:
    """Check that a peer continues from its checkpoint as if it had not left."""

    def train(home: Path, *visits: int) -> Tensor:
        for steps in visits:
            with train_alone(demo_run(), backend, home) as peer:
                for _ in range(steps):
                    peer.step()
                weights = _flatten(peer.replica.state.weights)
        return weights

    initial = train(folder / "untrained", 0)
    error = _distance(train(folder / "resumed", STEPS, STEPS) - initial, train(folder / "plain", 2 * STEPS) - initial)
    return compare("relative difference", error, MAX_UPDATE_ERROR["muon"])  # GPU kernels are not deterministic.


def check_out_of_memory(backend: Backend, folder: Path) -> Result:
    """Compute a gradient with sufficient and with insufficient memory."""
    device = backend.device
    if device.type != "cuda" or not hasattr(torch.cuda, "set_per_process_memory_fraction"):
        return Result("skipped", "only the memory of an NVIDIA or AMD GPU can be limited")
    run = Manifest.preset("gpt-10m").with_bundled_text()
    accumulator = _build_accumulator(run, backend)
    micro_batch = accumulator.micro_batch
    torch.cuda.empty_cache()
    idle_bytes = torch.cuda.memory_reserved(device)
    torch.cuda.reset_peak_memory_stats(device)
    expected = _gradient(accumulator, run)
    limit_bytes = (idle_bytes + torch.cuda.max_memory_reserved(device)) // 2
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction(
        limit_bytes / torch.cuda.get_device_properties(device).total_memory, device
    )
    try:
        error = _distance(_gradient(accumulator, run), expected)
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0, device)
    if accumulator.micro_batch == micro_batch:
        return Result("fail", "the step did not run out of memory")
    what = f"micro-batch {accumulator.micro_batch} instead of {micro_batch}, relative error"
    return compare(what, error, MAX_GRADIENT_ERROR[backend.dtype])


def check_yielding(backend: Backend, folder: Path) -> Result:
    """Check that another program on the GPU is noticed, so that a daemon would pause."""
    if (usage := gpu_usage.open_gpu(str(backend.device))) is None:
        return Result("skipped", "detecting other programs requires NVIDIA's driver")
    program = (
        f"import time, torch\nx = torch.ones(4096, 4096, device='{backend.device}')\n"
        f"end = time.time() + {2 * DETECTION_S}\nwhile time.time() < end: float((x @ x)[0, 0])"
    )
    # A shell detaches the program, because a child of this process would not count as another program.
    command = ["sh", "-c", '"$@" >&2 & echo $!', "sh", sys.executable, "-c", program]
    pid = int(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    began_s = time.monotonic()
    try:
        while usage.other_process(time.time()) is None:
            if time.monotonic() - began_s > DETECTION_S:
                return Result("measured", "not noticed, as is usual in a container; a daemon would not pause for games")
            time.sleep(1.0)
    finally:
        os.kill(pid, signal.SIGKILL)
    return compare("seconds until it is noticed:", time.monotonic() - began_s, DETECTION_S + 1)


def _build_accumulator(run: Manifest, backend: Backend) -> GradientAccumulator:
    return GradientAccumulator(build_model(run.config, run.seed), backend, run.data.batch, run.data.sequence_length)


def _gradient(accumulator: GradientAccumulator, run: Manifest) -> Tensor:
    shape = (run.data.batch, run.data.sequence_length + 1)
    accumulator.accumulate(np.random.default_rng(0).integers(0, run.config["vocab_size"], shape), scale=LOSS_SCALE)
    weights = trained_parameters(accumulator.model)
    gradient = _flatten({name: each.grad for name, each in weights.items() if each.grad is not None})
    accumulator.zero_grad()
    return gradient


@torch.no_grad()
def _update(optimizer: str, device: torch.device, is_offloaded: bool = False) -> Tensor:
    """Return the change of the weights in some steps with fixed random gradients."""
    run = demo_run()
    weights = trained_parameters(build_model(run.config, run.seed).to(device))
    before = _flatten(weights)
    anchor = {name: offloaded_copy(each) if is_offloaded else each.detach().clone() for name, each in weights.items()}
    inner = replace(run.inner, optimizer=optimizer, rank=8).build(weights, run.seed)
    steps = PartwiseOptimizer(inner, weights.values(), weights.values() if is_offloaded else ())
    generator = torch.Generator().manual_seed(0)
    for _ in range(STEPS):
        for weight in weights.values():
            weight.grad = torch.randn(weight.shape, generator=generator).to(device)
        steps.step()
    outer_step(State(weights, anchor), gain=2.0, rate=0.5)
    return _flatten(weights) - before


def _exchange(replica: Replica, is_initiator: bool) -> tuple[float, float]:
    """Return the relative distance that a delta leaves, and the difference between its decodings on both devices."""
    state = replica.state
    view = WeightsView(state, replica.lock)
    model = SlicedModel(shapes_of(state.weights), replica.run.exchange.codec)
    layout = model.layout(range(model.count))
    partner = {name: torch.randn(weight.shape) for name, weight in state.weights.items()}
    replies = []
    for batch in layout.batches:
        with view.computing():
            own = view.read(batch.gather)
            a, b = (own, batch.gather(partner)) if is_initiator else (batch.gather(partner), own)
            replies.append(batch.codec.reply(b, batch.codec.encode(a, batch.codec.sketch(b, SEED), SEED), SEED))
    delta = Delta(layout, b"".join(replies), SEED)
    sign = 1.0 if is_initiator else -1.0

    def add() -> tuple[Tensors, Tensor]:
        before = {name: weight.detach().to(CPU, copy=True) for name, weight in state.weights.items()}
        replica.add_delta(delta, -0.01 * sign)
        return before, _flatten(state.weights)

    before, after = replica.queue.post(add).result(TIMEOUT_S)
    distance = _distance(_flatten(partner), _flatten(before))
    delta.add_(sign, partner)
    left = _distance(_flatten(partner), _flatten(before)) / distance
    delta.add_(-0.01 * sign, before)
    return left, _distance(after, _flatten(before))


def _flatten(tensors: Mapping[str, Tensor]) -> Tensor:
    return torch.cat([tensor.detach().cpu().flatten() for tensor in tensors.values()])


def _distance(found: Tensor, expected: Tensor) -> float:
    return float((found - expected).norm() / expected.norm())
