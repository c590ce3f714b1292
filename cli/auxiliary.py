"""peer auxiliary: carry a run's averaging on a server with a public address."""

import sys
from functools import partial
from typing import Any

import click

from peer.system.cpu import use_one_arena
from peer.system.progress import activity, loading_torch
from peer.system.signals import exit_process

from .help import Command, examples, link_argument, settings
from .join import Printer
from .main import print_messages
from .saved_options import forget_option, load_node_config, save_node_config

SAVED = ("port", "listen", "max_upload", "max_download", "max_disk", "quota")


@click.command(
    name="auxiliary",
    cls=Command,
    short_help="Speed up a run from a server with a fast connection.",
    epilog=examples("peer auxiliary peerloom:3vQB7B6MrGQZaxCuFg4oh... --quota 20TB"),
)
@link_argument
@settings(*SAVED, "home", "web", "metrics", "json")
@forget_option((*SAVED, "metrics"), "quota")
@activity("preparing to average")
def command(**flags: Any) -> None:
    """Run an auxiliary peer, which averages with all members but does not train, until interrupted.

    LINK is printed by the organizer's `peer run appoint`, and contains this server's address and port. The server
    needs no GPU, no data and no model code. It is also the run's bootstrap node and relay, keeps the model while all
    members are offline, and serves it after the run has ended. If its connection is slower than 1 Gbit/s, set
    --max-upload. Set --port only if a router forwards the link's port to another one. The link and the options
    are saved for the next start, and `peer service` keeps the peer running.
    """
    config = load_node_config(flags, {})
    if config.link is None:
        raise click.UsageError("Specify the LINK that the organizer gets from: peer run appoint THIS-SERVER'S-ADDRESS")
    printer = Printer(sys.stdout)
    print_messages(Printer(sys.stderr).print if config.json else printer.print)
    use_one_arena()
    with loading_torch():
        from peer.lm.daemon.auxiliary import main

    stop = main(
        config.link, config, printer.json if config.json else printer.event, partial(save_node_config, config, flags)
    )
    exit_process(0 if stop is None or stop.saved else 1)
