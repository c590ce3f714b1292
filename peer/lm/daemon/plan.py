"""Reports the plan, progress and estimated duration of a run."""

import logging
import math
import shlex

from peer import Optimizer, Swarm
from peer.events import TaskInfo
from peer.lm.daemon.config import Config
from peer.lm.daemon.run_data import DEFAULT_EPOCHS, describe_corpus, describe_files, select_data
from peer.lm.data import source
from peer.lm.manifest import DataConfig, Manifest
from peer.lm.model_choice import larger_preset
from peer.lm.training.model_summary import describe_model
from peer.lm.training.trainer import Trainer
from peer.monitoring.status import Status
from peer.replica.checkpoints.retention import default_budget
from peer.run.amendment_store import AmendmentStore
from peer.run.forecast import Forecast
from peer.run.time_left import ProgressRate
from peer.system import memory
from peer.system.home import Home
from peer.system.units import counted, duration, quantity, rate, size

SETTLED_STEPS, SLOW_STEP_S = 10, 3.0
"""Thresholds that determine when the training speed is reported.

The speed is reported after `SETTLED_STEPS` steps, or earlier if a CPU step takes more than `SLOW_STEP_S` seconds.
"""

MIN_STEPS = 16
"""A run with fewer steps in total is reported as too short."""

MIN_ROUND_STEPS = 8
"""Minimum expected number of inner steps per round. A machine that completes fewer steps is reported as too slow."""

SMALL_PRESET, SMALL_STEP_COST = "gpt-10m", 10e6 * 8192
"""The preset to suggest on a slow machine, and its cost per step (parameter count × tokens per step)."""

EXAMPLE_BITS_PER_S = 20e6

THROTTLING = "this peer idles while it is ahead of its exchanges or of a slower peer, so that all data is learned"

FORECAST_CHANGE = 1.5
"""Factor by which the estimated speed-up has to change for the forecast to be logged again."""

logger = logging.getLogger(__name__)


def report_plan(config: Config, run: Manifest, trainer: Trainer, info: TaskInfo) -> None:
    """Log the run's model, data and length, and the expected memory usage, disk usage and traffic."""
    trained = sum(each.numel() for each in trainer.model.parameters() if each.requires_grad)
    weights_bytes, corpus = 4 * trained, info.dataset_size
    disk_bytes = config.max_disk or run.disk_budget(weights_bytes) or default_budget(weights_bytes, 3 * weights_bytes)
    amendment = AmendmentStore(run, Home(config.home).amendment(run.run_id)).current
    data = select_data(config, run, amendment.phases)
    is_streamed = any(each.dataset for each in source.parse(data.train))
    own = f"; this peer reads {', '.join(data.train)}" if config.data else ""
    batch = _describe_batch(run.data)
    if trainer.data != run.data:
        batch += (
            f"; to fit its {'data' if run.is_pretrained else 'GPUs'}, this peer uses {_describe_batch(trainer.data)}"
        )
    budget = amendment.budget(run.tokens)
    steps = -(-budget // run.tokens_per_step) if budget else 0
    total_time = f", after {duration(run.rounds * run.round_seconds)}" if run.round_seconds and not run.tokens else ""
    used, left_out = describe_files(data.train)
    rows = {
        **describe_model(run),
        "data": describe_corpus(run, amendment.phases)
        + (f", about {quantity(corpus // run.count_corpora())} tokens" if corpus else own),
        "files": used,
        "left out": left_out,
        "held out": trainer.reader.split,
        "unused": trainer.reader.problems,
        "length": amendment.describe_end(run.rounds, run.tokens) + ("" if amendment.rounds else total_time),
        "steps": f"{steps:,} in all, each on {batch}" if steps else f"each on {batch}",
        "throttle": THROTTLING if run.exchange.is_throttled else "",
        "speed": trainer.gradients.backend.slowdown,
        "memory": f"needs about {size(info.memory_bytes)} of {size(memory.installed_bytes())} of RAM",
        "disk": f"up to {size(disk_bytes)} of checkpoints in '{config.home}'",
        "traffic": describe_traffic(config)
        + ("; the data downloads about 3 bytes per token" if is_streamed else "")
        + (f"; quota {size(config.quota)} per month" if config.quota else ""),
    }
    logger.info("plan:\n%s", _format_rows(rows))
    if 0 < steps < MIN_STEPS:
        logger.warning(
            f"this run has only {counted(steps, 'step')}, so the model will learn little; start one with more data or "
            "more --epochs"
        )
    own_steps = (trainer.reader.tokens or 0) / (trainer.data.batch * trainer.data.sequence_length)
    needed = round(own_steps * trainer.step_work * run.count_corpora())
    # The length of a run is planned from the organizer's data.
    if run.is_pretrained and budget and run.epochs and budget < min(1.0, run.epochs / 2) * needed:
        logger.warning(
            f"this peer's share of the run covers only about {budget / needed:.0%} of its data; for one full pass, "
            f"ask the organizer to extend the run: peer run amend --tokens {needed}"
        )


def _describe_batch(data: DataConfig) -> str:
    return f"{counted(data.batch, 'sequence')} of {data.sequence_length:,} tokens"


def describe_traffic(config: Config) -> str:
    """Describe the most that exchanges transfer in a day. The bandwidth has not been measured yet."""
    limit = min(config.max_upload or math.inf, config.max_download or math.inf)
    bits_per_s = limit if limit < math.inf else config.bandwidth.allowance(EXAMPLE_BITS_PER_S)
    cause = f"for every {rate(EXAMPLE_BITS_PER_S)} of idle upload bandwidth"
    if limit < math.inf:
        cause = "(--max-upload)" if limit == config.max_upload else "(--max-download)"
    daily = size(bits_per_s * 86_400 / 8)
    return f"exchanges use up to {daily} per day each way {cause}, and less if more would gain almost nothing"


def report_model(run: Manifest) -> None:
    """Log the part of the plan that is known before the weights are downloaded."""
    logger.info("model to train:\n%s", _format_rows(describe_model(run)))


def _format_rows(rows: dict[str, str]) -> str:
    return "\n".join(f"  {name:<8} {text}" for name, text in rows.items() if text)


class ProgressReporter:
    """Logs the estimated duration and the forecast once the speeds are known."""

    def __init__(self, config: Config, run: Manifest, swarm: Swarm, optimizer: Optimizer) -> None:
        self._config = config
        self._run = run
        self._info = swarm.info
        self._optimizer = optimizer
        self._parameters = swarm.info.parameters
        self._steps = 0
        self._is_cpu = all(each.is_cpu for group in optimizer.param_groups for each in group["params"])
        self._reported_time = self._warned_of_epochs = False
        self._reported_speedup = 0.0
        self._checked_work = 0.0

    def update(self, status: Status) -> None:
        """Log the estimated remaining time, the forecast and any warnings.

        This method is called after every step, but logs each message only once, unless the forecast changes.

        Args:
            status: The peer's status according to the events that it has logged so far.
        """
        progress = self._optimizer.progress
        self._steps = self._steps + 1
        is_slow_cpu = progress.step_s > SLOW_STEP_S and self._is_cpu and self._steps > 1  # The first also warms up.
        if self._optimizer.finished or not progress.step_s or (self._steps < SETTLED_STEPS and not is_slow_cpu):
            return
        final_work = progress.final_work or 0
        if not self._reported_time:
            self._reported_time = True
            line = f"time left if training alone ({progress.work_per_s:,.0f} tokens/s): {self._describe_rest_alone()}"
            if progress.others_per_s:
                line += f"; with the current swarm: {self._describe_rest(progress.left_s or 0.0, final_work)}"
            logger.info(line)
            # The warning suggests a smaller preset, which is not an option for a pretrained model.
            if not self._run.is_pretrained:
                self._warn_if_slow()
        self._report_forecast(status.forecast)
        self._report_if_too_long(final_work)
        epochs = final_work / self._info.dataset_size if self._info.dataset_size else 0.0
        if epochs > 2 * DEFAULT_EPOCHS and not (self._warned_of_epochs or self._run.epochs):
            self._warned_of_epochs = True
            advice = f"start a run with more data or with --epochs {DEFAULT_EPOCHS}"
            if self._run.organizer and (home := Home(self._config.home)).organizer_key.exists():
                advice += f", or end this one early: peer run amend --finish-in 5{home.option}"
            elif self._run.organizer:
                advice = "tell the organizer, who can end the run early"
            logger.warning(
                f"this run will make about {epochs:,.0f} passes over its corpus, so the model may memorize it; {advice}"
            )

    def _report_forecast(self, forecast: Forecast | None) -> None:
        if forecast and not 1 / FORECAST_CHANGE < self._reported_speedup / forecast.speedup < FORECAST_CHANGE:
            self._reported_speedup = forecast.speedup
            logger.info(f"forecast: {forecast}{forecast.advice}")

    def _report_if_too_long(self, final_work: int) -> None:
        """Say once that a larger model would be better. The question is asked again whenever the estimate doubles."""
        if self._run.is_pretrained or final_work <= 2 * self._checked_work:
            return
        self._checked_work = final_work
        if larger := larger_preset(self._run.model, final_work):
            self._checked_work = math.inf
            logger.info(
                f"this run is far too long for {self._run.model}: it will train on about "
                f"{final_work / self._parameters:,.0f} tokens per parameter, and by published scaling laws, "
                f"{larger[0]} would reach the same loss with 1/{larger[1]:.0f} of the compute. To compare the presets "
                "for a new run: peer run forecast"
            )

    def describe_progress(self) -> str:
        """Describe the progress of the current round in one line.

        Returns:
            The description, or an empty string if the peer is only serving the final model.
        """
        progress = self._optimizer.progress
        if progress.round >= progress.rounds:
            return "" if self._config.serve else "still averaging with the other peers"
        if progress.left_s is None:
            return f"round {progress.round + 1}: the first step is still running"
        done = f"is {progress.fraction:.0%} done ({counted(progress.steps, 'step')})"
        state = done if progress.steps else "is still in its first step"
        return f"round {progress.round + 1} {state}; the run ends in {duration(progress.left_s)}"

    def _describe_rest_alone(self) -> str:
        progress = self._optimizer.progress
        round_s = max(self._run.round_seconds or progress.round_s, progress.step_s)
        rate = ProgressRate(progress.round + progress.fraction, progress.work, round_s, progress.work_per_s)
        limits = progress.rounds, progress.budget
        return self._describe_rest(rate.seconds_left(*limits), rate.final_work(*limits))

    def _describe_rest(self, left_s: float, tokens: int) -> str:
        corpus = self._info.dataset_size
        epochs = f" ({tokens / corpus:,.2f} epochs)" if corpus else ""
        return f"{duration(left_s)}, ending at {quantity(tokens)} tokens{epochs}"

    def _warn_if_slow(self) -> None:
        run, step_s = self._run, self._optimizer.progress.step_s
        if (
            run.model != "gpt-nano"
            and run.round_seconds
            and step_s > max(SLOW_STEP_S, run.round_seconds / MIN_ROUND_STEPS)
        ):
            small_step_s = step_s * SMALL_STEP_COST / (self._parameters * run.tokens_per_step)
            preset = SMALL_PRESET if small_step_s < min(step_s / 2, run.round_seconds / MIN_ROUND_STEPS) else "gpt-nano"
            options = [word for each in self._config.data for word in ("--data", each)]
            command = shlex.join(["peer", "join", "--model", preset, *options, "--home", f"{self._config.home}-small"])
            logger.warning(
                f"this machine is too slow for {run.model} ({counted(max(1, int(run.round_seconds / step_s)), 'step')} "
                f"per round, compared with hundreds on a GPU); try a smaller model: {command}"
            )
