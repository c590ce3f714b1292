"""peer service: run this machine's peer as a systemd user service."""

from __future__ import annotations

import hashlib
import json
import os
import sys
from pathlib import Path

import click

from peer.errors import ConfigError
from peer.system import files
from peer.system.home import HOME, Home

from .help import Command, home_option

UNIT = """\
[Unit]
Description=peerloom peer
StartLimitIntervalSec=1h
StartLimitBurst=10

[Service]
ExecStart={python} -P -m peer.cli join --home {home}
# Restart after a crash, but not after a configuration error.
Restart=on-failure
RestartSec=30s
RestartPreventExitStatus=1 2
# The peer needs its child processes to save and leave the swarm, which can take minutes.
KillMode=mixed
TimeoutStopSec=5min
Nice=15
CPUWeight=10
IOSchedulingPriority=7
OOMScoreAdjust=500

[Install]
WantedBy=default.target
"""


@click.command(name="service", cls=Command)
@home_option
def command(home: str | None) -> None:
    """Write a systemd user unit that runs this machine's peer.

    Run `peer join` at least once before using this command, because the service resumes the run and reuses the options
    that are saved in the home directory. The peer runs at low priority and is restarted after a crash. Use systemctl to
    start, inspect and stop the service.
    """
    owner = Home(home or HOME)
    owner.check_trained()
    folder = owner.path.resolve()
    suffix = f"-{hashlib.sha256(bytes(folder)).hexdigest()[:6]}" if owner.option else ""
    units = Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config").expanduser() / "systemd" / "user"
    unit = units / f"peerloom{suffix}.service"
    try:
        units.mkdir(parents=True, exist_ok=True)
        files.write_atomically(unit, UNIT.format(python=_quote(sys.executable), home=_quote(str(folder))).encode())
    except OSError as error:
        raise ConfigError(f"cannot write '{unit}': {files.disk_error_advice(error, units)}") from error
    click.echo(f"Wrote '{unit}'. Stop the peer if it is running, then start the service now and at every login:")
    click.echo(f"  systemctl --user enable --now {unit.name}")
    click.echo(f"Follow its output:  journalctl --user -f -u {unit.name}")
    click.echo("Run after logout:   loginctl enable-linger")
    click.echo(f"Stop and disable:   systemctl --user disable --now {unit.name}")


def _quote(argument: str) -> str:
    """Quote a command line argument for a systemd unit file.

    The argument is escaped as a JSON string. The characters % and $ are also escaped, because systemd would expand
    them.
    """
    return json.dumps(argument, ensure_ascii=False).replace("%", "%%").replace("$", "$$")
