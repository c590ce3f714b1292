"""Checks that a device computes the same values as the CPU."""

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
from peer.lm.benchmark.results import CheckResult, compare
from peer.lm.benchmark.training import TIMEOUT_S, demo_run, train_alone
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models.causal_lm import build_model, trained_parameters
from peer.lm.training.gpu_memory import MARGIN_BYTES, limit_allocator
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

MAX_DISTANCE_LEFT = {False: 0.6, True: 0.75}
"""Error of a delta relative to the difference between the two models, for the usual and for the one-bit codec.

They leave about 0.5 and 0.65.
"""

LOSS_SCALE = 1024.0
DETECTION_S = 60.0


def check_gradient(backend: Backend, folder: Path) -> CheckResult:
    """Compare a gradient of a small model with the one that the CPU computes in float32."""
    return _compare_gradients(demo_run(), backend)


def check_preset_gradient(model: str, backend: Backend, folder: Path) -> CheckResult:
    """Do the same for one layer of a preset, whose sizes select other kernels and the chunked loss."""
    run = Manifest.preset(model)
    layers = "n_layer" if "n_layer" in run.config else "num_hidden_layers"
    return _compare_gradients(replace(run, config=run.config | {layers: 1}, data=replace(run.data, batch=2)), backend)


def _compare_gradients(run: Manifest, backend: Backend) -> CheckResult:
    expected = _gradient(_build_accumulator(run, Backend(CPU)), run)
    accumulator = _build_accumulator(run, backend)
    found = _gradient(accumulator, run)
    if backend.compiled and not accumulator.is_compiled:
        return CheckResult("fail", "torch.compile has failed, so training would be slower; see the message above")
    return compare("relative error", _distance(found, expected), MAX_GRADIENT_ERROR[backend.dtype])


def check_optimizer(name: str, backend: Backend, folder: Path) -> CheckResult:
    """Compare some inner steps and an outer step with those of the CPU, given the same gradients."""
    error = _distance(_update(name, backend.device), _update(name, CPU))
    return compare("relative error", error, MAX_UPDATE_ERROR[name])


def check_offloading(backend: Backend, folder: Path) -> CheckResult:
    """Check that offloading the optimizers' state does not change their result. Muon uses AdamW for the embeddings."""
    update = partial(_update, "muon", backend.device)
    return compare("relative difference", _distance(update(is_offloaded=True), update()), 0.0)


def check_codec(is_one_bit: bool, backend: Backend, folder: Path) -> CheckResult:
    """Average with a model on the CPU during training, in both roles."""
    with train_alone(demo_run(), backend, folder) as peer:
        errors = [peer.train_during(partial(_exchange, role, is_one_bit)) for role in (True, False) * STEPS]
    left = compare("distance left", float(np.max([each for each, _ in errors])), MAX_DISTANCE_LEFT[is_one_bit])
    decoding = compare("decoding error", float(np.max([each for _, each in errors])), MAX_DECODING_ERROR)
    return CheckResult(
        "pass" if left.status == decoding.status == "pass" else "fail", f"{left.detail}, {decoding.detail}"
    )


def check_codec_sizes(model: str, is_one_bit: bool, backend: Backend, folder: Path) -> CheckResult:
    """Encode a slice of a preset on the device and decode it on the CPU, and the reverse. FFT kernels vary by size."""
    run = Manifest.preset(model)
    shapes = shapes_of(trained_parameters(run.build_on_meta()))
    layout = SlicedModel(shapes, run.exchange.codec).layout([0], is_one_bit)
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
    return compare("distance left", float(np.max(errors)), MAX_DISTANCE_LEFT[is_one_bit])


def check_resuming(backend: Backend, folder: Path) -> CheckResult:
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


def check_out_of_memory(backend: Backend, folder: Path) -> CheckResult:
    """Compute a gradient with sufficient memory, and with so little that only the allocator's limit is exceeded."""
    device = backend.device
    if device.type != "cuda":
        return CheckResult("skipped", "only the memory of an NVIDIA or AMD GPU can be limited")
    run = demo_run()
    run = replace(run, data=replace(run.data, batch=128))
    # Without `plan_memory`, the lack of memory is not foreseen.
    model = build_model(run.config, run.seed)
    accumulator = GradientAccumulator(model, backend, run.data.batch, run.data.sequence_length)
    micro_batch = accumulator.micro_batch
    torch.cuda.empty_cache()
    idle_bytes = torch.cuda.memory_reserved(device)
    torch.cuda.reset_peak_memory_stats(device)
    expected = _gradient(accumulator, run)
    limit_bytes = (idle_bytes + torch.cuda.max_memory_reserved(device)) // 2
    torch.cuda.empty_cache()
    ballast = torch.zeros(
        max(0, limit_allocator(device) - MARGIN_BYTES - limit_bytes), dtype=torch.uint8, device=device
    )
    error = _distance(_gradient(accumulator, run), expected)
    del ballast
    if accumulator.micro_batch == micro_batch:
        return CheckResult("fail", "the step did not run out of memory, so a large model may spill into RAM")
    what = f"micro-batch {accumulator.micro_batch} instead of {micro_batch}, relative error"
    return compare(what, error, MAX_GRADIENT_ERROR[backend.dtype])


def check_yielding(backend: Backend, folder: Path) -> CheckResult:
    """Check that another program on the GPU is noticed, so that a daemon would pause."""
    if (usage := gpu_usage.open_gpu(str(backend.device))) is None:
        return CheckResult("skipped", "detecting other programs requires NVIDIA's driver")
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
                return CheckResult(
                    "measured", "not noticed, as is usual in a container; a daemon would not pause for games"
                )
            time.sleep(1.0)
    finally:
        os.kill(pid, signal.SIGKILL)
    return compare("seconds until it is noticed:", time.monotonic() - began_s, DETECTION_S + 1)


def _build_accumulator(run: Manifest, backend: Backend) -> GradientAccumulator:
    model = build_model(run.config, run.seed)
    accumulator = GradientAccumulator(model, backend, run.data.batch, run.data.sequence_length)
    accumulator.plan_memory(run.config)
    return accumulator


def _gradient(accumulator: GradientAccumulator, run: Manifest) -> Tensor:
    shape = (run.data.batch, run.data.sequence_length + 1)
    accumulator.accumulate(np.random.default_rng(0).integers(0, run.shape.vocabulary, shape), scale=LOSS_SCALE)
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


def _exchange(is_initiator: bool, is_one_bit: bool, replica: Replica) -> tuple[float, float]:
    """Return the relative distance that a delta leaves, and the difference between its decodings on both devices."""
    state = replica.state
    view = WeightsView(state, replica.lock)
    model = SlicedModel(shapes_of(state.weights), replica.run.exchange.codec)
    layout = model.layout(range(model.count), is_one_bit)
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
