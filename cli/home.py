"""Commands that inspect or control a local peer: status, pause, resume and web."""

import json
import math
import time
from dataclasses import asdict

import click

from peer.monitoring.dashboard.overview import headline, lines, network_lines
from peer.monitoring.status import read_status
from peer.net.join_link import JoinLink
from peer.replica.checkpoints import checkpoint_list, retention
from peer.replica.checkpoints.checkpoint_list import CheckpointEntry
from peer.system.home import BOOTSTRAP_HOME, HOME, Home
from peer.system.units import align, counted, duration, quantity, size

from .help import Command, home_option, link_argument, option

COLUMNS = ("round", "age", "validation loss", "kept as", "count", "size", "folder")


@click.command(name="status", cls=Command)
@home_option
@option("--json", "as_json", is_flag=True, help="Print the status as a JSON object.")
@option("--checkpoints", is_flag=True, help="List the checkpoints instead, newest first.")
def status_command(home: str | None, as_json: bool, checkpoints: bool) -> None:
    """Show the round, loss, exchanges and traffic of the local peer.

    The status is read from the peer's event log, so this command also works for a stopped peer and shows why it
    stopped. The --checkpoint option of other commands accepts any round or folder that --checkpoints lists.
    """
    if checkpoints and as_json:
        raise click.UsageError("Specify either --checkpoints or --json, but not both.")
    if checkpoints:
        _list_checkpoints(_used_home(home))
        return
    owner = Home(home or HOME)
    if home is None and owner.holder() is None and Home(BOOTSTRAP_HOME).read_address():
        owner = Home(BOOTSTRAP_HOME)
    owner.check_format()
    found = read_status(owner)
    if as_json:
        click.echo(json.dumps(asdict(found)))
        return
    rows = [*lines(found), *network_lines(found)]
    if found.running and found.link:
        rows.append(("join with", found.invitation))
    click.echo(headline(found))
    for label, text in rows:
        click.echo(f"  {label:<13} {text}")


@click.command(name="pause", cls=Command)
@home_option
def pause_command(home: str | None) -> None:
    """Pause this machine's peer until `peer resume`.

    The peer saves a checkpoint and leaves the swarm, but keeps running. The pause persists across restarts.
    """
    owner = _used_home(home)
    owner.pause()
    click.echo(f"Paused. To continue training, run: peer resume{owner.option}")


@click.command(name="resume", cls=Command)
@home_option
def resume_command(home: str | None) -> None:
    """Resume a peer that was paused with `peer pause`.

    The peer catches up with the swarm and continues training. However, it remains paused outside the time windows set
    by --hours, when its --quota is exhausted, or while another program is using its GPU.
    """
    owner = _used_home(home)
    click.echo("Resumed." if owner.resume() else "The peer was not paused.")
    if not owner.is_running:
        click.echo(f"The peer is not running; {owner.start_advice}")


@click.command(name="web", cls=Command)
@link_argument
@home_option
@option("--host", default="127.0.0.1", show_default=True, metavar="HOST", help="Local address to listen on.")
@option("--port", type=click.IntRange(0, 65535), metavar="N", help="TCP port.  [default: 7780, or any free port]")
def web_command(link: str | None, home: str | None, host: str, port: int | None) -> None:
    """Serve a live dashboard of this machine's peer, or of a whole run.

    With a join link, the dashboard shows the run as reported by its peers, and no home folder is required. Ctrl-C stops
    the dashboard, not the peer. With --host 0.0.0.0, other machines can access the dashboard at the printed URL, which
    contains a secret token.
    """
    if link and home:
        raise click.UsageError("Specify either LINK or --home, but not both.")
    from peer.lm.daemon.config import Config
    from peer.monitoring.dashboard.server import serve_home, serve_run

    if link:
        serve_run(JoinLink.parse(link), host, port)
    else:
        serve_home(Home(home or HOME), host, port, Config.load({"home": home}).listen)


def _list_checkpoints(owner: Home) -> None:
    found = checkpoint_list.entries(owner.path)
    managed, best = [entry for entry in found if entry.managed], retention.current_best(found)
    plan = dict(zip(managed, retention.plan_retention(managed, math.inf), strict=True))
    rows = [COLUMNS]
    for entry in found:
        why = (", ".join(plan[entry]) or "history") if entry.managed else "pinned"
        age = duration(max(0.0, time.time() - entry.time))
        loss = _format_loss(entry, best)
        rows.append((str(entry.round), age, loss, why, quantity(entry.tokens), size(entry.size_bytes), entry.path.name))
    if found:
        click.echo("\n".join(align(rows)))
    total = size(sum(entry.size_bytes for entry in found))
    click.echo(f"{counted(len(found), 'checkpoint')}, {total}, in '{owner.checkpoints}'.")
    for path in checkpoint_list.unreadable_paths(owner.path):
        click.echo(f"'{path}' is damaged or from another version of peerloom; delete it if you do not need it.")
    if best is not None and not owner.is_library:
        click.echo(f"Export the best checkpoint with: peer export best-model --checkpoint best{owner.option}")


def _format_loss(entry: CheckpointEntry, best: CheckpointEntry | None) -> str:
    if entry.validation is None:
        return "-"
    text = f"{entry.validation.loss:.4f}"
    if not entry.measured:
        text += f" at round {entry.validation.round}"
    if best and best.validation and best.validation.dataset != entry.validation.dataset:
        text += " (other data)"
    return text


def _used_home(path: str | None) -> Home:
    """Open the home directory of an existing peer.

    Raises:
        ConfigError: If no peer has ever been started with this home directory.
    """
    home = Home(path or HOME)
    home.check_format()
    if not home.is_running:  # A new peer may still be downloading its run.
        home.check_trained()
    return home
