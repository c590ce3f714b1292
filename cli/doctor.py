"""peer doctor: diagnose problems with this machine, its network and the swarm."""

from __future__ import annotations

import sys
from typing import Any

import click

from peer.daemon.config import MODEL, Config
from peer.errors import printable

from .help import (
    ADDRESSES,
    Command,
    link_argument,
    model_option,
    settings,
)

_COLORS = {"ok": "green", "warning": "yellow", "error": "red"}


@click.command(name="doctor", cls=Command)
@link_argument
@model_option(MODEL)
@settings("run", *ADDRESSES, "device", "home")
def command(**flags: Any) -> None:
    """Diagnose problems with this machine, its network and the swarm.

    The GPU and the disk are always checked. If LINK, --bootstrap or a previously used home folder identifies a swarm,
    the command also checks the DHT, the clock, the run, and both inbound and outbound connections. LINK and the options
    have the same meaning as for `peer join`.

    This command is read-only and is safe to use while a peer is running. The exit status is 1 if a problem would
    prevent a peer from participating.
    """
    config = Config.load(flags)
    from peer.daemon.diagnostics import Finding, diagnose  # Imported lazily because torch is slow to load.

    levels = set()

    def report(finding: Finding) -> None:
        levels.add(finding.level)
        level = click.style(f"{finding.level:<8}", fg=_COLORS[finding.level])
        click.echo(f"{level} {finding.check:<14} {printable(finding.detail, None)}")

    diagnose(config, report)
    sys.exit(1 if "error" in levels else 0)
