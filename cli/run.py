"""peer run: create a run, and manage its access list."""

from __future__ import annotations

import logging
import os
import shlex
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

import click

from peer.config.daemon import MODEL, Config
from peer.errors import ConfigError, Unreachable
from peer.models import configs
from peer.storage.home import HOME, Home
from peer.units import counted

from .help import WIDTH, Command, examples, option
from .pause import named

logger = logging.getLogger("peer")


if TYPE_CHECKING:
    from peer.config.run import Manifest
    from peer.core.peer_selection import Member
    from peer.membership.access_list import AccessList

_HOME = f"Data directory with the organizer's key.  [default: {HOME}]"


def _options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Declare the options that name a run and its bootstrap nodes."""
    for declare in (
        option(
            "--bootstrap",
            multiple=True,
            metavar="MULTIADDR",
            help="Address of a node of the swarm.  [default: those known in the home]",
        ),
        option("--run", metavar="FILE", help="Manifest of the run.  [default: the home's]"),
        option("--home", metavar="FOLDER", help=_HOME),
    ):
        command = declare(command)
    return command


@click.group(
    name="run",
    short_help="Create a run, and manage its access list.",
    context_settings={"max_content_width": WIDTH},
    epilog=examples(
        "peer run new our-run.toml --model gpt-125m",
        "peer run new our-run.toml --closed",
        "peer run invite hh7sxabtq3kzn5c2vw4yjd6m7pe3rua2",
    ),
)
def command() -> None:
    """Create a run, and decide which peers may take part."""


@command.command(
    name="new",
    cls=Command,
    short_help="Write the manifest of a new run.",
    epilog=examples(
        "peer run new our-run.toml --model gpt-125m --data hf:allenai/c4:en", "peer run new b.toml --run a.toml"
    ),
)
@click.argument("file", type=click.Path(path_type=Path))
@option(
    "--model",
    metavar="NAME|FILE",
    help=f"A preset ({', '.join(configs.preset_names())}), or the path of a transformers config.json.  "
    f"[default: {MODEL}]",
)
@option("--inner", metavar="adamw|lordo|muon", help="Inner optimizer.  [default: the preset's]")
@option("--init", metavar="FOLDER", help="Initial weights, as for peer join.")
@option("--run", metavar="FILE", help="Manifest to start from, instead of a preset.")
@option("--data", multiple=True, metavar="SOURCE[@WEIGHT]", help="Corpus of all peers, as for peer join.")
@option("--name", metavar="NAME", help="Name of the run.  [default: the model's]")
@option("--closed", is_flag=True, help="Admit only peers that you invite.")
@option("--bootstrap", multiple=True, metavar="MULTIADDR", help="Address of a node of the swarm, for the join link.")
@option("--home", metavar="FOLDER", help=_HOME)
def new(file: Path, data: tuple[str, ...], name: str | None, closed: bool, **flags: Any) -> None:
    """Write the manifest of a new run to FILE, with your key as that of its organizer.

    With it you can invite and block peers.
    """
    config = Config.load(flags)
    from peer.config.join_link import JoinLink
    from peer.config.run import Manifest
    from peer.data.source import parse
    from peer.data.token_files import find_paths
    from peer.membership.access_list import create_run

    run = Manifest.choose(config.run, config.model, config.inner, config.init)
    run = replace(run, name=name or run.name, data=replace(run.data, corpus=data or run.data.corpus))
    home = Home(config.home)
    with _new_file(file) as text:
        run = create_run(home, run, closed or run.closed)
        text.write(run.to_toml())
    access = "only for peers that you invite" if run.closed else "open to all peers but those you block"
    click.echo(f"Wrote '{file}': run {run.run_id} ({run.name}), {access}.")
    for source in parse(run.data.corpus):
        if source.local:
            try:
                find_paths(source.where)
            except ConfigError as error:
                logger.warning(f"{error}; or have it there before a peer starts")
    click.echo(f"Your organizer's key is '{home.organizer_key}'; keep a copy, and keep it secret.")
    where = "".join(f" --bootstrap {address}" for address in config.bootstrap)
    click.echo(f"Start it:   peer join --run {file}{where}{named(flags['home'])}")
    if config.bootstrap:
        click.echo(f"Others:     peer join {JoinLink.to(run.run_id, run.organizer, config.bootstrap)}")
    else:
        click.echo("That prints the join link for other peers.")


@contextmanager
def _new_file(path: Path) -> Iterator[TextIO]:
    """Create a file, which must not exist; it is removed again if the body fails."""
    try:
        with path.open("x", encoding="utf-8") as file, ExitStack() as undo:
            undo.callback(path.unlink)
            yield file
            file.flush()
            undo.pop_all()
    except FileExistsError as error:
        raise ConfigError(f"'{path}' exists already; give the name of a new file") from error
    except OSError as error:
        raise ConfigError(f"cannot write '{path}': {error.strerror}; give the name of another file") from error


_new_list = option(
    "--new-list",
    is_flag=True,
    help="Start a new access list, if no peer has the old one any more.",
)


@command.command(name="invite", cls=Command, short_help="Admit peers.")
@click.argument("peers", nargs=-1, required=True, metavar="PEER-ID...")
@_new_list
@_options
def invite(peers: tuple[str, ...], new_list: bool, **flags: Any) -> None:
    """Admit peers to a closed run, or unblock them in an open one.

    `peer id` prints the id of a peer on its machine.
    """
    _change(flags, peers, True, new_list)


@command.command(name="block", cls=Command, short_help="Exclude peers.")
@click.argument("peers", nargs=-1, required=True, metavar="PEER-ID...")
@_new_list
@_options
def block(peers: tuple[str, ...], new_list: bool, **flags: Any) -> None:
    """Exclude peers: within a minute the others refuse them, and they stop training.

    For a connected peer the first 8 characters of its id are enough.
    """
    _change(flags, peers, False, new_list)


@command.command(name="members", cls=Command, short_help="List the peers and the access list.")
@_options
def members(**flags: Any) -> None:
    """List the peers of the run, and those that are invited or blocked."""
    run, home, bootstraps = _which(flags)
    from peer.membership.access_list import AccessList
    from peer.membership.member_list import require_compatible
    from peer.net.base import Network
    from peer.net.client_session import ClientOptions, client_session

    access = AccessList(run, home.access_list(run.run_id) if run.organizer and home.path.is_dir() else None)

    async def work(network: Network) -> list[Member]:
        await access.refresh(network)
        return [member for member in await network.members(run.run_id, everyone=True) if member.addresses]

    if bootstraps or not access.rules.version:
        found = client_session(ClientOptions(bootstraps), work)
    else:
        found = []
        logger.info("no node of the swarm is known yet, so this is the access list of this home")
    kind = "closed" if run.closed else "open"
    click.echo(f"run {run.run_id} ({run.name}), {kind}; {counted(len(found), 'peer')} connected")
    for line in _lines(access, found, run):
        click.echo(f"  {line}")
    require_compatible([member for member in found if access.check(member.peer_id) is None])


def _lines(access: AccessList, found: Sequence[Member], run: Manifest) -> Iterator[str]:
    """Yield a line for each peer that is connected or on the access list."""
    rounds = {member.peer_id: f"at round {member.round}" for member in found}
    rounds |= {each.peer_id: f"incompatible, uses {each.version}" for each in found if not each.version.is_compatible}
    for peer_id in sorted({*rounds, *access.rules.peers}):
        refusal = access.check(peer_id)
        yield f"{peer_id}  {rounds.get(peer_id, 'not connected')}" + ("" if refusal is None else f", {refusal.reason}")


def _change(flags: dict[str, Any], peers: tuple[str, ...], invite: bool, new_list: bool) -> None:
    """Invite or block peers, and publish the new access list."""
    run, home, bootstraps = _which(flags)
    from peer.identity import Identity
    from peer.membership.access_list import (
        SHORT_ID,
        AccessList,
        access_list_lock,
        change_access_list,
        first_peers,
        organizer_key,
        resolve_peer_id,
    )
    from peer.membership.member_list import require_compatible
    from peer.net.base import Network
    from peer.net.client_session import ClientOptions, client_session

    key = organizer_key(home, run)
    click.get_current_context().with_resource(access_list_lock(home))
    access = AccessList(run, home.access_list(run.run_id))

    def change_list(connected: Collection[str]) -> None:
        ids = {resolve_peer_id(peer, {*connected, *access.rules.peers}) for peer in peers}
        if not invite and os.path.exists(home.identity_key) and Identity.load(home.path).peer_id in ids:
            raise ConfigError("that is this home's own peer; stop it instead, or type: peer pause")
        for peer in sorted(ids):
            if (access.check(peer) is None) == invite:
                logger.info(f"peer {peer[:SHORT_ID]} {'may' if invite else 'may not'} take part already")
            elif bootstraps and not invite and peer not in connected:
                logger.info(f"peer {peer[:SHORT_ID]} is not connected; list those that are with: peer run members")
        first = first_peers(home, run) if new_list else None
        change_access_list(access, run, key, ids, invite, time.time(), first)

    async def work(network: Network) -> bool:
        if network.is_isolated:
            raise Unreachable(
                "no node of the swarm answers, so nothing was changed; try again, or name one with --bootstrap"
            )
        await access.refresh(network)
        found = await network.members(run.run_id, everyone=True)
        others = [each for each in found if not each.peer_id.startswith(peers)]  # a peer of any version can be blocked
        require_compatible([each for each in others if access.check(each.peer_id) is None])
        change_list({each.peer_id for each in found if each.addresses})
        return await access.publish(network)

    done = f"{counted(len(set(peers)), 'peer')} {'invited' if invite else 'blocked'}"
    if not bootstraps:
        change_list(())
    told = client_session(ClientOptions(bootstraps), work) if bootstraps else False
    if told:
        click.echo(f"{done}; the peers of run {run.run_id} ({run.name}) apply it within a minute")
    else:
        started = not flags["run"] or os.path.exists(home.manifest)
        options = ("" if started else f" --run {shlex.quote(flags['run'])}") + named(flags["home"])
        click.echo(f"{done}; other peers learn it once this home's peer is connected: peer join{options}")


def _which(flags: dict[str, Any]) -> tuple[Manifest, Home, list[str]]:
    """Return the run, the home, and known bootstrap nodes."""
    config = Config.load(flags)
    if config.run is None:
        raise ConfigError(
            f"no run is in home '{config.home}'; name its manifest with --run, or another folder with --home"
        )
    from peer.config.run import Manifest
    from peer.monitoring.status import known_bootstraps

    home = Home(config.home)
    return Manifest.load(config.run), home, known_bootstraps(home, config.bootstrap)
