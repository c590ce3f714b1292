"""Entry point of the `peer` command.

Ctrl-C exits without a traceback, even while `peer.cli.main` is still being imported.
"""

import signal

# If SIGINT is already ignored, as it is in background jobs, leave it unchanged.
if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
    signal.signal(signal.SIGINT, signal.SIG_DFL)

from .main import main

__all__ = ["main"]

if __name__ == "__main__":
    main()
