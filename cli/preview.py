"""peer preview: show training examples without training."""

import tempfile
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from peer.lm.daemon.config import MODEL, Config
from peer.system.progress import activity, loading_torch
from peer.system.signals import Interrupts, interrupt_main_thread

from .help import Command, examples, model_option, option, settings

DEFAULT_EXAMPLES = 5


@click.command(
    name="preview",
    cls=Command,
    short_help="Show training examples without training.",
    epilog=examples(
        "peer preview --init hf:HuggingFaceTB/SmolLM2-135M-Instruct --lora 16 --data chats.jsonl",
        "peer preview --data 'tickets.csv#prompt=subject+body,completion=reply' --examples 20",
    ),
)
@model_option(MODEL)
@settings("run", "init", "base", "lora", "data", "home")
@option(
    "--examples",
    "count",
    type=click.IntRange(1, 10_000),
    default=DEFAULT_EXAMPLES,
    metavar="N",
    help=f"Number of examples to show from each source.  [default: {DEFAULT_EXAMPLES}]",
)
@activity("reading the data")
def command(count: int, **flags: Any) -> None:
    """Show the first examples of the training data as the model sees them, with the trained tokens marked.

    The options are those of `peer join`. Without --run, --model or --init, the run in the home folder is used. The data
    is read and checked as for training, and files that are left out, ignored columns and skipped rows are reported.
    The model's weights are not downloaded, and no run is created.
    """
    context = click.get_current_context()
    context.with_resource(Interrupts(interrupt_main_thread))
    config = Config.load(flags)
    with loading_torch(is_announced=False):
        from peer.lm.daemon.run_choice import choose_run
        from peer.lm.daemon.run_data import describe_files, select_data, with_planned_batch
        from peer.lm.data.loader import SourceLoader
        from peer.lm.data.preview import describe_example
        from peer.lm.data.sampler import heldout_batches
        from peer.lm.fine_tuning import plan_fine_tuning

    if config.init and not flags["run"]:
        run = plan_fine_tuning(config.init, config.model, config.lora, base=config.base)
        run = replace(run, init_hash="unknown")  # Any checksum marks the run as pretrained.
        config = replace(config, run=None)
    else:
        run = choose_run(config)
    tokenizer = run.load_tokenizer()
    data = select_data(config, run)
    for heading, names in zip(("Files", "Left out"), describe_files(data.train), strict=True):
        if names:
            click.echo(f"{heading}: {names}\n")
    cache = Path(context.with_resource(tempfile.TemporaryDirectory(prefix="peer-preview-")))
    length = with_planned_batch(config, run, data, cache).data.sequence_length
    loader = SourceLoader(tokenizer, length, run.shards, run.seed, cache, logs_example=False)
    with closing(loader.open(data.train)) as reader:
        heldout_batches(reader.heldout(length + 1, length + 1), length, 1, 1)
    for source in data.train:
        for number, tokens in enumerate(loader.examples(source, count), start=1):
            click.echo(f"Example {number} of '{source}' has {describe_example(tokens, tokenizer)}\n")
