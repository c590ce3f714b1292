"""Measures the speed and the memory of training, and the time that exchanges take from it."""

import time
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path

import torch

from peer.averaging.delta import Delta, SlicedModel
from peer.errors import ConfigError
from peer.lm.benchmark.results import CheckResult, compare
from peer.lm.benchmark.training import TIMEOUT_S, train_alone
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.replica.replica import Replica
from peer.replica.state import shapes_of
from peer.replica.weights_view import WeightsView
from peer.system.units import rate, size

SEED = bytes(16)

MIN_CALLS = 3
WINDOW_S = 5.0
"""Minimum number of calls and minimum duration of a measurement."""

UPLOAD_BITS_PER_S = 10e6
MAX_EXCHANGE_PERCENT = 5.0
"""Largest share of a GPU's time that exchanges may take at `UPLOAD_BITS_PER_S`. The goal is 1%."""


def measure_training(model: str, backend: Backend, folder: Path) -> CheckResult:
    """Measure a preset's throughput, also relative to that of a large matrix product."""
    run = Manifest.preset(model).with_bundled_text()
    device = backend.device
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
    try:
        with train_alone(run, backend, folder) as peer:
            tokens_per_s = run.tokens_per_step / _seconds_per_call(peer.step, device)
            parameters = sum(each.numel() for each in peer.trainer.model.parameters())
            is_offloaded = any(peer.trainer.offload.values())
            micro_batch = peer.trainer.gradients.micro_batch
            peer.replica.discard_weights()  # They need no checkpoint.
    except ConfigError as error:
        if "memory" not in str(error):
            raise
        return CheckResult("skipped", str(error))
    details = [f"{tokens_per_s:,.0f} tokens/s", f"micro-batch {micro_batch}"]
    if device.type == "cuda":
        details.append(f"{size(torch.cuda.max_memory_allocated(device))} of GPU memory")
    details += ["with offloading"] * is_offloaded
    # Six operations per parameter and token (Kaplan et al., arXiv:2001.08361, section 2.1).
    details.append(f"{6 * parameters * tokens_per_s / _matrix_flops(backend):.0%} of a matrix product's FLOP/s")
    return CheckResult("measured", ", ".join(details))


def measure_exchanges(model: str, backend: Backend, folder: Path) -> CheckResult:
    """Measure how much training slows down while slices are exchanged. A daemon on a CPU limits that share itself."""
    with train_alone(Manifest.preset(model).with_bundled_text(), backend, folder) as peer:
        percent = 100 * peer.train_during(_measure_exchange_share)
        peer.replica.discard_weights()
    what = f"filling an uplink of {rate(UPLOAD_BITS_PER_S)} takes this percentage of the training time:"
    if backend.device.type == "cpu":
        return CheckResult("measured", f"{what} {percent:.0f} (on a CPU, a peer limits its exchanges)")
    return compare(what, percent, MAX_EXCHANGE_PERCENT)


def _measure_exchange_share(replica: Replica) -> float:
    """Exchange one slice after another, playing both sides, and return the share of the time that this costs."""
    state = replica.state
    view = WeightsView(state, replica.lock)
    model = SlicedModel(shapes_of(state.weights), replica.run.exchange.codec)
    numbers = count()

    def exchange() -> None:
        number = next(numbers)
        layout = model.layout([number % model.count])
        replies = []
        with view.computing():
            for batch in layout.batches:
                sketch = batch.codec.sketch(view.read(batch.gather), SEED)
                encoded = batch.codec.encode(1.01 * view.read(batch.gather), sketch, SEED)
                replies.append(batch.codec.reply(view.read(batch.gather), encoded, SEED))
        factor = 0.5 * (-1) ** (number // model.count)  # alternate, so that the weights do not grow
        replica.queue.post(partial(replica.add_delta, Delta(layout, b"".join(replies), SEED), factor)).result(TIMEOUT_S)

    def wait_for_step() -> None:
        replica.queue.post(lambda: None).result(TIMEOUT_S)

    def measure(beside: Callable[[], None]) -> tuple[float, int, int]:
        """Return the seconds, the steps and the calls of one window."""
        first_step = state.step
        began_s = time.perf_counter()
        calls = 0
        while state.step < first_step + 2 * MIN_CALLS or time.perf_counter() - began_s < 2 * WINDOW_S:
            beside()
            calls += 1
        return time.perf_counter() - began_s, state.step - first_step, calls

    for _ in range(MIN_CALLS):  # The first steps may be compiled.
        exchange()
    alone_s, alone_steps, _ = measure(wait_for_step)
    seconds, steps, exchanges = measure(exchange)
    lost_s = max(0.0, seconds - steps * alone_s / alone_steps) / exchanges
    return lost_s * UPLOAD_BITS_PER_S / (8 * model.slice_bytes)


def _matrix_flops(backend: Backend) -> float:
    side = 512 if backend.device.type == "cpu" else 4096
    matrix = torch.randn(side, side).to(backend.device, backend.dtype)
    return 2 * side**3 / _seconds_per_call(lambda: (matrix @ matrix)[0, 0].item(), backend.device, window_s=1.0)


def _seconds_per_call(function: Callable[[], object], device: torch.device, window_s: float = WINDOW_S) -> float:
    """Return the time per call after a warm-up."""

    def synchronize() -> None:
        torch.zeros(1, device=device).item()

    for _ in range(2):
        function()
    synchronize()
    began_s = time.perf_counter()
    calls = 0
    while calls < MIN_CALLS or time.perf_counter() - began_s < window_s:
        function()
        calls += 1
    synchronize()
    return (time.perf_counter() - began_s) / calls
