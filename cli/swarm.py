"""peer swarm: train one model with several local peers."""

import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from pydantic_core import to_json
from rich.console import Console
from rich.table import Table

from peer.lm.daemon.config import Config
from peer.system.progress import activity, loading_torch
from peer.system.signals import Interrupts, interrupt_main_thread
from peer.system.units import counted, size

from .generate import CONTROLS
from .help import Command, examples, model_option, option, settings

if TYPE_CHECKING:
    from peer.lm.daemon.local_swarm import LocalPeer, LocalSwarmReport

PROMPT, SAMPLE_TOKENS, TEMPERATURE = "The", 200, 0.5
NEXT_STEPS = """
Next, try:
  peer swarm --home demo            # repeat this run, and keep its checkpoints
  peer doctor                       # check this machine and its GPU
  peer join --model gpt-10m --web   # start a real run, with a dashboard and a join link for others"""


@click.command(name="swarm", cls=Command, epilog=examples("peer swarm", "peer swarm --run our-run.toml --rounds 2"))
@option("--peers", type=int, default=3, metavar="N", show_default=True, help="Number of daemons.")
@model_option("a byte-level demo model")
@settings("run", "init", "data")
@option("--rounds", type=int, metavar="N", help="Number of rounds.  [default: set by the run]")
@option("--home", metavar="FOLDER", help="New folder for the homes of all peers.  [default: a temporary folder]")
@option("--device", default="auto", metavar="NAME", help="Device for all peers: auto, cpu, cuda, cuda:1 or mps.")
@option("--json", is_flag=True, help="Print the validation losses and the divergence as one JSON object.")
@activity("preparing the swarm")
def command(peers: int, model: str | None, home: str | None, json: bool, **flags: Any) -> None:
    """Train one model with several daemons on this machine, and print the results.

    A bootstrap node and the peers run as separate processes and use the same protocol as they would over the internet.
    Preset models are trained on the text corpus bundled with peerloom. Progress is printed to standard error, and
    Ctrl-C stops training early. The exit status is 0 if every daemon completed all rounds.
    """
    config = Config.of(flags)
    with loading_torch():
        from peer.lm.daemon.local_swarm import run_swarm, swarm_manifest

    run = swarm_manifest(model or "", peers, config.rounds, config.data, file=config.run, init=config.init)
    with Interrupts(interrupt_main_thread), ExitStack() as stack:
        if home is None:
            home = tempfile.mkdtemp(prefix="peer-swarm-")
            stack.callback(shutil.rmtree, home, ignore_errors=True)
        click.echo(f"training {run.name} with {counted(peers, 'peer')} in {home}", err=True)
        report = run_swarm(run, peers, Path(home).absolute(), init=config.init, device=config.device)
        if report.failures:
            stack.pop_all()  # Skip the cleanup so that the logs are kept.
        if json:
            click.echo(to_json(report.assessment, inf_nan_mode="null"))
        else:
            Console().print(results_table(report))
        if not report.successful:
            raise click.ClickException("\n".join(["some peers did not complete all rounds", *report.failures]))
        if not json:
            click.echo(f"\nText sampled from the model:\n  {sample_text(report.peers[0])}\n{NEXT_STEPS}")


def results_table(report: LocalSwarmReport) -> Table:
    """Return the table of results."""
    losses = report.assessment
    table = Table("", "rounds", "validation loss", "exchanges", "failed", "sent", box=None, pad_edge=False)
    table.add_row("untrained", "0", _loss(losses.start))
    for peer, loss in zip(report.peers, losses.peers, strict=True):
        status = peer.status
        cells = (peer.name, status.round, _loss(loss), status.exchanges, status.failed, size(status.bytes_sent))
        table.add_row(*map(str, cells))
    table.add_row("averaged", "", _loss(losses.average))
    if losses.divergence is not None:
        table.caption = f"divergence of the peers' weights: {losses.divergence:.2%}"
    return table


@activity("generating a sample")
def sample_text(peer: LocalPeer) -> str:
    """Return one line of text generated from a peer's latest checkpoint."""
    from peer.lm.export.loading import load_model
    from peer.lm.models.generation import generate_text

    loaded = load_model(peer.home.path)
    loaded.tokenizer.chat = None
    context = loaded.run.data.sequence_length
    pieces = generate_text(loaded.model, loaded.tokenizer, PROMPT, context, SAMPLE_TOKENS, TEMPERATURE)
    return " ".join(CONTROLS.sub("", PROMPT + "".join(pieces)).split())


def _loss(loss: float | None) -> str:
    return "-" if loss is None else f"{loss:.3f}"
