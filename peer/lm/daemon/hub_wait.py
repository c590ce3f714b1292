"""Waits until a new run's datasets can be reached on the Hugging Face Hub."""

import logging
import time
from collections.abc import Callable

from peer.lm.daemon.config import Config
from peer.lm.daemon.startup import requested_run
from peer.lm.data import huggingface, source
from peer.lm.data.retries import SourceUnavailable
from peer.system.home import Home
from peer.system.progress import log_progress

RETRY_S = 3.0

logger = logging.getLogger(__name__)


def wait_for_datasets(config: Config) -> None:
    """Return once the datasets of a new run are reachable, so that a service can start before the network is up.

    Raises:
        ConfigError: If the options are invalid, or the Hub denies access to a dataset.
    """
    if config.link is not None or config.lora or Home(config.home).manifest.exists():
        return
    sources = config.data
    look_up: Callable[[source.HubDataset], object] = huggingface.hub_files
    if not sources:
        run = requested_run(config)
        sources = run.data.corpus
        if run.organizer or config.init:  # Somebody else may have chosen the corpus, so the token is not used yet.
            look_up = huggingface.is_public
    for dataset in (each.dataset for each in source.parse(sources) if each.dataset):
        logger.info("looking up %s on the Hugging Face Hub", dataset.name)
        while True:
            try:
                look_up(dataset)
                break
            except SourceUnavailable as error:
                log_progress(
                    "download",
                    f"waiting for dataset {dataset.name}, which cannot be reached ({error}); check the connection, or "
                    f"restart with local text: --data FILE, or --data {source.BUILT_IN} for a trial",
                    logging.WARNING,
                )
            time.sleep(RETRY_S)
