"""The options that `peer join`, `peer auxiliary` and `peer bootstrap` save for their next start."""

import logging
import os
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import click

from peer.errors import ConfigError
from peer.lm.daemon.config import REMEMBERED, Config, options_to_remember, reused_options, write_options
from peer.net.join_link import JoinLink
from peer.system.environment import Environment
from peer.system.home import HOME, Home

from .help import option

logger = logging.getLogger("peer")


def forget_option[F: Callable[..., Any]](names: Sequence[str], example: str) -> Callable[[F], F]:
    """Declare the --forget option, which accepts the given fields of `Config`."""
    return option(
        "--forget",
        group="Options",
        multiple=True,
        type=click.Choice([*(name.replace("_", "-") for name in names), "all"]),
        metavar="NAME|all",
        help=f"Clear a previously saved option, such as {example}. May be repeated.",
    )


def load_config(flags: Mapping[str, Any], defaults: Mapping[str, Any] | None = None) -> tuple[Config, str]:
    """Load the settings, without the saved options that --forget names.

    Returns:
        The settings, and a message that lists the options reused from previous invocations. The message is empty if no
        options are reused.
    """
    names = tuple(name.replace("-", "_") for name in flags["forget"])
    if "all" in names:  # The addresses come from the join link, and the peer needs them to find its swarm.
        names = tuple(name for name in REMEMBERED if name != "bootstrap" or name in names)
    flags = {**flags, "forget": names}
    words = to_arguments(reused_options(_home_of(flags, defaults or {}), flags))
    message = f"reusing saved options: {shlex.join(words)} (edit config.toml, or use --forget NAME to clear one)"
    return Config.load(flags, defaults), message if words else ""


def to_arguments(options: Mapping[str, Any]) -> list[str]:
    """Return the command line arguments that set the given fields of `Config`, except those that are None."""
    words = []
    for key, value in options.items():
        name = key.replace("_", "-")
        for each in value if isinstance(value, list) else [value] * (value is not None):
            words += [f"--{'' if each else 'no-'}{name}"] if isinstance(each, bool) else [f"--{name}", str(each)]
    return words


def load_node_config(flags: Mapping[str, Any], defaults: Mapping[str, Any]) -> Config:
    """Load the settings of a public node, which also reuses its link, and log the options that are reused."""
    home = _home_of(flags, defaults)
    link = "" if flags["link"] or "link" in flags["forget"] else home.read_link()
    if link:
        try:
            JoinLink.parse(link)
        except ConfigError as error:
            raise ConfigError(f"the saved link in '{home.link}' is unusable ({error}); pass the link again") from error
    config, reused = load_config(flags, {**defaults, "link": link} if link else defaults)
    if reused:
        logger.info("%s", reused)
    return config


def save_node_config(config: Config, flags: Mapping[str, Any]) -> None:
    """Save the link and the options of a public node. Call this once it has started, so that mistakes are not saved.

    Raises:
        ConfigError: If the home cannot be written.
    """
    home = Home(config.home)
    # The link has a file of its own, because it is secret, and its addresses must not outlive it.
    without_link = replace(config, bootstrap=tuple(flags.get("bootstrap", ())))
    write_options(home, options_to_remember(without_link, {**flags, "link": None}))
    home.write_link(str(config.link or ""))
    Environment.of(os.environ).save(home)


def _home_of(flags: Mapping[str, Any], defaults: Mapping[str, Any]) -> Home:
    return Home(flags["home"] or defaults.get("home", HOME))
