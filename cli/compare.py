"""peer simulate compare: run a grid of simulations and compare the results."""

import math
import sys
import threading
import time
from pathlib import Path

import click
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

from peer.system.progress import FILE_INTERVAL_S, heartbeat, loading_torch
from peer.system.units import duration

from .help import Command, examples, option
from .main import INTERRUPTED

FORMAT = """\b
File format:
  seeds = [0, 1, 2]              # one simulation per run and seed; default: [0]; a run can override it
  reference = "DiLoCo"           # compare with this run; default: the first; a run can override it
  [common]                       # defaults for every run
  model = "gpt-nano"             # or run = "manifest.toml"; also tokenizer
  # To fine-tune, use init, lora and epochs instead. If data.corpus is a list, each peer gets its own source.
  peers = 8                      # also rounds, inner_steps, evaluations, graph, links, churn, non_iid
  config = { n_layer = 3 }       # overrides of the model's configuration
  exchange = { per_round = 4 }   # sections as in a manifest: data, inner, schedule, outer, exchange
  [[run]]
  label = "DiLoCo"
  algorithm = "diloco"
  [[run]]
  label = "peerloom"
  vary = { sweeps = [50, 200, 900] }                      # one run per combination

Relative paths are resolved against the folder that contains the file.

"""

LINES = 10
"""Total number of progress lines when the output is not a terminal."""


@click.command(
    name="compare",
    cls=Command,
    short_help="Simulate and compare a grid of experiments.",
    epilog=FORMAT
    + examples(
        "peer simulate compare grid.toml",
        "peer simulate compare grid.toml --out grid --jobs 8 --only DiLoCo --only peerloom --seed 0",
    ),
)
@click.argument("file", metavar="FILE.toml", type=click.Path(path_type=Path))
@option(
    "--out",
    metavar="FOLDER",
    type=click.Path(path_type=Path),
    help="Folder for the results.  [default: compare-FILE]",
)
@option("--data", metavar="PATH", help="Override the corpus that is set in the file's [common] section.")
@option(
    "--jobs",
    type=click.IntRange(1),
    metavar="N",
    help="Number of simulations to run in parallel. Each uses one core.  [default: number of cores]",
)
@option(
    "--only",
    multiple=True,
    metavar="LABEL",
    help="Simulate only the run with this label, or all runs that match 'PREFIX*'. May be repeated.",
)
@option("--seed", "seeds", type=int, multiple=True, metavar="S", help="Use only this seed. May be repeated.")
@option("--device", default="auto", metavar="NAME", help="Device to use: auto, cpu, cuda, cuda:1 or mps.")
@option("--json", is_flag=True, help="Print one JSON object instead of the table.")
def command(
    file: Path,
    out: Path | None,
    data: str | None,
    jobs: int | None,
    only: tuple[str, ...],
    seeds: tuple[int, ...],
    device: str,
    json: bool,
) -> None:
    """Simulate all experiments in FILE.toml in parallel and compare their results.

    Finished simulations are skipped unless their settings have changed, so you can rerun the command after an
    interruption or after adding runs to the file. Ctrl-C cancels the simulations in progress and keeps the finished
    results. A table of all finished runs is printed and saved as compare.md and compare.json in the output folder.
    Plots are saved in the same folder.
    """
    with loading_torch():
        from peer.lm.device import choose_device
        from peer.simulation import plots, results, runner
        from peer.simulation.config import Grid
        from peer.system.subprocesses import core_count

    grid = Grid.load(file, data)
    chosen = {(each.label, each.run.seed) for each in grid.chosen(only, seeds)}
    runner.check_grid(grid)
    folder, where = Path(f"compare-{file.stem}") if out is None else out, choose_device(device)
    every = runner.plan(grid.experiments, folder, where)
    pending = [
        job for job in every if (job.experiment.label, job.experiment.run.seed) in chosen and job.result() is None
    ]
    click.echo(f"{len(pending)} of {len(chosen)} simulations pending; saving to '{folder}'", err=True)
    failures, interrupted = list[str](), False
    try:
        with Bar(Console(stderr=True), len(pending)) as bar:

            def progress(done: float) -> None:
                bar.show(done, f"{math.floor(100 * done) / 100:g}/{len(pending)} simulations")

            failures = (
                runner.simulate(pending, folder / "tokens", jobs or core_count(), where, progress) if pending else []
            )
    except KeyboardInterrupt:
        interrupted = True
    rows, means = runner.summarize(grid, every)
    missing = [
        {"label": job.experiment.label, "seed": job.experiment.run.seed} for job in every if job.result() is None
    ]
    record = results.to_json({"reference": grid.reference, "runs": rows, "missing": missing, "failures": failures})
    table = results.table(rows, grid.reference)
    if rows:
        (folder / "compare.md").write_text(table, encoding="utf-8")
        (folder / "compare.json").write_text(record)
        plots.draw(means, folder, rows)
    click.echo(record if json else table)
    for failure in failures:
        click.echo(failure, err=True)
    if missing:
        click.echo(f"{len(missing)} of the {len(every)} simulations in the file have no results yet", err=True)
    if interrupted or failures:
        sys.exit(INTERRUPTED if interrupted else 1)


class Bar:
    """A progress bar that shows the remaining time.

    If the output is not a terminal, the bar is replaced by `LINES` lines of plain text, and by one more whenever
    nothing has been printed for `interval_s` seconds.
    """

    def __init__(self, console: Console, total: int, interval_s: float = 2 * FILE_INTERVAL_S) -> None:
        self._console = console
        self._total = total
        self._interval_s = interval_s
        self._printed = 0
        self._text = "starting"
        self._began_s = self._printed_s = time.monotonic()
        self._stopped = threading.Event()
        self._repeater = threading.Thread(target=self._repeat, name="progress", daemon=True)
        columns = (TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn())
        self._progress = Progress(*columns, console=console, disable=not console.is_terminal)
        self._task = self._progress.add_task(self._text, total=total)

    def __enter__(self) -> Bar:
        self._progress.start()
        self._repeater.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._repeater.join()
        self._progress.stop()

    def show(self, done: float, text: str) -> None:
        """Set the number of completed items and the description of the progress bar."""
        self._text = text
        self._progress.update(self._task, completed=done, description=text)
        lines = int(done * LINES / max(1, self._total))
        if not self._console.is_terminal and lines > self._printed:
            self._printed = lines
            if heartbeat.admit_line(text, "simulation"):
                self._print(text)

    def _repeat(self) -> None:
        """Print from a thread, because a single round of a large swarm can take many minutes."""
        while not (self._console.is_terminal or self._stopped.wait(self._interval_s / 10)):
            if (now_s := time.monotonic()) - self._printed_s >= self._interval_s:
                self._print(f"{self._text} ({duration(now_s - self._began_s)} so far)")

    def _print(self, line: str) -> None:
        self._printed_s = time.monotonic()
        self._console.print(line, highlight=False, soft_wrap=True)
