"""Shared command line options and utilities for formatting the `--help` output."""

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from peer.errors import ConfigError
from peer.lm.models.configs import preset_names
from peer.lm.optim import INNER_OPTIMIZERS
from peer.system.home import HOME

WIDTH = 100
CONTEXT: dict[str, Any] = {"max_content_width": WIDTH, "help_option_names": ["-h", "--help"]}

SHOWS_ALL = "peer.help_all"
"""The key in `click.Context.meta` that selects the complete help of a `BriefCommand`."""


class Option(click.Option):
    """A command line option that belongs to a group in the --help output.

    Args:
        group: Heading under which this option and the following options are listed.
    """

    def __init__(self, *args: Any, group: str | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.group = group

    def process_value(self, ctx: click.Context, value: Any) -> Any:
        """Validate and convert the option's value.

        Raises:
            ConfigError: If the value is an empty string, which usually indicates an unset shell variable.
        """
        given = value if isinstance(value, (tuple, list)) else (value,)
        refuse_empty(self.opts[0], given)  # Check the string before it is converted to a path.
        return super().process_value(ctx, value)


class Command(click.Command):
    """A command whose --help output lists the options by group, in declaration order."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs["context_settings"] = CONTEXT
        super().__init__(*args, **kwargs)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write each group of options under its heading."""
        groups: dict[str, list[tuple[str, str]]] = {}
        heading = "Options"
        for parameter in self.get_params(ctx):
            record = parameter.get_help_record(ctx) if isinstance(parameter, click.Option) else None
            if record is not None:
                heading = getattr(parameter, "group", "Options") or heading
                groups.setdefault(heading, []).append(record)
        for heading, records in groups.items():
            with formatter.section(heading):
                formatter.write_dl(records)


class BriefCommand(Command):
    """A command whose --help shows what most users need, and whose --help-all shows everything.

    Args:
        brief: The description that --help shows.
        common: The names of the options that --help lists.
    """

    def __init__(self, *args: Any, brief: str, common: Sequence[str], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        text = "Show all options, such as those that define a new run."
        self.params.append(
            Option(["--help-all"], is_flag=True, is_eager=True, expose_value=False, callback=_show_all, help=text)
        )
        by_name = {each.name: each for each in self.params}
        arguments = [each for each in self.params if isinstance(each, click.Argument)]
        options = [by_name[name] for name in (*common, "help_all")]
        self._brief = click.Command(self.name, params=[*arguments, *options], help=brief, add_help_option=False)

    def get_help(self, ctx: click.Context) -> str:
        """Return the brief help, unless the complete one was requested."""
        return super().get_help(ctx) if ctx.meta.get(SHOWS_ALL) else self._brief.get_help(ctx)


def _show_all(context: click.Context, parameter: click.Parameter, is_given: bool) -> None:
    if is_given:
        context.meta[SHOWS_ALL] = True
        click.echo(context.get_help())
        context.exit()


def refuse_empty(name: str, values: Sequence[object]) -> None:
    """Raise `ConfigError` if any value is an empty string."""
    if "" in values:
        raise ConfigError(f"{name} is empty; check for an unset shell variable")


def option[F: Callable[..., Any]](*names: str, **kwargs: Any) -> Callable[[F], F]:
    """Wrap `click.option`, adding a `group` argument that sets the option's heading in the --help output."""
    return click.option(*names, cls=Option, **kwargs)


SETTINGS = {
    "Run": {
        "--run FILE": "Manifest of the run (TOML).",
        "--init FOLDER": "Initial weights: a folder written by transformers, a LoRA adapter, or hf:OWNER/NAME on the "
        "Hugging Face Hub.",
        "--base FOLDER": "The base model of an adapter, if this machine does not find it.",
        "--lora RANK": "Freeze the --init model and train LoRA adapters of this rank, such as 16.",
        "--load-in-4bit": "Quantize the base model of a new LoRA run to 4 bits (QLoRA), so that an 8B model fits a "
        "12 GB GPU. Every peer needs bitsandbytes.",
        "--serve-base/--no-serve-base": "Let the peers of a new LoRA run download its base model from each other.  "
        "[default: on, except for gated and private models on the Hub]",
        f"--inner {'|'.join(INNER_OPTIMIZERS)}": "Inner optimizer used by all peers.  [default: set by the run]",
        "--lr RATE": "Peak learning rate of a new run, such as 2e-4.  [default: depends on the model]",
        "--exchange-rank RANK": "Rank of the basis in which the peers of a new run also exchange whole matrices, or 0 "
        "for none.  [default: a twelfth of the width when pretraining with AdamW, and otherwise 0]",
        "--data SOURCE[@WEIGHT]": "A file, folder or glob of text, JSON, CSV, Parquet or tokens, or "
        "hf:OWNER/NAME[:SUBSET]. May be repeated. To join an existing run, pass a copy of its corpus or your own data. "
        "To select columns, append #COLUMN or #prompt=COLUMN,completion=COLUMN.",
        "--tokens COUNT": "Length of a new run in tokens, such as 5B.  [default: from the preset, up to 4 epochs]",
        "--epochs N": "Length of a new run in passes over the corpus, counted across all peers.",
        "--duration TIME": "Duration of a new run, such as 30min, 8h or 2d. The run ends at the first limit reached.",
        "--peers N": "Wait for N peers before training. With --data, the length of a new run is also multiplied by N.",
        "--invitation-only": "As the organizer, admit only members that you invite with `peer run invite`. To close "
        "a run that has started, pass this to `peer join`.",
        "--checkpoint NAME": "Checkpoint to load: latest, best, replaced, a round or a folder.  [default: latest]",
        "--start-over": "Start from round 0 if no other peer is online, instead of waiting for the swarm's model.",
        "--serve": "Keep serving the model to other peers after the run ends.",
    },
    "Network": {
        "--bootstrap MULTIADDR": "Address of any node in the swarm. May be repeated.",
        "--port N": "Listen on the TCP port N. If possible, forward it on your router; peers can join "
        "through this machine only if it is open.",
        "--listen IP": "Local address to listen on.  [default: all]",
        "--announce HOST[:PORT]": "Public address of this machine, if it cannot be detected or its port is mapped.",
        "--port-mapping/--no-port-mapping": "Ask the router to forward a port (UPnP) if necessary.  [default: on]",
        "--relay/--no-relay": "Relay traffic for peers behind NAT, using up to 25% of the upload limit.  [default: on]",
        "--lan/--no-lan": "Discover peers on the local network, and exempt them from limits.  [default: on]",
    },
    "Limits": {
        "--max-upload RATE": "Upload limit in bit/s, such as 20Mbit or 800kbit.  [default: none]",
        "--max-download RATE": "Download limit in bit/s.  [default: none]",
        "--share FRACTION": "Limit for exchanges, as a fraction of the upload bandwidth.  [default: what is idle]",
        "--max-disk SIZE": "Disk budget for checkpoints. The latest, best and last replaced checkpoints are always "
        "kept.  [default: two full checkpoints and ten copies of the weights; about 9GB for gpt-125m]",
        "--quota SIZE": "Monthly traffic limit, such as 200GB. The peer pauses at this limit.  [default: none]",
        "--hours FROM-TO[,...]": "Train only during these hours (local time), such as 22:00-07:00.  [default: always]",
        "--rounds N": "Leave the swarm after N rounds, without changing the length of the run.",
    },
    "This machine": {
        "--device NAME[,...]": "Device: cpu, cuda, cuda:1 or mps. Batches are split across devices.  [default: auto]",
        "--dtype auto|bf16|fp16|fp32": "Compute precision. Trained weights are always stored in fp32.  [default: auto]",
        "--compile/--no-compile": "Use torch.compile (adds a minute to startup).  [default: on for NVIDIA GPUs]",
        "--yield-gpu/--no-yield-gpu": "Pause while another program, such as a game, uses the GPU.  [default: on]",
        "--home FOLDER": f"Folder that stores the peer's key, checkpoints and log.  [default: {HOME}]",
    },
    "Monitoring": {
        "--web": "Serve the dashboard while training, as `peer web` does.",
        "--metrics [HOST:]PORT": "Serve Prometheus metrics at http://HOST:PORT/metrics.  [default host: 127.0.0.1]",
        "--log tensorboard|wandb[:PROJECT]": "Log metrics to HOME/tensorboard or to Weights & Biases. May be repeated.",
        "--json": "Print events as JSON Lines.",
    },
}
"""Command line options that set a field of `Config`, grouped by their heading in --help.

Each group maps the usage string of an option to its help text.

The values are converted and validated by `Config`.
"""

REPEATABLE = ("--data", "--bootstrap", "--log")
ADDRESSES = ("bootstrap", "port", "listen", "announce", "port_mapping")


def settings[F: Callable[..., Any]](*names: str) -> Callable[[F], F]:
    """Return a decorator that declares the options for the named fields of `Config`.

    If no names are given, all options are declared and grouped under their headings.
    """

    def declare(command: F) -> F:
        for heading, options in reversed(SETTINGS.items()):
            for usage, text in reversed(options.items()):
                flag, _, metavar = usage.partition(" ")
                kind = {"metavar": metavar, "multiple": flag in REPEATABLE} if metavar else {"is_flag": True}
                if not names or flag.partition("/")[0].removeprefix("--").replace("-", "_") in names:
                    command = option(flag, group=None if names else heading, default=None, help=text, **kind)(command)
        return command

    return declare


def model_option[F: Callable[..., Any]](default: str, group: str | None = None) -> Callable[[F], F]:
    """Declare the --model option, which selects the model for a new run."""
    text = f"A preset ({', '.join(preset_names())}), or the transformers config.json of a causal language model."
    return option("--model", group=group, metavar="NAME|FILE", help=f"{text}  [default: {default}]")


def examples(*lines: str) -> str:
    """Format example commands as a help epilog that click does not rewrap."""
    return "\b\nExamples:\n" + "\n".join(f"  {line}" for line in lines)


def _join_link_parts(context: click.Context, parameter: click.Parameter, parts: tuple[str, ...]) -> str | None:
    """Reassemble a join link that was split into several arguments by line breaks."""
    if parts == ("-",) and "TORCHELASTIC_RUN_ID" in os.environ and os.environ.get("RANK") != "0":
        return None  # The ranks share their standard input, and only the first one needs the link.
    if parts == ("-",):  # Other users of this machine can read the arguments of a process.
        parts = (click.prompt("Paste the link", hide_input=True, err=True) if sys.stdin.isatty() else sys.stdin.read(),)
    refuse_empty("the link", parts)
    if file := next(filter(os.path.isfile, parts), None):
        raise click.UsageError(f"'{file}' is a file, not a join link; quote glob patterns: --data '*.txt'", context)
    return "".join(parts) or None


link_argument = click.argument("link", nargs=-1, metavar="[LINK]", callback=_join_link_parts)
home_option = settings("home")
bootstrap_option = settings("bootstrap")
base_option = option(
    "--base",
    type=click.Path(path_type=Path),
    metavar="FOLDER",
    help="The base model of a fine-tuned model, if this machine does not find it.",
)
checkpoint_option = settings("checkpoint")
inner_option = settings("inner")
