"""The `peer` command. Subcommands are imported lazily."""

import io
import logging
import os
import signal
import sys
import traceback
from collections.abc import Callable, MutableMapping
from importlib import import_module

import click
from click.exceptions import NoArgsIsHelpError

from peer import __version__
from peer.errors import GpuLost, PeerError, Unreachable, suggest
from peer.system.installation import Installation, installer_command
from peer.system.progress import heartbeat
from peer.system.signals import (
    Interrupts,
    exit_process,
    has_worker_threads,
    interrupt_main_thread,
    repeating_lost_interrupts,
)
lazy from peer.system.files import FULL

from .help import CONTEXT, WIDTH

SECTIONS = {
    "For volunteers": ("doctor", "join", "status", "top", "web", "pause", "resume", "service", "exec"),
    "For organizers": ("run", "preview", "auxiliary", "bootstrap"),
    "Using the model": ("generate", "export", "eval"),
    "Experiments": ("swarm", "simulate", "benchmark"),
}
"""The commands, by the heading under which --help lists them."""

COMMANDS = tuple(name for names in SECTIONS.values() for name in names)

HOME_COMMANDS = ("status", "web", "pause", "resume")
"""Commands that are defined as `NAME_command` in `home.py`. Every other one is defined as `command` in `NAME.py`."""

USER_ERROR, INTERNAL_ERROR, TEMPORARY_ERROR, INTERRUPTED = 1, 70, 75, 130
"""Exit statuses for a user error, an internal error, a temporary failure and an interruption."""

OPENMP_SPIN_COUNT = 1_000
"""Number of busy-wait iterations before an idle OpenMP thread sleeps.

OpenMP's default of 300,000 is a few percent faster on an idle machine, but much slower on shared cores. Even with a
value of 15,000, the throughput of four gpt-nano peers sharing two cores was reduced by more than half.
"""


class Commands(click.Group):
    """A command group that imports its subcommands lazily and lists them by `SECTIONS`."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all subcommands."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a subcommand, or return None if the name is unknown."""
        if cmd_name not in COMMANDS:
            return None
        module, name = ("home", f"{cmd_name}_command") if cmd_name in HOME_COMMANDS else (cmd_name, "command")
        command: click.Command = getattr(import_module(f".{module}", __package__), name)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands under the headings of `SECTIONS`."""
        width = max(map(len, COMMANDS))
        for heading, names in SECTIONS.items():
            commands = {name: command for name in names if (command := self.get_command(ctx, name))}
            with formatter.section(heading):
                formatter.write_dl(
                    [(name.ljust(width), each.get_short_help_str(WIDTH)) for name, each in commands.items()]
                )

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve a subcommand. Click's own suggestions only cover commands that are registered in advance."""
        name = args[0]
        if name not in COMMANDS and not name.startswith("-") and not ctx.resilient_parsing:
            raise click.UsageError(f"No such command {name!r}{suggest(name, COMMANDS)}.", ctx)
        return super().resolve_command(ctx, args)


@click.group(name="peer", cls=Commands, context_settings=CONTEXT)
@click.version_option(__version__, prog_name="peer", message="%(prog)s %(version)s")
def group() -> None:
    """Train a model together with other volunteers over ordinary internet connections."""


def main(arguments: list[str] | None = None) -> None:
    """Run the `peer` command and exit.

    The exit status is 0 on success and 2 for a usage error. For other failures, it is `USER_ERROR`, `INTERNAL_ERROR`,
    `TEMPORARY_ERROR` or `INTERRUPTED`.
    """
    limit_openmp_spinning(os.environ)
    print_messages(_print_message)
    if isinstance(sys.stdout, io.TextIOWrapper):  # Escape unencodable characters so that they do not stop training.
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        with Interrupts(interrupt_main_thread, [signal.SIGINT]), repeating_lost_interrupts(), heartbeat.running():
            sys.exit(group.main(arguments, prog_name="peer", standalone_mode=False))
    except PeerError as error:
        _fail(str(error), TEMPORARY_ERROR if isinstance(error, Unreachable | GpuLost) else USER_ERROR)
    except NoArgsIsHelpError as error:
        error.show()
        sys.exit(error.exit_code)
    except click.UsageError as error:
        hint = f" (Run '{error.ctx.command_path} --help' for usage.)" if error.ctx else ""
        _fail(error.format_message() + hint, error.exit_code)
    except click.ClickException as error:
        _fail(error.format_message(), error.exit_code)
    except click.Abort, KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except Exception as error:  # noqa: BLE001  the process must exit even if worker threads are running
        if isinstance(error, ModuleNotFoundError) and not Installation.detect().has_torch:
            problem = f"this installation has no {error.name}, because it is meant for peer bootstrap"
            role = "auxiliary" if (arguments or sys.argv[1:])[:1] == ["auxiliary"] else ""
            _fail(f"{problem}; for this command, run: {installer_command(role)}", USER_ERROR)
        if "No usable temporary directory" in str(error):
            _fail("no writable temporary folder; free some space, or set TMPDIR to another folder", USER_ERROR)
        if isinstance(error, OSError) and error.errno in FULL:
            where = f" for '{error.filename}'" if error.filename else ""
            _fail(f"the disk is full; free some space{where}, or write the output elsewhere", TEMPORARY_ERROR)
        traceback.print_exc()
        _end(INTERNAL_ERROR)


def limit_openmp_spinning(environment: MutableMapping[str, str]) -> None:
    """Set OpenMP's spin count unless the user has configured it. Must be called before torch is imported."""
    if not {"GOMP_SPINCOUNT", "OMP_WAIT_POLICY"} & environment.keys():
        environment["GOMP_SPINCOUNT"] = str(OPENMP_SPIN_COUNT)


def _print_message(sentence: str) -> None:
    # Unlike `click.echo`, `print` writes the message above an active progress bar.
    print(f"peer: {sentence}", file=sys.stderr, flush=True)


def _fail(sentence: str, status: int) -> None:
    _print_message(sentence)
    _end(status)


def _end(status: int) -> None:
    if has_worker_threads():
        exit_process(status)
    sys.exit(status)


class MessageHandler(logging.Handler):
    """A logging handler that passes user-facing messages to a print function."""

    def __init__(self, write: Callable[[str], None]) -> None:
        super().__init__(logging.INFO)
        self._write = write
        self.addFilter(heartbeat)

    def emit(self, record: logging.LogRecord) -> None:
        """Print one message, and its traceback if it has one."""
        self._write(self.format(record))


def print_messages(write: Callable[[str], None]) -> None:
    """Route messages from the "peer" logger to `write`, replacing any previously registered callback."""
    logger = logging.getLogger("peer")
    logger.handlers = [MessageHandler(write)]
    logger.propagate = False
    logger.setLevel(logging.INFO)
