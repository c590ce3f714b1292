"""peer benchmark: check that this machine's GPU trains correctly, and measure its speed."""

import tempfile
from pathlib import Path
from typing import TextIO

import click

from peer.lm.models.configs import preset_names
from peer.system.progress import loading_torch

from .help import Command, examples, option

_COLORS = {"pass": "green", "fail": "red"}


@click.command(name="benchmark", cls=Command, epilog=examples("peer benchmark --out report.md"))
@option("--device", default="auto", metavar="NAME", help="Device to test: cuda:1, mps or cpu.  [default: the GPU]")
@option(
    "--model",
    type=click.Choice(preset_names()),
    metavar="NAME",
    help="Preset to measure.  [default: gpt-125m and gpt-350m]",
)
@option("--out", type=click.File("w", "utf-8", lazy=True), metavar="FILE", help="Also write the report to FILE.")
def command(device: str, model: str | None, out: TextIO | None) -> None:
    """Check that this machine's GPU trains correctly, and measure its speed.

    Gradients, optimizers and the codec are compared with the CPU's. Two local peers then train a small model, each on
    its own GPU if there are two, and must reach the loss that CPUs reach. This takes about ten minutes, and works
    offline.

    The report contains no personal data, and nothing is uploaded. The exit status is 1 if a check fails.
    """
    with loading_torch():
        from peer.lm.benchmark.results import write_report
        from peer.lm.benchmark.runner import choose_gpu, describe_machine, list_checks, run_checks

    backend = choose_gpu(device)
    results = []
    with tempfile.TemporaryDirectory(prefix="peer-benchmark-") as folder:
        for name, result in run_checks(list(list_checks(backend, model)), Path(folder)):
            results.append((name, result))
            status = click.style(f"{result.status:<8}", fg=_COLORS.get(result.status))
            click.echo(f"{status} {name}: {result.detail}", err=True)
    click.echo(report := write_report(describe_machine(backend), results))
    if out is not None:
        out.write(report)
    click.echo('Please share the report, whatever its result, in a new issue of the type "Benchmark report".', err=True)
    if failed := [name for name, result in results if result.status == "fail"]:
        raise click.ClickException(f"do not join a run with this device yet; these checks failed: {', '.join(failed)}")
