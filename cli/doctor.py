"""peer doctor: diagnose problems with this machine, its network and the swarm."""

import json
import sys
from dataclasses import asdict
from typing import Any

import click

from peer import __version__
from peer.errors import printable
from peer.lm.daemon.config import MODEL, Config
from peer.system.progress import loading_torch

from .help import (
    ADDRESSES,
    Command,
    link_argument,
    model_option,
    option,
    settings,
)

_COLORS = {"ok": "green", "warning": "yellow", "error": "red"}


@click.command(name="doctor", cls=Command)
@link_argument
@model_option(MODEL)
@settings("run", *ADDRESSES, "device", "home")
@option("--json", "as_json", is_flag=True, help="Print the findings as a JSON object.")
def command(as_json: bool, **flags: Any) -> None:
    """Diagnose problems with this machine, its network and the swarm.

    The GPU, the disk and the RAM are checked. If LINK, --bootstrap or a previously used home folder identifies a swarm,
    the command also checks the DHT, the clock, the run, and both inbound and outbound connections. LINK and the options
    have the same meaning as for `peer join`.

    This command is read-only and is safe to use while a peer is running. The exit status is 1 if a problem would
    prevent a peer from participating.
    """
    config = Config.load(flags)
    with loading_torch():
        from peer.lm.daemon.diagnostics import Finding, diagnose

    findings: list[Finding] = []

    def report(finding: Finding) -> None:
        findings.append(finding)
        if not as_json:
            level = click.style(f"{finding.level:<8}", fg=_COLORS[finding.level])
            click.echo(f"{level} {finding.check:<14} {printable(finding.detail, None)}")

    diagnose(config, report)
    if as_json:
        click.echo(json.dumps({"version": __version__, "findings": [asdict(each) for each in findings]}))
    sys.exit(1 if any(each.level == "error" for each in findings) else 0)
