"""The startup of `peer join`, without a daemon."""

import os
import shlex

from peer.cli import join
from peer.lm.daemon.config import Config, options_to_remember
from peer.lm.daemon.startup import open_run
from peer.lm.manifest import Manifest
from peer.system.home import Home


def start(name: str, arguments: str = "", error: Exception | None = None) -> tuple[Config, Manifest]:
    """Run the startup of `peer join`, raising `error`, if given, where the daemon would be created."""
    flags = join.command.make_context("join", ["--home", os.path.abspath(name), *shlex.split(arguments)]).params
    config, _ = join.load_config(flags)
    home = Home(config.home)
    home.create()
    with open_run(config, home, options_to_remember(config, flags), lambda: False) as run:
        if error is not None:
            raise error
        return config, run
