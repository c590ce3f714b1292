"""peer run: create a run and manage it with amendments."""

import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO

import click
from pydantic_core import to_json

from peer import __version__
from peer.errors import ConfigError
from peer.lm.daemon.config import MODEL, Config, RunInputs
from peer.lm.data import source
from peer.lm.definition import Definition
from peer.net.addresses import BOOTSTRAP_PORT, parse_announce
from peer.organizing import access, terms
from peer.organizing.session import Session
from peer.run.amendment import MAX_LR, MAX_ROUNDS, MIN_LR, Amendment
from peer.run.definition import Run
from peer.run.organizer import create_run, organizer_key
from peer.system.home import Home
from peer.system.installation import installer_command
from peer.system.progress import activity, loading_torch
from peer.system.units import parse_count, parse_duration

from .forecast import command as forecast
from .help import CONTEXT, Command, examples, model_option, option, settings

NEEDS_ATTENTION = 3
"""Exit status of `peer run show`. Errors have 1, and wrong usage has 2."""

_options = settings("run", "bootstrap", "home")
_max_speed = option(
    "--max-speed",
    metavar="COUNT",
    help="Most tokens per second that count for one peer, such as 500K. Unless it is set, a run allows more than a "
    "node with 8 GPUs can reach.",
)


@click.group(name="run", context_settings=CONTEXT)
def command() -> None:
    """Create and manage a run as its organizer.

    Without --run, the commands apply to the run stored in the home folder.
    """


@command.command(name="new", cls=Command, epilog=examples("peer run new our-run.toml --data hf:allenai/c4:en"))
@click.argument("file", type=click.Path(path_type=Path))
@model_option(MODEL)
@settings("run", "init", "base", "lora", "load_in_4bit", "serve_base", "inner", "lr", "exchange_rank")
@settings("data", "tokens", "epochs", "duration")
@settings("peers", "invitation_only", "bootstrap", "home")
@option("--name", metavar="NAME", help="Name of the run.  [default: the model's name]")
@_max_speed
@activity("creating the run")
def new(file: Path, data: tuple[str, ...], name: str | None, **flags: Any) -> None:
    """Write the manifest of a new run to FILE, signed with your organizer key.

    To start from an existing manifest, pass it with --run. The organizer key is required to amend the run
    and to invite or block peers. Like the join link, FILE admits whoever has it, unless the run is invitation-only.
    """
    max_speed = _parse_speed(flags.pop("max_speed"))
    config = Config.load(flags)
    with loading_torch():
        from peer.lm.daemon.run_choice import choose_run
        from peer.lm.daemon.run_data import pin_corpus, pin_paths, plan_length
        from peer.lm.export.exported_run import inherits_invitations

    run = choose_run(config)
    config = replace(config, invitation_only=config.invitation_only or inherits_invitations(config.init))
    run = replace(run, name=name or run.name, peers=config.peers or run.peers).with_max_speed(max_speed)
    run = replace(run, data=replace(run.data, corpus=data or run.data.corpus))
    home = Home(config.home)
    saved = RunInputs.load(home)
    copies = {path: pin.fingerprint for path, pin in pin_paths(run.data.corpus).items()}
    with _new_file(file) as text:
        home.create()
        run = plan_length(replace(config, data=data), run, run.data.corpus, home.cache)
        run.check_inputs_fit()
        run = create_run(pin_corpus(run), home.path, config.invitation_only)
        replace(saved, fingerprints=saved.fingerprints | copies).save(home)
        written = run
        if not (tokenizer := run.load_tokenizer()).is_shipped:
            tokenizer.save(folder := file.with_name(f"{file.stem}-tokenizer"))
            written = replace(run, tokenizer=f"{folder.name}/tokenizer.json")
            click.echo(f"Wrote '{folder}'; keep it next to the manifest.")
        text.write(written.to_toml())
    who = "only for members that you invite" if config.invitation_only else "for anyone with this file or the link"
    click.echo(f"Wrote '{file}': run {run.run_id} ({run.name}), {who}.")
    click.echo(f"The run {Amendment().describe_end(run.rounds, run.tokens)}.")
    click.echo(f"Your organizer key is '{home.organizer_key}'. Back it up and keep it secret.")
    where = "".join(f" --bootstrap {address}" for address in config.bootstrap)
    base = run.lora.base if run.lora and not run.init_hash else ""
    where += f" --init {shlex.quote(base or str(config.init))}" if config.init else ""
    where += f" --base {shlex.quote(str(config.base))}" if config.base else ""
    selected = f"--run {shlex.quote(str(file))}"
    click.echo(f"To start it on a server, without training here: peer run appoint HOST {selected}{home.option}")
    click.echo(f"Start it:   peer join {selected}{where}{home.option}")
    if config.invitation_only:
        click.echo(f"Invite:     peer run invite NAME{home.option}")
    elif config.bootstrap:
        click.echo(f"Others:     peer join {run.link().via(config.bootstrap)}")
    else:
        click.echo("The command above prints the join link to share with other peers.")


command.add_command(forecast)


@contextmanager
def _new_file(path: Path) -> Iterator[TextIO]:
    """Create a new file that is removed if the `with` block raises an exception."""
    try:
        with path.open("x", encoding="utf-8") as file, ExitStack() as undo:
            undo.callback(path.unlink)
            yield file
            file.flush()
            undo.pop_all()
    except FileExistsError as error:
        raise ConfigError(f"'{path}' already exists; choose a new file name") from error
    except OSError as error:
        raise ConfigError(f"cannot write '{path}': {error.strerror}; choose another file name") from error


_start_over = option("--start-over", is_flag=True, help="Discard earlier amendments if they cannot be found.")


@command.command(
    name="invite", cls=Command, epilog=examples("peer run invite Ada", "peer run invite --from names.txt > links.tsv")
)
@click.argument("names", nargs=-1, metavar="NAME...")
@option(
    "--from", "file", type=click.File(encoding="utf-8-sig", errors="replace"), help="A file with one name per line."
)
@_start_over
@_options
def invite(names: tuple[str, ...], file: TextIO | None, start_over: bool, **flags: Any) -> None:
    """Print a personal join link for each name. A member then only runs `peer join LINK`.

    Each link admits one peer at a time, and works without you once any peer has received the invitation. Inviting a
    name again prints the same invitation with the run's current addresses, unless you have revoked it. All members see
    the names, and the dashboard and the model card credit them for their work.
    """
    names += tuple(filter(None, map(str.strip, file or ())))
    if not names:
        raise click.UsageError("Specify at least one NAME, or --from FILE.")
    with redirect_stdout(sys.stderr):
        links = access.invite(_open(flags), names, start_over)
        click.echo(f"Members install this version with: {installer_command()}")
    for name, link in links.items():
        click.echo(f"{name}\tpeer join {link}")


@command.command(name="appoint", cls=Command, epilog=examples("peer run appoint server.example.org"))
@click.argument("address", metavar="HOST[:PORT]")
@_start_over
@_options
def appoint(address: str, start_over: bool, **flags: Any) -> None:
    """Appoint an auxiliary peer, and print the command to run on its server.

    An auxiliary peer averages with all members over a fast connection, which speeds up a run whose members have slow
    uplinks. It also becomes the run's bootstrap node and relay. HOST is the server's public name or IP address. The
    server must accept connections on PORT (default: 7700). To dismiss it, use `peer run block`.
    """
    host, port = parse_announce(address)
    session = _open(flags)
    with redirect_stdout(sys.stderr):
        link = access.appoint(session, host, port or BOOTSTRAP_PORT, start_over)
        click.echo(f"On {host}, install this version with: {installer_command('auxiliary')}")
        if not session.home.manifest.exists():
            click.echo(f"Once the server is running, start the run on it with: peer run start{session.options}")
        click.echo("Run this command on the server, and keep its link private:")
    click.echo(f"peer auxiliary {link}")


@command.command(name="start", cls=Command, epilog=examples("peer run start --run our-run.toml"))
@_options
def start(**flags: Any) -> None:
    """Start a run on its server, so that members can join although this machine never trains.

    Appoint the server first, and run the printed command on it. The run is also stored in the home folder, so later
    commands need no --run. For a run that is already online, that is all that this command does.
    """
    session = _open(flags)
    with loading_torch():
        from peer.lm.manifest import load_run
        from peer.organizing.start import start_run

    run = load_run(Config.load(flags).run or session.home.manifest)  # A stored definition has no tokenizer.
    link = start_run(replace(session, run=run))
    click.echo(f"Others:     peer join {link}" if link else f"Invite:     peer run invite NAME{session.home.option}")
    click.echo(f"Watch it:   peer run show{session.home.option}")


@command.command(name="block", cls=Command)
@click.argument("peers", nargs=-1, required=True, metavar="NAME|PEER-ID...")
@_start_over
@_options
def block(peers: tuple[str, ...], start_over: bool, **flags: Any) -> None:
    """Exclude members or peers from the run. They stop training within a minute.

    Blocking a NAME revokes that member's invitation. A connected peer can be identified by the first 8 characters of
    its id. Unless the run is invitation-only, its owner can return under a new id.
    """
    access.set_blocked(_open(flags), peers, True, start_over)


@command.command(name="unblock", cls=Command)
@click.argument("peers", nargs=-1, required=True, metavar="NAME|PEER-ID...")
@_start_over
@_options
def unblock(peers: tuple[str, ...], start_over: bool, **flags: Any) -> None:
    """Admit blocked members or peers again."""
    access.set_blocked(_open(flags), peers, False, start_over)


_lr = option("--lr", type=float, metavar="RATE", help="New peak learning rate. The schedule still applies.")
_finish_in = option("--finish-in", type=int, metavar="ROUNDS", help="Decay the learning rate, then end the run.")


@command.command(
    name="amend",
    cls=Command,
    epilog=examples(
        "peer run amend --duration 3d", "peer run amend --data hf:HuggingFaceTB/finemath:finemath-4plus --finish-in 720"
    ),
)
@option("--data", metavar="SOURCE", multiple=True, help="New corpus, from the next round on. Repeat it for a mixture.")
@option("--duration", metavar="TIME", help="Training time to add to the run, such as 3d. Replaces a token budget.")
@option("--rounds", type=int, metavar="TOTAL", help="New length of the run in rounds. Replaces all other limits.")
@option("--tokens", metavar="TOTAL", help="New length of the run in tokens, such as 10B. Replaces all other limits.")
@_lr
@_finish_in
@_max_speed
@option("--clock-error", metavar="TIME", help="How far this machine's clock was ahead when it created the run.")
@option("--invitation-only/--no-invitation-only", default=None, help="Void the shared join link, or accept it again.")
@_start_over
@_options
def amend(rounds: int | None, lr: float | None, finish_in: int | None, start_over: bool, **flags: Any) -> None:
    """Extend the run, change its data, learning rate or speed limit, finish it early, or make it invitation-only.

    A finished run can also be extended. In that case, the peers resume training when they are restarted.

    --data replaces the whole corpus, so list the sources that stay too. Members need their own copies of local files.
    """
    _check_ranges(rounds, lr, finish_in)
    tokens = Config.of({"tokens": flags.pop("tokens")}).tokens
    duration_s = Config.of({"duration": flags.pop("duration")}).duration
    data = flags.pop("data")
    lengths = sum(map(bool, (rounds, tokens, duration_s, finish_in)))
    invitation_only = flags.pop("invitation_only")
    max_speed = _parse_speed(flags.pop("max_speed"))
    clock_error_s = parse_duration(text) if (text := flags.pop("clock_error")) else None
    if lengths > 1 or not (lengths or data or lr or max_speed or clock_error_s or invitation_only is not None):
        raise ConfigError(
            "specify --data, --lr, --max-speed, --invitation-only, or one of --rounds, --tokens, --duration and "
            "--finish-in"
        )
    session = _open(flags)
    corpus = _pin_data(session, data) if data else None
    changes = terms.Terms(rounds, tokens, finish_in, lr, max_speed, clock_error_s, invitation_only, duration_s, corpus)
    terms.amend(session, changes, start_over)
    if files := [each.pin.name for each in source.parse(corpus or ()) if each.pin]:
        click.echo(f"Members who lack {', '.join(files)} stop until they pass their copy with: peer join --data PATH")


def _pin_data(session: Session, sources: tuple[str, ...]) -> tuple[str, ...]:
    organizer_key(session.home, session.run)  # Checking the data can take minutes.
    with loading_torch():
        from peer.lm.daemon.run_data import list_restricted, pin_phase
        from peer.lm.manifest import Manifest, load_run

    run = (
        session.run if isinstance(session.run, Manifest) else load_run(Path(session.manifest or session.home.manifest))
    )
    if not isinstance(run, Manifest):
        raise ConfigError("the script of this run chooses its data; change the script, and restart the peers")
    corpus = pin_phase(run, session.home, sources)
    for name in list_restricted(source.parse(corpus), source.parse(run.data.corpus)):
        click.echo(f"{name} is not public, so members stop until they have access and run: peer join --data {name}")
    return corpus


@command.command(name="upgrade", cls=Command, epilog=examples("peer run upgrade"))
@click.argument("version", default=__version__)
@_start_over
@_options
def upgrade(version: str, start_over: bool, **flags: Any) -> None:
    """Announce the VERSION of peerloom that the run needs, which by default is the one on this machine.

    Peers of other versions save their state, stop, and print the command that installs it. Later patch releases of
    that version are accepted too. To take an announcement back, announce the earlier version.
    """
    terms.announce_release(_open(flags), version, start_over)


@command.command(name="rollback", cls=Command, epilog=examples("peer run rollback best --lr 3e-4"))
@click.argument("name", metavar="CHECKPOINT")
@_lr
@_finish_in
@_start_over
@_options
def rollback(name: str, lr: float | None, finish_in: int | None, start_over: bool, **flags: Any) -> None:
    """Roll all peers back to a checkpoint of the run's server, of a member that is online, or of this home.

    CHECKPOINT is a name that `peer run show` lists, "best", "latest", a round number or a checkpoint folder. Whoever
    holds it serves it, and the other peers do not train until they have it.
    """
    _check_ranges(None, lr, finish_in)
    with loading_torch():
        from peer.organizing.rollback import roll_back

    roll_back(_open(flags), name, lr, finish_in, start_over)


@command.command(name="show", cls=Command, epilog=examples("peer run show", "peer run show --json > run.json"))
@option("--json", "as_json", is_flag=True, help="Print the report as a JSON object.")
@_options
def show(as_json: bool, **flags: Any) -> None:
    """Show the run's state, progress and validation loss, its members and servers, and its checkpoints.

    The report comes from the run's servers, or else from any member that is online. The exit status is 3 if something
    needs attention.
    """
    from peer.monitoring.run_screen import describe_run, format_screen
    from peer.organizing.overview import report_on_run

    report, amendment = report_on_run(_open(flags))
    if as_json:
        click.echo(to_json(report, inf_nan_mode="null"))
    else:
        click.echo(f"run {report.run_id} ({report.name})")
        click.echo("\n".join(format_screen(describe_run(report, amendment.access))))
    if report.attention:
        click.get_current_context().exit(NEEDS_ATTENTION)


def _check_ranges(rounds: int | None, lr: float | None, finish_in: int | None) -> None:
    for flag, value, low, high in (
        ("--rounds", rounds, 1, MAX_ROUNDS),
        ("--lr", lr, MIN_LR, MAX_LR),
        ("--finish-in", finish_in, 1, MAX_ROUNDS),
    ):
        if value is not None and not low <= value <= high:
            raise ConfigError(f"invalid value {value} for {flag}: expected a number from {low} to {high}")


def _parse_speed(text: str | None) -> float | None:
    if text is None:
        return None
    if not 1 <= (speed := parse_count(text)) <= 1e15:
        raise ConfigError(f"invalid value {text} for --max-speed: expected a number from 1 to 1e15")
    return float(speed)


def _open(flags: dict[str, Any]) -> Session:
    """Return a session of the run that the options select."""
    config = Config.load(flags)
    if config.run is None:
        raise ConfigError(
            f"home '{config.home}' has no run; specify a manifest with --run, or another folder with --home"
        )
    home = Home(config.home)
    run: Run | None = Definition.load_definition(home) if config.run == home.manifest else None
    if run is None:
        with loading_torch():
            from peer.lm.manifest import load_run

        run = load_run(config.run)
    return Session(run.with_secret_of(None), home, config.bootstrap, click.echo, flags["run"] or "", config.listen)
