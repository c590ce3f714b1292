"""peer exec: run a program of the Python environment in which peerloom is installed."""

import os
import shlex
import shutil
import signal

import click

from peer.errors import ConfigError
from peer.system.installation import package_command, program_folders

from .help import Command, examples


class _PassingCommand(Command):
    """A command that leaves all options after its first argument to another program."""

    allow_interspersed_args = False


@click.command(
    name="exec",
    cls=_PassingCommand,
    short_help="Run a program of this installation, such as hf or pip.",
    epilog=examples("peer exec hf auth login", "peer exec pip install tensorboard", "peer exec python my_script.py"),
)
@click.argument("program")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def command(program: str, arguments: tuple[str, ...]) -> None:
    """Run PROGRAM from the Python environment in which peerloom is installed.

    install.sh puts only `peer` on the PATH. This command reaches the programs of its packages, such as hf, pip, python
    and torchrun.
    """
    folders = os.pathsep.join(program_folders())
    script_advice = ""
    if program.endswith(".py"):
        script_advice = f"run a Python script with: peer exec python {shlex.join([program, *arguments])}"
    if (path := shutil.which(program, path=folders)) is None:
        advice = script_advice or f"install its package with: {package_command('PACKAGE')}"
        raise ConfigError(f"this installation has no program '{program}'; {advice}")
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and the program would inherit that.
    try:
        os.execve(path, [path, *arguments], os.environ | {"PATH": os.pathsep.join([folders, *os.get_exec_path()])})
    except OSError as error:
        advice = script_advice or "install its package again"
        raise ConfigError(f"cannot run '{path}' ({error.strerror}); {advice}") from error
