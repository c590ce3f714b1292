"""Continue `peer join` in a new process after it has lost its GPU, which no process can get back."""

import logging
from collections.abc import Mapping
from typing import Any, NoReturn

from peer.errors import GpuLost
from peer.lm.daemon.config import Config
from peer.monitoring.status import read_status
from peer.system.home import Home
from peer.system.subprocesses import replace_with_peer
from peer.system.torch_builds import advise_on_failing_driver

from .saved_options import to_arguments

MAX_FRUITLESS_RESTARTS = 3
"""Limit on consecutive restarts without a completed round. Each may download the swarm's model."""

COUNT_VARIABLE = "PEERLOOM_RESTARTS"

REPEATED = ("base", "peers", "serve", "start_over", "web", "json")
"""The options that still apply and that the home does not store. Others, such as --checkpoint, must not apply again."""

logger = logging.getLogger("peer")


def restart(
    loss: GpuLost, config: Config, flags: Mapping[str, Any], environment: Mapping[str, str], rounds: int
) -> NoReturn:
    """Replace this process, which has completed `rounds` rounds, with one that resumes its run.

    `flags` and `environment` are those with which this process was started.

    Raises:
        GpuLost: If restarts have not helped, or if torchrun is in charge of them.
    """
    count = 0 if rounds else int(environment.get(COUNT_VARIABLE, "0"))
    if count >= MAX_FRUITLESS_RESTARTS or "TORCHELASTIC_RUN_ID" in environment:
        raise GpuLost(f"{loss}. If it keeps failing, {advise_on_failing_driver()}") from loss
    logger.warning("%s. Restarting", loss)
    options = {name: flags[name] for name in REPEATED} | {"home": config.home}
    if config.rounds:
        options["rounds"] = max(1, config.rounds - rounds)
    if not read_status(Home(config.home)).has_checkpoint:
        options["init"] = flags["init"]
    replace_with_peer("join", *to_arguments(options), environment={**environment, COUNT_VARIABLE: str(count + 1)})
