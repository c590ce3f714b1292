"""peer service: run this machine's peer or public node as a systemd user service."""

import getpass
import hashlib
import json
import os
import re
import sys
from pathlib import Path

import click

from peer.errors import ConfigError, printable
from peer.system import files
from peer.system.environment import Environment, select_relevant
from peer.system.home import BOOTSTRAP_HOME, HOME, Home

from .help import Command, home_option

UNIT = """\
[Unit]
Description=peerloom: peer {command}
{start_limit}

[Service]
ExecStart={python} -P -m peer.cli {command} --home {home}
EnvironmentFile=%E/systemd/user/{variables}
RestartSec=30s
{policy}
# The peer needs its child processes to save and leave the swarm, which can take minutes.
KillMode=mixed
TimeoutStopSec=5min

[Install]
WantedBy=default.target
"""

VOLUNTEER = {
    "start_limit": "StartLimitIntervalSec=1h\nStartLimitBurst=10",
    "policy": """\
# Restart after a crash, but not after a configuration error.
Restart=on-failure
RestartPreventExitStatus=1 2
Nice=15
CPUWeight=10
IOSchedulingPriority=7
OOMScoreAdjust=500""",
}

PUBLIC_NODE = {
    "start_limit": "StartLimitIntervalSec=0",
    "policy": """\
# A swarm depends on this node, and a start can fail merely because the network is not up yet.
Restart=always
NoNewPrivileges=yes""",
}

LINGERING_USERS = Path("/var/lib/systemd/linger")


@click.command(name="service", cls=Command, short_help="Keep this machine's peer or public node running with systemd.")
@home_option
def command(home: str | None) -> None:
    """Write a systemd user unit that runs this machine's peer or public node.

    Run `peer join`, `peer auxiliary` or `peer bootstrap` once before using this command. The service repeats that
    command with the link, the options and the environment variables that are saved in the home directory, and restarts
    it after a crash. Tokens and passwords are not saved there, so they are taken from this command's environment. A
    peer that trains runs at low priority. Use systemctl to start, inspect and stop the service.
    """
    homes = [Home(home)] if home else [Home(HOME), Home(BOOTSTRAP_HOME)]
    owner = next(filter(_find_command, homes), None)
    if owner is None and homes[0].is_library:
        raise ConfigError(
            f"home '{homes[0].path}' belongs to a training script, which peer join cannot run; write a systemd unit "
            "that starts the script itself, or select another home with --home"
        )
    if owner is None:
        raise ConfigError(
            f"nothing has run in home '{homes[0].path}' yet; first run peer join, peer auxiliary or peer bootstrap "
            "once, or select a home with --home"
        )
    name = _find_command(owner)
    variables = _choose_variables(owner)
    unit = _write_unit(owner, name, variables)
    click.echo(f"Wrote '{unit.with_suffix('.env')}', which only you can read, with: {' '.join(variables) or 'nothing'}")
    click.echo(f"Wrote '{unit}'. Stop `peer {name}` if it is running, then start the service:")
    _explain_unit(unit.name, is_public=name != "join")


def _find_command(home: Home) -> str:
    """Return the command that has used a home, or an empty string if none has, as in the home of a script."""
    # Unlike `Path.exists`, `os.path.exists` does not raise an exception if the folder is inaccessible.
    traces = {"bootstrap": home.address, "auxiliary": home.link}
    if not home.is_library:
        traces["join"] = home.manifest
    return next((name for name, path in traces.items() if os.path.exists(path)), "")


def _choose_variables(home: Home) -> dict[str, str]:
    """Return the environment of the home's last start with today's secrets, or else that of this command."""
    variables = select_relevant(os.environ)
    if (recorded := Environment.load(home)) is not None:
        secrets = {*recorded.secrets, *Environment.of(os.environ).secrets}
        variables = recorded.variables | {name: value for name, value in variables.items() if name in secrets}
        if missing := sorted(secrets - variables.keys()):
            advice = "export the secret values, and run this command again"
            click.echo(
                f"Warning: the last start had {printable(', '.join(missing))}, but the service will not; {advice}."
            )
    if invalid := [name for name, value in variables.items() if re.search("[\ud800-\udfff]", value)]:
        raise ConfigError(f"systemd cannot pass on {invalid[0]}, whose value is not UTF-8; start the peer without it")
    return dict(sorted(variables.items()))


def _write_unit(home: Home, name: str, variables: dict[str, str]) -> Path:
    folder = home.path.resolve()
    suffix = f"-{hashlib.sha256(bytes(folder)).hexdigest()[:6]}" if home.option else ""
    if home.path == BOOTSTRAP_HOME.expanduser():
        suffix = "-bootstrap"
    units = Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config").expanduser() / "systemd" / "user"
    unit = units / f"peerloom{suffix}.service"
    kind = VOLUNTEER if name == "join" else PUBLIC_NODE
    file = unit.with_suffix(".env")
    text = UNIT.format(
        python=_quote(sys.executable), command=name, home=_quote(str(folder)), variables=file.name, **kind
    )
    assignments = "".join(f"{key}={_quote_value(value)}\n" for key, value in variables.items())
    try:
        units.mkdir(parents=True, exist_ok=True)
        # Unlike those in this file, the variables in a unit can be read by all users.
        files.write_atomically(file, assignments.encode(), private=True)
        files.write_atomically(unit, text.encode())
    except OSError as error:
        raise ConfigError(f"cannot write '{unit}': {files.disk_error_advice(error, units)}") from error
    return unit


def _explain_unit(unit: str, is_public: bool) -> None:
    user = getpass.getuser()
    linger = "" if (LINGERING_USERS / user).exists() else f"sudo loginctl enable-linger {user}"
    if linger and is_public:
        click.echo(f"  {linger}   # without this, the node stops at logout and does not return after a reboot")
    if "XDG_RUNTIME_DIR" not in os.environ:  # systemctl needs it, and `su` does not set it.
        click.echo(f"  export XDG_RUNTIME_DIR=/run/user/{os.getuid()}")
    click.echo(f"  systemctl --user enable --now {unit}")
    click.echo(f"Follow its output:  journalctl --user -f -u {unit}")
    if linger and not is_public:
        click.echo(f"Run without login:  {linger}")
    click.echo(f"Stop and disable:   systemctl --user disable --now {unit}")
    if is_public and os.geteuid() == 0:
        click.echo("Warning: this node would run as root, although it needs no privileges. Prefer an ordinary user.")


def _quote_value(value: str) -> str:
    """Quote a value for an environment file, which has the double quotes of a shell."""
    return '"' + re.sub(r'(["\\`$])', r"\\\1", value) + '"'


def _quote(argument: str) -> str:
    """Quote a command line argument for a systemd unit file.

    The argument is escaped as a JSON string. The characters % and $ are also escaped, because systemd would expand
    them.
    """
    return json.dumps(argument, ensure_ascii=False).replace("%", "%%").replace("$", "$$")
