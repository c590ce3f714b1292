"""Provides a fallback for when a new peer cannot reach its dataset on the Hugging Face Hub.

The peer either waits until the Hub is reachable or starts a short demo run. The demo is stored in a subfolder of the
home directory, so the requested run can still be started in the home directory later.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from threading import Thread
from typing import Any

from peer.errors import ConfigError
from peer.lm.daemon.config import Config, write_options
from peer.lm.daemon.startup import requested_run
from peer.lm.data import huggingface, source
from peer.lm.data.formats import SourceUnavailable
from peer.lm.manifest import Manifest
from peer.system.home import Home
from peer.system.progress import log_progress

HUB_TIMEOUT_S, RETRY_S = 15.0, 3.0
RATE_LIMIT_WINDOW_S = 300.0
ROUNDS, ROUND_S, BATCH, SEQUENCE_LENGTH = 5, 20.0, 2, 128
"""Number of rounds, seconds per round, batch size and sequence length of a demo.

The batch is small so that training steps complete on a CPU even if the model is large.
"""

MAX_TOKENS = 1_000_000
"""Token budget for a demo run, equivalent to about three passes over the bundled text."""

logger = logging.getLogger(__name__)


def fall_back_to_demo(config: Config, options: Mapping[str, Any]) -> Config:
    """Fall back to the demo configuration if a new run's dataset is unreachable.

    If a manifest file or a bootstrap address is given, the run is shared with others, so this function waits for the
    Hub instead. The function also waits when running as a systemd service, because the service would not be restarted
    after the demo ends.

    Args:
        config: Settings of the daemon.
        options: Command line options to save for later restarts.

    Returns:
        The settings of the demo, or `config` unchanged if no fallback is needed.

    Raises:
        ConfigError: If the options are invalid, or the Hub denies access to a dataset that the user has specified.
    """
    home = Home(config.home)
    if config.link is not None or config.lora or home.manifest.exists():
        return config
    sources = source.parse(config.data or requested_run(config).data.corpus)
    datasets = [each.dataset for each in sources if each.dataset]
    if not datasets:
        return config
    names = ", ".join(each.name for each in datasets)
    is_service = os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())
    must_wait = config.run is not None or bool(config.bootstrap) or config.invitation_only or is_service
    logger.info("looking up %s on the Hugging Face Hub", names)
    try:
        while (problem := _probe_hub(datasets)) and must_wait:
            line = f"waiting for dataset {names}, which cannot be reached ({problem})"
            log_progress("download", line, logging.WARNING)
    except ConfigError as error:
        if config.data or must_wait:
            raise
        problem = str(error)
    if not problem:
        return config
    run = demo_run(requested_run(config))
    demo = home.demo(run.run_id)
    demo.create()
    run.store(demo)
    write_options(home, {name: value for name, value in options.items() if name != "data"})
    rule = "=" * 80
    logger.warning(
        f"{rule}\nDEMO ONLY: dataset {names} cannot be reached ({problem}).\n"
        f"Training {ROUNDS} short rounds on the bundled novel Moby-Dick instead; the model will not be useful.\n"
        f"The demo is a separate run in '{demo.path}', which you can delete afterwards.\n"
        f"For the real run, repeat this command when the Hub is reachable, or pass local text with --data.\n{rule}"
    )
    config = replace(config, tokens=None, epochs=None, duration=None, exchange_rank=None)
    return replace(config, home=demo.path, run=demo.manifest, data=(), inner=None, compile=bool(config.compile))


def demo_run(run: Manifest) -> Manifest:
    """Return a short run that trains the same model on the bundled text."""
    length = min(SEQUENCE_LENGTH, run.data.sequence_length)
    return replace(
        run,
        name=f"demo-{run.name}"[:64],
        rounds=ROUNDS,
        tokens=MAX_TOKENS,
        epochs=None,
        inner_steps=None,
        round_seconds=ROUND_S,
        data=replace(run.with_bundled_text().data, batch=BATCH, sequence_length=length),
        # Use AdamW, because Muon would dominate the step time on a CPU with such a small batch.
        inner=replace(run.inner, optimizer="adamw"),
        outer=replace(run.outer, orthogonalize=False),
        schedule=replace(run.schedule, kind="wsd", warmup_rounds=1.0, decay_rounds=2.0),
    ).check()


def _probe_hub(datasets: Sequence[source.HubDataset]) -> str:
    """Check that the datasets are reachable, retrying for up to `HUB_TIMEOUT_S` seconds.

    Returns:
        An error message, or an empty string on success.

    Raises:
        ConfigError: If the Hub denies access to a dataset.
    """

    def probe(result: Future[object]) -> None:
        try:
            result.set_result([huggingface.hub_files(each) for each in datasets])
        except (SourceUnavailable, ConfigError) as error:
            result.set_exception(error)

    deadline_s, problem = time.monotonic() + HUB_TIMEOUT_S, f"no answer within {HUB_TIMEOUT_S:.0f} s"
    is_limited = False
    with suppress(TimeoutError):
        while (left_s := deadline_s - time.monotonic()) > 0:
            result = Future[object]()
            # Run the request in a thread, because HTTP timeouts do not apply to DNS lookups.
            Thread(target=probe, args=(result,), name="hub", daemon=True).start()
            try:
                result.result(left_s)
                return ""
            except huggingface.RateLimited as error:
                if not is_limited:
                    is_limited, deadline_s = True, deadline_s + RATE_LIMIT_WINDOW_S
                    logger.info("waiting: %s", error)
                problem = str(error)
            except SourceUnavailable as error:
                problem = str(error)
            time.sleep(max(0.0, min(RETRY_S, deadline_s - time.monotonic())))
    return problem
