"""Forward events to Prometheus, TensorBoard, and Weights & Biases.

TensorBoard and Weights & Biases run in separate threads and never delay or stop training.
"""

import importlib.util
import json
import logging
import netrc
import os
import queue
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from peer.errors import ConfigError
from peer.events import EventRecord
from peer.lm.daemon.config import Config
from peer.run.definition import Run
from peer.system.home import Home
from peer.system.installation import package_command, program_command

logger = logging.getLogger(__name__)


QUEUE_EVENTS = 1000
CLOSE_TIMEOUT_S = 3.0
WANDB_INIT_TIMEOUT_S = 30.0
TENSORBOARD_FLUSH_S = 15

DEFAULT_PROJECT = "peerloom"
_START_FIELDS = ("peer_id", "model", "parameters", "device", "dtype", "round", "how", "version")
_NOT_LOGGED = ("round", "partner", "event", "time")

Listener = Callable[[EventRecord], None]
"""A callback that receives each logged event.

It may be called from any thread, and must not block or raise exceptions.
"""


@contextmanager
def event_listener(config: Config, run: Run, printer: Listener) -> Iterator[Listener]:
    """Yield a listener that passes events to the printer and to all configured trackers.

    Raises:
        ConfigError: If a tracker's package is not installed, or the metrics port is already in use.
    """
    listeners = [printer]
    with ExitStack() as stack:
        if config.metrics is not None:
            from peer.monitoring.prometheus import StatusCollector, serve_metrics

            collector = StatusCollector(Home(config.home))
            url = stack.enter_context(serve_metrics(collector, *config.metrics))
            logger.info(f"serving Prometheus metrics at {url}")
            listeners.append(collector.update)
        for name in dict.fromkeys(config.log):
            package, _, project = name.partition(":")
            found = importlib.util.find_spec(package)
            # `origin` is None if the name refers to a plain folder instead of an installed package.
            if found is None or found.origin is None:
                raise ConfigError(f"--log {package} needs an optional dependency: {package_command(package)}")
            track = partial(_log_to_wandb, project or DEFAULT_PROJECT) if package == "wandb" else _log_to_tensorboard
            listeners.append(stack.enter_context(tracker_thread(name, partial(track, config.home, run))))

        def listen(record: EventRecord) -> None:
            for listener in listeners:
                listener(record)

        yield listen


@contextmanager
def tracker_thread(name: str, track: Callable[[EventRecord, Iterator[EventRecord]], None]) -> Iterator[Listener]:
    """Run a tracker in a separate thread and yield its listener.

    New events are dropped while the tracker's queue holds `QUEUE_EVENTS` events.

    Args:
        name: Name of the tracker, used in log messages.
        track: Function that receives the `start` event and an iterator over the subsequent `round` and `validation`
            events. If this function raises an exception, the tracker is disabled.
    """
    pending: queue.Queue[EventRecord | None] = queue.Queue()

    def listen(record: EventRecord) -> None:
        if record["event"] in ("start", "round", "validation") and pending.qsize() < QUEUE_EVENTS:
            pending.put(record)

    def run() -> None:
        records = iter(pending.get, None)
        try:
            if start := next((each for each in records if each["event"] == "start"), None):
                track(start, (each for each in records if each["event"] != "start"))
        except Exception as error:  # noqa: BLE001  a tracker's error must not stop training
            logger.info(f"--log {name} failed and is disabled (training continues): {type(error).__name__}: {error}")

    thread = threading.Thread(target=run, name=f"logging {name}", daemon=True)
    thread.start()
    try:
        yield listen
    finally:
        pending.put(None)
        thread.join(CLOSE_TIMEOUT_S)


def scalars(record: EventRecord) -> dict[str, float]:
    """Return the finite metrics of a `round` or `validation` event, keyed by name."""
    if record["event"] == "validation":
        names = ("loss", "best_loss", "best_round")
        return {f"validation/{name}": record[name] for name in names if record[name] is not None}
    found = {name: value for name, value in record.items() if name not in _NOT_LOGGED and type(value) in (int, float)}
    if record["seconds"]:
        found["tokens_per_s"] = record["tokens"] / record["seconds"]
    return found


def _log_to_tensorboard(home: Path, run: Run, start: EventRecord, records: Iterator[EventRecord]) -> None:
    """Write TensorBoard event files. After a restart, logging resumes at the round of the restored checkpoint."""
    from torch.utils.tensorboard import SummaryWriter

    writer: Any = SummaryWriter(home / "tensorboard", purge_step=start["round"] + 1, flush_secs=TENSORBOARD_FLUSH_S)
    with writer:
        writer.add_text("run", f"```\n{replace(run, secret='').to_toml()}\n```", start["round"])
        for record in records:
            for name, value in scalars(record).items():
                writer.add_scalar(name, value, record["round"])


def _log_to_wandb(project: str, home: Path, run: Run, start: EventRecord, records: Iterator[EventRecord]) -> None:
    """Log metrics to Weights & Biases.

    A new W&B run is created each time the daemon starts. The W&B runs of all peers in the swarm belong to one group.
    Without an account, or if the server cannot be reached at startup, the run is logged offline.
    """
    import wandb

    settings = wandb.Settings(
        init_timeout=WANDB_INIT_TIMEOUT_S, login_timeout=1, console="off", silent=True, disable_git=True
    )
    del sys.argv[1:]  # W&B would upload the arguments, which may include the join link.
    config = {"run": json.loads(run.canonical()), "peer": {name: start[name] for name in _START_FIELDS}}
    name, group = start["peer_id"][:8], start["run_id"]
    init = partial(wandb.init, project=project, dir=home, name=name, group=group, config=config, settings=settings)

    def init_offline(why: str) -> wandb.Run:
        sync = program_command("wandb", "sync")
        logger.warning(f"--log wandb {why}, so it logs to '{home / 'wandb'}'; upload the logs later with: {sync}")
        return init(mode="offline")

    if "WANDB_MODE" not in os.environ and not _has_wandb_account(os.environ.get("WANDB_BASE_URL", settings.base_url)):
        tracker = init_offline(f"found no account (see {program_command('wandb', 'login')})")
    else:
        try:
            tracker = init()
        except (wandb.Error, TimeoutError) as error:
            reason = str(error).partition("\n")[0] or "no answer"
            tracker = init_offline(f"could not connect to its server ({reason})")
    with tracker:
        # Use a custom step metric, because the built-in W&B step cannot decrease after a rollback.
        tracker.define_metric("*", step_metric="round")
        for record in records:
            tracker.log({**scalars(record), "round": record["round"]})


def _has_wandb_account(url: str) -> bool:
    """Return whether wandb has credentials for a server. Without any, it would prompt for them on the terminal."""
    if os.environ.get("WANDB_API_KEY") or os.environ.get("WANDB_IDENTITY_TOKEN_FILE"):
        return True
    try:
        hosts = netrc.netrc(os.environ.get("NETRC")).hosts
    except OSError, netrc.NetrcParseError:
        return False
    return urlsplit(url).netloc in hosts
