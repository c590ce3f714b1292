"""Serialization and comparison of simulation results."""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, mode
from typing import Annotated, Any

import numpy as np
from pydantic import BeforeValidator, TypeAdapter
from pydantic_core import to_json as to_json_bytes

from peer.errors import ConfigError
from peer.system import files

FILE = "results.json"

Number = Annotated[float, BeforeValidator(lambda value: math.nan if value is None else value)]
"""A float that is serialized as null in JSON if it is not finite (for example, the loss of a diverged model)."""


@dataclass(frozen=True)
class Point:
    """A measurement at the end of a round. Losses are in nats per token.

    The time and the traffic of the final averaging are not counted, because it does not change the averaged model.

    Attributes:
        seconds: Elapsed simulated time in seconds.
        bytes: Mean number of bytes sent per peer since the start of the simulation.
        train_loss: Mean training loss of the round, or None before the first round.
        heldout_average: Validation loss of the peers' averaged weights.
        heldout_peers: Validation loss of each peer.
        divergence: RMS distance of the peers' weights from their mean, relative to the norm of the mean.
        heldout_sources: Validation loss of the averaged weights on each data source, if there are several.
    """

    round: int
    seconds: float
    bytes: float
    train_loss: float | None
    heldout_average: Number
    heldout_peers: tuple[Number, ...]
    divergence: Number
    heldout_sources: tuple[Number, ...] = ()


@dataclass(frozen=True)
class SimulationOutcome:
    """Summary of a simulation.

    The loss and divergence fields are described in `Point`.

    Attributes:
        optimizer_bytes: Size of one peer's inner optimizer state.
        tokens: Number of tokens that all peers have trained on.
        sweeps: Mean upload per peer, in units of `peer.simulation.config.Experiment.sweep_bits`.
        max_speedup: The peers' total speed in units of the fastest one, counting offline peers as zero.
        is_complete: Whether the run has reached its end.
    """

    algorithm: str
    peers: int
    rounds: int
    heldout_average: Number
    heldout_peers: tuple[Number, ...]
    divergence: Number
    bytes_per_round: float
    seconds_simulated: float
    optimizer_bytes: int
    tokens: int
    sweeps: float
    max_speedup: float
    is_complete: bool


@dataclass(frozen=True)
class Result:
    """Contents of a results file. `model_bytes` is the size of the weights in float32."""

    settings: dict[str, Any]
    model_bytes: int
    points: tuple[Point, ...]
    outcome: SimulationOutcome


def write(path: Path, result: Result) -> None:
    """Write a results file, overwriting any existing file.

    Raises:
        ConfigError: If the file cannot be written.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        files.write_atomically(path, to_json(result).encode(), lasting=False)
    except OSError as error:
        raise ConfigError(f"cannot write '{path}': {error.strerror}; choose another folder with --out") from error


def to_json(value: Any) -> str:
    """Serialize a dataclass or a plain value to JSON. Non-finite numbers are written as null."""
    return to_json_bytes(value, indent=2, inf_nan_mode="null").decode() + "\n"


def read(path: Path) -> Result:
    """Read a results file."""
    return TypeAdapter(Result).validate_json(path.read_bytes())


# ---------------------------------------------------------------- comparisons


@dataclass(frozen=True)
class Row:
    """The results of a single run in a grid, averaged over seeds. See `SimulationOutcome` for the other fields.

    Attributes:
        losses: The validation loss of each seed, in the order of `seeds`.
        deviation: Standard deviation of the loss across seeds, or None if there is only one seed.
        difference_percent: Percentage difference between this run's loss and that of the reference run, computed over
            the seeds that both runs have in common.
        worst_peer: Highest validation loss across all peers and seeds.
        model_share: Bytes sent per peer per round, as a fraction of the model size.
        seconds_to_reference: Simulated time, in seconds, needed to reach the reference run's final loss, or None if the
            run failed to reach that loss with at least one seed.
        forecast: The speed-up that `peer.run.forecast` predicts, or None if it does not apply.
        speedup: Speed-up over a single peer, as computed by `speedup`.
    """

    label: str
    reference: str
    seeds: tuple[int, ...]
    heldout_average: Number
    losses: tuple[Number, ...]
    deviation: Number | None
    difference_percent: Number | None
    worst_peer: Number
    divergence: Number
    bytes_per_round: float
    model_share: float
    seconds_simulated: float
    seconds_to_reference: float | None
    optimizer_bytes: int
    algorithm: str
    peers: int
    model_bytes: int
    tokens: float
    sweeps: float
    max_speedup: float
    forecast: float | None = None
    speedup: float | None = None


def row(label: str, results: Mapping[int, Result], reference: str, references: Mapping[int, Result]) -> Row:
    """Summarize a run and compare it with its reference run. `results` and `references` are keyed by seed."""
    outcomes = [result.outcome for result in results.values()]
    losses = [outcome.heldout_average for outcome in outcomes]
    both = [seed for seed in results if seed in references]
    own, other = ([each[seed].outcome.heldout_average for seed in both] for each in (results, references))
    times = [seconds_until(results[seed].points, loss) for seed, loss in zip(both, other, strict=True)]
    reached = [time for time in times if time is not None]
    sent = fmean(outcome.bytes_per_round for outcome in outcomes)
    model_bytes = next(iter(results.values())).model_bytes
    return Row(
        label=label,
        reference=reference,
        seeds=tuple(results),
        heldout_average=fmean(losses),
        losses=tuple(losses),
        deviation=float(np.std(losses, ddof=1)) if len(losses) > 1 else None,
        difference_percent=100 * (fmean(own) / fmean(other) - 1) if both else None,
        worst_peer=float(np.max([loss for outcome in outcomes for loss in outcome.heldout_peers])),
        divergence=fmean(outcome.divergence for outcome in outcomes),
        bytes_per_round=sent,
        model_share=sent / model_bytes,
        seconds_simulated=fmean(outcome.seconds_simulated for outcome in outcomes),
        seconds_to_reference=fmean(reached) if reached and len(reached) == len(times) else None,
        optimizer_bytes=outcomes[0].optimizer_bytes,
        algorithm=outcomes[0].algorithm,
        peers=outcomes[0].peers,
        model_bytes=model_bytes,
        tokens=fmean(outcome.tokens for outcome in outcomes),
        sweeps=fmean(outcome.sweeps for outcome in outcomes),
        max_speedup=outcomes[0].max_speedup,
    )


def speedup(results: Mapping[int, Result], grid: Iterable[Mapping[int, Result]]) -> float | None:
    """Compute the speed-up of a run over a single peer.

    The speed-up is the time that a single peer needs to reach the run's final loss, divided by the run's duration.

    The baselines are the completed single-device runs in the grid ("ddp" with one peer) that use the same model. If
    several baselines have the same duration, only the one with the lowest loss is used. Between baselines, the
    logarithm of the training time is interpolated linearly as a function of the loss. Each loss is the mean of all of
    that run's seeds, because a single run's luck can move the result by 15%.

    Args:
        results: The run's results, keyed by seed.
        grid: The results of all runs in the grid. The results of each run are keyed by seed.

    Returns:
        The speed-up, or None if the run is itself a baseline or its loss is outside the range of the baselines.
    """
    model_bytes = results[min(results)].model_bytes

    def is_baseline(run: Mapping[int, Result]) -> bool:
        first = run[min(run)]
        return (first.outcome.algorithm, first.outcome.peers, first.model_bytes) == ("ddp", 1, model_bytes)

    def end_of(run: Mapping[int, Result]) -> tuple[float, float]:
        outcomes = [each.outcome for each in run.values()]
        return fmean(each.seconds_simulated for each in outcomes), fmean(each.heldout_average for each in outcomes)

    return (
        None if is_baseline(results) else interpolate_speedup(*end_of(results), map(end_of, filter(is_baseline, grid)))
    )


def interpolate_speedup(seconds: float, loss: float, baselines: Iterable[tuple[float, float]]) -> float | None:
    """Return the `speedup` of a run with a duration and a final loss, given those of the baselines."""
    curve: dict[float, float] = {}  # Maps each loss to the logarithm of the training time.
    for baseline_s, baseline_loss in sorted(each for each in baselines if math.isfinite(each[1])):
        if baseline_loss < min(curve, default=math.inf):
            curve[baseline_loss] = math.log(baseline_s)
    losses = sorted(curve)
    if not curve or not losses[0] <= loss <= losses[-1]:
        return None
    return math.exp(np.interp(loss, losses, [curve[each] for each in losses])) / seconds


def speedup_curves(rows: Sequence[Row]) -> list[list[Row]]:
    """Select the runs that show how the speed-up depends on the number of equally fast peers.

    Returns:
        One curve for each algorithm and number of sweeps (to the nearest power of two), sorted by the number of peers.
        It has the best run of each size. Only the model size that occurs most often is considered.
    """
    equal = [row for row in rows if row.speedup and row.sweeps and math.isclose(row.max_speedup, row.peers)]
    curves = defaultdict[tuple[str, int], dict[int, Row]](dict)
    for row in sorted(equal, key=lambda row: (row.peers, row.speedup)):
        if row.model_bytes == mode(each.model_bytes for each in equal):
            curves[row.algorithm, round(math.log2(row.sweeps))][row.peers] = row
    return [list(curves[key].values()) for key in sorted(curves, reverse=True)]


def seconds_until(points: Sequence[Point], loss: float) -> float | None:
    """Return the simulated time at which `heldout_average` reached `loss`, interpolated between measurements."""
    for before, point in zip((points[0], *points), points, strict=False):
        if point.heldout_average <= loss:
            fall = before.heldout_average - point.heldout_average
            share = (before.heldout_average - loss) / fall if fall else 1.0
            return before.seconds + share * (point.seconds - before.seconds)
    return None


LEGEND = (
    "The validation loss is that of the averaged weights, ± its standard deviation over seeds. The reference is "
    "'{reference}' unless another one is given in brackets. 'sent' is a peer's upload per round, relative to the "
    "float32 model, and 'sweeps' is its upload in the whole run, in exchanges of the whole model. "
    "The speed-up is the time that a single peer needs to reach the same loss, divided by the run time. "
    "No speed-up is shown for baselines ('ddp' on one peer) or for losses outside the range of the baselines."
)


def table(rows: Sequence[Row], reference: str) -> str:
    """Format the rows as a Markdown table with a legend.

    A row's reference run is shown only if it differs from `reference`.
    """
    headings = ["run", "seeds", "validation loss", "difference", "worst peer", "divergence", "sent", "sweeps"]
    headings += ["simulated", "to reference", "optimizer", "forecast", "speed-up"]
    cells = [_cells(row, reference) for row in rows]
    return _markdown([headings, *cells]) + "\n" + LEGEND.format(reference=reference)


def measurements(result: Result) -> str:
    """Return a Markdown table of the measurements of one simulation."""
    headings = ("round", "simulated", "sent", "training loss", "validation loss", "single peers", "divergence")
    cells = [
        (
            str(point.round),
            f"{point.seconds:,.0f} s",
            f"{point.bytes / 1e6:,.1f} MB",
            "-" if point.train_loss is None else f"{point.train_loss:.3f}",
            f"{point.heldout_average:.3f}",
            f"{min(point.heldout_peers):.3f} to {max(point.heldout_peers):.3f}",
            f"{point.divergence:.2g}",
        )
        for point in result.points
    ]
    sent = share(result.outcome.bytes_per_round / result.model_bytes).replace("×", "copies")
    text = _markdown([headings, *cells]) + f"\nEach peer sent {sent} of the model (in float32) per round."
    pairs = zip(result.points[0].heldout_sources, result.points[-1].heldout_sources, strict=True)
    changes = [f"\n  {at}: from {first:.3f} to {last:.3f}" for at, (first, last) in enumerate(pairs, 1)]
    return text + ("\nValidation loss on each data source:" + "".join(changes) if changes else "")


def _markdown(lines: Sequence[Sequence[str]]) -> str:
    """Return a table with aligned columns. The first element of `lines` contains the column headings."""
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]
    text = ""
    for first, *others in (lines[0], rule, *lines[1:]):
        aligned = [cell.rjust(width) for cell, width in zip(others, widths[1:], strict=True)]
        text += f"| {' | '.join([first.ljust(widths[0]), *aligned])} |\n"
    return text


def _cells(row: Row, reference: str) -> tuple[str, ...]:
    return (
        (row.label if row.reference == reference else f"{row.label} [{row.reference}]").replace("|", "\\|"),
        str(len(row.seeds)),
        f"{row.heldout_average:.3f}" + ("" if row.deviation is None else f" ± {row.deviation:.3f}"),
        "-" if row.difference_percent is None else f"{row.difference_percent:+.2f} %",
        f"{row.worst_peer:.3f}",
        f"{row.divergence:.2g}",
        share(row.model_share),
        f"{row.sweeps:,.0f}",
        f"{row.seconds_simulated:,.0f} s",
        "-" if row.seconds_to_reference is None else f"{row.seconds_to_reference:,.0f} s",
        f"{row.optimizer_bytes / 1e3:,.0f} kB",
        "-" if row.forecast is None else f"{row.forecast:.2f}",
        "-" if row.speedup is None else f"{row.speedup:.2f}",
    )


def share(value: float) -> str:
    """Format a size relative to the model size as a string such as "1/45" or "1.75 ×"."""
    if value <= 0:
        return "0"
    if value > 0.95:
        return f"{value:.2f} ×"
    return f"1/{1 / value:.1f}" if value > 0.1 else f"1/{1 / value:,.0f}"
