"""The `peer join` daemon, which trains a language model through the library's public API."""

import asyncio
import logging
import threading
from collections.abc import Callable, Mapping
from concurrent import futures
from contextlib import closing, nullcontext
from copy import copy
from typing import Any

import torch

from peer import Optimizer
from peer.distributed.job import Job
from peer.errors import ConfigError, GpuLost, PeerError
from peer.events import EventRecord, Stop
from peer.lm.daemon.config import Config
from peer.lm.daemon.gpu_wait import wait_for_gpu
from peer.lm.daemon.hub_wait import wait_for_datasets
from peer.lm.daemon.phases import PhaseData, PhaseFollower
from peer.lm.daemon.plan import ProgressReporter, report_plan
from peer.lm.daemon.run_data import stored_phases
from peer.lm.daemon.setup import set_up_meter, set_up_training
from peer.lm.daemon.startup import open_run
from peer.lm.daemon.trackers import event_listener
from peer.lm.data import huggingface, token_files
from peer.lm.manifest import Manifest
from peer.lm.models import hub_download
from peer.lm.training.multi_gpu import Worker, join_job, launch_job
from peer.lm.training.trainer import Trainer
from peer.monitoring.preparation import preparing
from peer.monitoring.status import Status, update
from peer.node.download_limits import DownloadLimits
from peer.replica.checkpoints import checkpoint_list
from peer.swarm import AsyncSwarm
from peer.system.cpu import CoreShare, lower_priority
from peer.system.files import raise_file_limit
from peer.system.gpu_loss import find_gpu_loss
from peer.system.home import Home
from peer.system.progress import activity
from peer.system.runtime import run_in_thread
from peer.system.signals import on_shutdown_signal
from peer.system.sleep import SleepInhibitor, before_suspend
from peer.system.subprocesses import running_peer
from peer.system.units import counted

STEP_GRACE_S = 1.0
"""Time, in seconds, to wait for the training thread at shutdown.

A step may take minutes, so after this timeout the peer saves its state and exits without finishing the step.
"""

SUSPEND_WAIT_S = 30.0
"""Limit on delaying a suspend. logind has its own, which is usually shorter."""

WAITING_PHASES = ("searching", "waiting", "serving", "stalled")
AWAKE_WAIT_S = 900.0
"""Time for which a peer that waits keeps its machine awake. An idle one would go to sleep at once."""

logger = logging.getLogger(__name__)


class Daemon:
    """A peer in a language model training run.

    Args:
        config: The peer's settings.
        run: The run's manifest.
        home: The peer's data directory.
        job: The connection to the other ranks, if the peer trains on multiple GPUs.
        on_event: Callback that receives each record of the event log, as for `Swarm`.
        **options: Additional arguments passed to `Swarm`.
    """

    def __init__(
        self,
        config: Config,
        run: Manifest,
        home: Home,
        job: Job | None = None,
        *,
        on_event: Callable[[EventRecord], None] | None = None,
        **options: Any,
    ) -> None:
        self._config = config
        self._run = run
        self._home = home
        self._job = job
        self._on_event = on_event
        self._status = Status()
        self._cores = CoreShare()
        self.swarm = AsyncSwarm(run, home, organize=False, config=config, on_event=self._record_event, **options)
        self.trainer: Trainer | None = None
        self._is_stopping = self._is_interrupted = False

    def stop(self) -> None:
        """Abort the current step and request that the peer leave the swarm."""
        self._is_stopping = True
        self.swarm.stop()
        self._abandon_step()

    def save_before_suspend(self) -> None:
        """Abort the current step, and block until the state has been copied from the GPU, which may lose it."""
        if self.trainer is not None and not (copied := self.swarm.request_checkpoint()).done():
            self._abandon_step()
            futures.wait([copied], SUSPEND_WAIT_S)

    async def run(self) -> Stop:
        """Participate in training until the run ends or `stop` is called.

        Returns:
            The event that describes why the peer stopped.

        Raises:
            GpuLost: If the GPU stops working.
            PeerError: If the peer cannot start or fails during training.
        """
        try:
            return await self._take_part()
        except Exception as error:
            if self.trainer is not None and (loss := find_gpu_loss(self.trainer.device)):
                raise loss from error
            raise

    async def _take_part(self) -> Stop:
        async with self.swarm as swarm:
            if not self._is_stopping:
                swarm.register_pause_hook(self._abandon_step)
                training = run_in_thread("training", self._train)
                training.add_done_callback(lambda _: swarm.stop())
                try:
                    await swarm.wait_stopping()
                finally:
                    self.stop()
                    await asyncio.wait({training}, timeout=STEP_GRACE_S)
                    # Ignore the result of an abandoned step, which may fail when the remaining deltas modify the
                    # weights.
                    training.cancel()
                if not training.cancelled():
                    training.result()
            if self._job is not None and self._job.fault is not None:  # A rank can also fail between steps.
                raise self._job.fault
        if swarm.is_one_model:
            self._explain_end_of_run()
        assert swarm.end is not None
        return swarm.end

    def _record_event(self, record: EventRecord) -> None:
        self._status = update(copy(self._status), record)  # The training thread may be reading the previous status.
        is_training = self._status.phase == "training" and self._status.started and not self._status.stopped
        if is_training and self._status.device == "cpu":
            self._cores.claim()
        else:
            self._cores.release()
        if self._on_event is not None:
            self._on_event(record)

    def _abandon_step(self) -> None:
        if self.trainer is not None:
            self.trainer.gradients.abandon()
        self._is_interrupted = True

    def _train(self) -> None:
        info = self.swarm.info
        self.trainer, first = self._set_up()
        with closing(self.trainer) as trainer:
            if trainer.device.type == "cpu":
                lower_priority()
            report_plan(self._config, self._run, trainer, info)
            meter = set_up_meter(self._config, self._run, self._home, trainer, first.phases)
            data = PhaseFollower(self._config, self._run, trainer, first, lambda: self.swarm.data_phases, meter)
            optimizer = Optimizer(
                self.swarm,
                trainer.model,
                trainer.inner,
                eval_fn=data,
                private_eval_fn=data.private,
                observer=meter,
                offload=trainer.offload,
                share_frozen=not self._run.lora,
            )
            if optimizer.finished:
                return
            optimizer.register_state("data", trainer)
            reporter = ProgressReporter(self._config, self._run, self.swarm, optimizer)
            max_threads = torch.get_num_threads()
            with activity(reporter.describe_progress):
                while not (optimizer.finished or self._is_stopping):
                    if self._is_interrupted:
                        self._is_interrupted = False
                        trainer.gradients.begin()
                        optimizer.poll()
                    elif not data.follow(optimizer, info):
                        self._share_cores(max_threads)
                        trainer.step(optimizer)
                        reporter.update(self._status)

    def _set_up(self) -> tuple[Trainer, PhaseData]:
        """Load the model and the data. If that fails, the organizer may have replaced the data for that very reason."""
        while True:
            phases = stored_phases(self._run, self._home)
            try:
                trainer, validation, private = set_up_training(
                    self._config, self._run, self._home, self.swarm.info, self._job, phases
                )
                return trainer, PhaseData(phases, validation, private)
            except ConfigError:
                self.swarm.fetch_amendment()
                if stored_phases(self._run, self._home) == phases:
                    raise

    def _share_cores(self, max_threads: int) -> None:
        """Adapt the calling thread's torch threads to the number of peers that are training on this machine's CPU."""
        if max_threads > 1 and (threads := min(max_threads, self._cores.count_cores())) != torch.get_num_threads():
            torch.set_num_threads(threads)
            logger.info("training with %s, a share of this machine's cores", counted(threads, "thread"))

    def _explain_end_of_run(self) -> None:
        home = self._home.option
        if checkpoint_list.newest(self._home.path) is None:
            link = "LINK" if self._run.organizer else self._config.link or self.swarm.link  # may be personal
            logger.info(f"this run has finished. Download its model with: peer export FOLDER {link}{home}")
        else:
            logger.info(
                f"this run has finished. Save its model with: peer export FOLDER{home}\n"
                f"To serve it to other peers, or to follow an extension of the run: peer join --serve{home}"
            )


# ---------------------------------------------------------------- entry point


def main(config: Config, on_event: Callable[[EventRecord], None], options: Mapping[str, Any] | None = None) -> Stop:
    """Run one peer until it stops. User-facing messages are sent to the "peer" logger.

    Args:
        config: The daemon's settings.
        on_event: Callback that receives each record written to the event log.
        options: Command line options to save in the home directory.

    Raises:
        PeerError: If the peer cannot start or fails while running.
    """
    raise_file_limit()
    with join_job(config.device) as job:
        if job is not None and not job.is_leader:
            with activity(""):
                Worker(job, config.device).run()
        Home(config.home).create()
        limits = DownloadLimits(config, Home(config.home))
        with huggingface.client.metered(config.rate_limits.throttle_download), hub_download.limited(limits):
            with preparing(Home(config.home)):
                config = wait_for_gpu(config)
                wait_for_datasets(config)
            return _run_daemon(config, on_event, options, job)


def _run_daemon(
    config: Config, on_event: Callable[[EventRecord], None], options: Mapping[str, Any] | None, joined: Job | None
) -> Stop:
    home = Home(config.home)
    seen: set[str] = set()
    inhibitor = SleepInhibitor()

    def forward(record: EventRecord) -> None:
        seen.add(record["event"])
        _follow_phase(inhibitor, record)
        on_event(record)

    with closing(inhibitor), open_run(config, home, options or {}, lambda: "start" in seen) as run:
        token_files.sweep(home.cache)
        ranks = launch_job(config.device, home.path) if joined is None else nullcontext(joined)
        with event_listener(config, run, forward) as on_record, ranks as job:
            daemon = Daemon(config, run, home, job, on_event=on_record)
            with running_peer("web", "--home", str(home.path)) if config.web else nullcontext():
                return asyncio.run(_run_until_signal(daemon, job))


def _follow_phase(inhibitor: SleepInhibitor, record: EventRecord) -> None:
    """Keep the machine awake while the peer trains, and while it gets ready to."""
    if record["event"] == "pause":
        inhibitor.release()
    elif record["event"] == "activity" and record["phase"] in WAITING_PHASES:
        inhibitor.release(AWAKE_WAIT_S)
    elif record["event"] == "activity":
        inhibitor.hold()


async def _run_until_signal(daemon: Daemon, job: Job | None) -> Stop:
    has_saved = threading.Event()
    is_signaled = threading.Event()

    def leave() -> None:
        logger.info("leaving the swarm and saving completed steps and downloads. Interrupt again to force an exit")
        is_signaled.set()
        daemon.stop()

    def save_after_fault(_: BaseException) -> None:
        daemon.stop()
        has_saved.wait()

    if job is not None:
        job.on_fault = save_after_fault
    try:
        with on_shutdown_signal(leave), before_suspend(daemon.save_before_suspend):
            return await daemon.run()
    except GpuLost as loss:
        if is_signaled.is_set():  # The caller must not restart the peer.
            raise PeerError(str(loss)) from loss
        raise
    finally:
        has_saved.set()
