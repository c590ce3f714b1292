"""Entry point of the `peer` command.

Ctrl-C exits without a traceback, even while `peer.cli.main` is still being imported.
"""

import atexit
import signal

lazy from peer.system.signals import exit_process

lazy from .main import main as run_command

# If SIGINT is already ignored, as it is in background jobs, leave it unchanged.
if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def main() -> None:
    """Run the command, and end the process after its exit handlers, without tearing down the interpreter.

    That would take seconds once torch is loaded, and Triton would report the objects that `loading_torch` has frozen.
    """
    status: list[int] = []
    atexit.register(lambda: status and exit_process(*status))  # Handlers run in reverse order, so this one is last.
    try:
        run_command()
    except SystemExit as ending:
        if isinstance(ending.code, int | None):
            status.append(ending.code or 0)
        raise


if __name__ == "__main__":
    main()
