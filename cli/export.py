"""peer export: export the model in transformers format."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import click

from peer.daemon.config import Config
from peer.net.join_link import PREFIX
from peer.storage.home import HOME, Home
from peer.system.progress import activity
from peer.system.signals import Interrupts, interrupt_main_thread

from .help import Command, bootstrap_option, checkpoint_option, examples, home_option, link_argument, option


@click.command(
    name="export",
    cls=Command,
    short_help="Export the model in transformers format.",
    epilog=examples(
        "peer export my-model",
        "peer export my-model --checkpoint best --home ~/second-peer",
        "peer export our-model peerloom:3vQB7B6MrGQZaxCuFg4oh...",
        "peer export our-model --swarm 8",
    ),
)
@click.argument("out", type=click.Path(path_type=Path))
@link_argument
@home_option
@checkpoint_option
@option("--merge", is_flag=True, help="For a LoRA run, write the complete model instead of the adapter.")
@option(
    "--swarm",
    "count",
    group="From the swarm",
    type=click.IntRange(1, 64),
    metavar="K",
    help="Download the weights of the K fastest peers and export their average. No daemon is needed.  "
    "[default with LINK: 1]",
)
@bootstrap_option
@activity("exporting")
def command(out: Path, checkpoint: str | None, count: int | None, merge: bool, **flags: Any) -> None:
    """Export a model in transformers format to the new folder OUT.

    By default, a checkpoint of the local peer is exported. If a join link (LINK) is given, the model is instead
    downloaded from the peers of the corresponding run.

    The output folder contains the weights, configuration and tokenizer in transformers format, as well as a model card
    and the run's manifest. The daemon does not need to be stopped. To download from a closed run, use --home to select
    the home folder of an invited peer.
    """
    if flags["link"]:
        count = count or 1
    if checkpoint and count:
        raise click.UsageError("--checkpoint cannot be combined with LINK or --swarm.")
    if str(out).startswith(PREFIX):
        raise click.UsageError("Specify the output folder before the link: peer export OUT LINK.")
    if flags["bootstrap"] and not count:
        raise click.UsageError("--bootstrap only applies to downloads; add --swarm K.")
    click.get_current_context().with_resource(Interrupts(interrupt_main_thread))
    config, home = _settings(flags)
    from peer.lm import export  # Imported lazily because torch is slow to load.
    from peer.lm.manifest import Manifest

    export.check_free(out)
    if flags["link"] and config.link:
        folder = click.get_current_context().with_resource(tempfile.TemporaryDirectory(prefix="peer-link-"))
        run = export.download_run(config.link, config, Path(folder))
    else:
        run = Manifest.load(Home(config.home).manifest)
    if count is None:
        found = export.checkpoint_weights(Home(config.home), run, checkpoint)
    else:
        found = export.swarm_weights(run, count, config, home)
    if run.lora and (merge or (count and not run.lora.base)):
        export.download_base(run, config, home)
    export.write_model(found, run, out, merge)
    click.echo(f"Wrote '{out}': run {run.name} at {found}.")
    click.echo("Load the adapter (requires peft and the base model):" if run.lora and not merge else "Load it with:")
    click.echo("  from transformers import AutoModelForCausalLM, AutoTokenizer")
    click.echo(f"  model = AutoModelForCausalLM.from_pretrained({str(out)!r})")
    click.echo(f"  tokenizer = AutoTokenizer.from_pretrained({str(out)!r})")


def _settings(flags: dict[str, Any]) -> tuple[Config, Home | None]:
    """Load the export settings and locate the peer's home folder.

    Returns:
        A tuple of the export settings and the home folder. The folder is None if a join link is given without --home.

    Raises:
        ConfigError: If an option is invalid, or if no link is given and the home directory has never been used for
            training.
    """
    home = Home(Path(flags["home"])) if flags["home"] else None
    if flags["link"]:
        if home and not home.path.is_dir():
            raise click.UsageError(f"Home '{home.path}' does not exist; use an invited peer's home, or omit --home.")
        return Config.of({"model": "", "link": flags["link"], "bootstrap": flags["bootstrap"]}), home
    home = (home or Home(HOME)).or_demo()
    home.check_trained(", or export from a join link")
    return Config.load({"home": str(home.path), "bootstrap": flags["bootstrap"]}), home
