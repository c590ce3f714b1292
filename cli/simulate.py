"""peer simulate: run one algorithm on many virtual peers in a single process."""

import os
import sys
from dataclasses import fields
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from peer.errors import ConfigError
from peer.system.progress import loading_torch
from peer.system.signals import Interrupts
from peer.system.units import counted

from .compare import Bar
from .compare import command as compare
from .help import Command, examples, inner_option, model_option, option
from .main import INTERRUPTED

ALGORITHMS = {
    "peerloom": "Asynchronous pairwise gossip averaging with Nesterov momentum, as in `peer join`.",
    "gasloc": "GASLoC as published. Peers average with one or two partners after each round (η = 0.8, γ = 0.7).",
    "diloco": "All-reduce of local updates after each round, with Nesterov momentum (η = 0.7, γ = 0.9).",
    "diloco-4bit": "DiLoCo with updates that are quantized to 4 bits.",
    "diloco-2bit": "DiLoCo with updates that are quantized to 2 bits, and error feedback.",
    "dadam": "Decentralized Adam. Peers average their weights from the start of the round, without momentum.",
    "ddp": "Data-parallel training with an all-reduce of the gradients at every step.",
}
"""Help text for each algorithm.

The names are duplicated from `peer.simulation.config.ALGORITHMS` because that module is slow to import.
"""

GRAPHS = ("one-peer", "two-peer", "ring", "complete")


class Simulate(Command, click.Group):
    """A command group that can also be invoked without a subcommand."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Add the lists of options, algorithms and subcommands to the help text."""
        super().format_options(ctx, formatter)
        with formatter.section("Algorithms"):
            formatter.write_dl(list(ALGORITHMS.items()))
        self.format_commands(ctx, formatter)


@click.group(
    name="simulate",
    cls=Simulate,
    invoke_without_command=True,
    subcommand_metavar="| compare FILE.toml",
    short_help="Run algorithms on virtual peers in one process.",
    epilog=examples(
        "peer simulate",
        "peer simulate --algorithm diloco --peers 16 --rounds 40 --out diloco",
        "peer simulate --sweeps 200 --links links.toml --churn 0.05 --json",
        "peer simulate --init my-model --lora 16 --peers 2 --data mine.jsonl --data yours.jsonl",
        "peer simulate compare grid.toml --out grid",
    ),
)
@option(
    "--algorithm",
    group="Swarm",
    type=click.Choice(list(ALGORITHMS)),
    default="peerloom",
    metavar="NAME",
    show_default=True,
    help="Algorithm to simulate. The choices are listed below.",
)
@option("--peers", type=int, default=8, metavar="N", show_default=True, help="Number of peers.")
@option("--exchanges", type=int, metavar="N", help="Maximum exchanges per round.  [default: set by the run]")
@option("--exchange-rank", type=int, metavar="RANK", help="Rank of the projection, or 0.  [default: set by the run]")
@option("--codec", metavar="modulo|none", help="Codec: 2.5 or 32 bits per weight.  [default: set by the run]")
@option(
    "--sweeps",
    type=float,
    metavar="N",
    help="Give each peer an uplink on which peerloom can exchange the whole model N times.  [default: unlimited]",
)
@option(
    "--graph",
    type=click.Choice(GRAPHS),
    metavar="NAME",
    help=f"Topology of gasloc and dadam: {', '.join(GRAPHS)}.  [default: one-peer]",
)
@model_option("gpt-nano", group="Training")
@option("--run", metavar="FILE", help="Run manifest (TOML) to use instead of a preset.")
@option("--init", metavar="FOLDER|hf:NAME", help="Fine-tune a pretrained model, with the defaults of `peer join`.")
@option("--lora", type=int, metavar="RANK", help="Train LoRA adapters of this rank instead of all weights.")
@option(
    "--data",
    metavar="PATH",
    multiple=True,
    help="Training data: a file, folder or glob of .txt, .jsonl or .parquet files, optionally compressed. Repeat it to "
    "give each peer its own data.  [default: set by the run]",
)
@option(
    "--tokenizer",
    metavar="bytes|gpt2|FILE",
    help="Override the tokenizer of the preset or manifest, for example for a custom model.",
)
@inner_option
@option("--rounds", type=int, metavar="T", help="Number of rounds.  [default: set by the run]")
@option("--epochs", type=float, metavar="N", help="Passes over the data of a fine-tuning run. Replaces --rounds.")
@option(
    "--inner-steps",
    type=int,
    metavar="H",
    help="Inner steps per round, for peers of equal speed.  [default: set by the run]",
)
@option("--round-seconds", type=float, metavar="S", help="Duration of a round. Replaces --inner-steps.")
@option("--seed", type=int, metavar="S", help="Random seed.  [default: set by the run]")
@option(
    "--links",
    group="Environment",
    metavar="FILE",
    help="TOML file of the peers' bandwidths and speeds.  [default: one second per step, unlimited bandwidth]",
)
@option(
    "--churn",
    metavar="RATE|FILE",
    help="Fraction of peers that leave temporarily per round, such as 0.05, or a trace file with one event per line: "
    "seconds, peer, leave or join.  [default: no churn]",
)
@option(
    "--non-iid",
    is_flag=True,
    help="Give each peer a contiguous part of the text instead of a random sample.",
)
@option(
    "--evaluations",
    group="This machine",
    type=int,
    metavar="N",
    help="Number of evaluations, including the final one.  [default: 10, or one per round]",
)
@option("--device", default="auto", metavar="NAME", help="Device to use: auto, cpu, cuda, cuda:1 or mps.")
@option(
    "--out",
    metavar="FOLDER",
    type=click.Path(path_type=Path),
    help="Output folder, which must be new or empty.  [default: simulate-ALGORITHM-SEED]",
)
@option("--json", is_flag=True, help="Print one JSON object instead of the table.")
@click.pass_context
def command(ctx: click.Context, /, **flags: Any) -> None:
    """Simulate a swarm in one process by running the daemon's code on a virtual clock.

    The command prints a table of measurements and writes results.json and plots to the output folder. Results are
    reproducible for a given seed. Ctrl-C stops the simulation after the current round and keeps the results. Press
    Ctrl-C again to stop immediately.
    """
    if ctx.invoked_subcommand is None:
        _simulate(**flags)
        return
    given = [name for name in flags if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE]
    if given:
        flag = f"--{given[0].replace('_', '-')}"
        raise click.UsageError(f"'{flag}' does not apply to '{ctx.invoked_subcommand}'; omit it", ctx)


command.add_command(compare)


def _simulate(device: str, out: Path | None, json: bool, **flags: Any) -> None:
    from rich.console import Console

    with loading_torch():
        from peer.lm.device import choose_device
        from peer.simulation import config, plots, results, runner
        from peer.simulation.runner import Simulation, load_corpora

    experiment = config.experiment(flags["algorithm"], flags["seed"], _table(flags))
    out = _folder(out, f"simulate-{experiment.algorithm}-{experiment.run.seed}")
    runner.check(experiment)
    corpora = load_corpora(experiment)
    simulation = Simulation(experiment, corpora, choose_device(device))
    run = experiment.run
    length = f"{run.tokens:,} tokens" if run.tokens else f"{run.rounds} rounds"
    of_rounds = "" if run.tokens else f"/{run.rounds}"
    total = run.tokens or run.rounds
    auxiliaries = len(experiment.load_links().auxiliaries)
    servers = f" and {counted(auxiliaries, 'auxiliary peer')}" if auxiliaries else ""
    click.echo(f"{experiment.peers} peers{servers}, {experiment.algorithm}, {length}; saving to '{out}'", err=True)
    with simulation, Interrupts(_interrupted) as interrupts, Bar(Console(stderr=True), total) as bar:
        result = simulation.run(
            save=lambda result: results.write(out / results.FILE, result),
            progress=lambda done, loss: bar.show(
                round(simulation.completed * total),
                f"round {done}{of_rounds}" + ("" if loss is None else f", loss {loss:.3f}"),
            ),
            stop=lambda: interrupts.count > 0,
        )
    plots.draw({experiment.label: result.points}, out)
    click.echo(results.to_json(result.outcome) if json else results.measurements(result))
    if not result.outcome.is_complete:
        click.echo(f"interrupted after round {result.outcome.rounds} of a run with {length}", err=True)
        sys.exit(INTERRUPTED)


def _table(flags: dict[str, Any]) -> dict[str, Any]:
    """Convert the options to the table format of an experiment file."""
    from peer.simulation.config import Settings

    deep = {
        "data": {"corpus": flags["data"] or None},
        "inner": {"optimizer": flags["inner"]},
        "exchange": {"per_round": flags["exchanges"], "codec": flags["codec"], "rank": flags["exchange_rank"]},
    }
    given = {name: {key: value for key, value in keys.items() if value is not None} for name, keys in deep.items()}
    return {each.name: flags[each.name] for each in fields(Settings) if flags.get(each.name) is not None} | given


def _folder(out: Path | None, name: str) -> Path:
    """Choose the output folder of a simulation.

    Returns:
        `out` if it is given. Otherwise, the first unused path in the sequence `name`, `name-2`, `name-3` and so on.

    Raises:
        ConfigError: If `out` is an existing folder that is not empty.
    """
    if out is None:
        number = 1
        while os.path.lexists(name if number == 1 else f"{name}-{number}"):
            number += 1
        return Path(name if number == 1 else f"{name}-{number}")
    if out.is_dir() and any(out.iterdir()):
        raise ConfigError(f"folder '{out}' is not empty; specify a new folder with --out")
    return out


def _interrupted(count: int) -> None:
    if count > 1:
        raise KeyboardInterrupt
    # Bypass sys.stderr, which may be in the middle of a write.
    os.write(2, b"stopping after this round; press Ctrl-C again to stop immediately\n")
