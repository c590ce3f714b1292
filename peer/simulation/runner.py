"""Utilities for running a single simulation in the current process, or a grid of simulations in a process pool."""

import hashlib
import json
import math
import multiprocessing
import os
import signal
from collections.abc import Callable, Iterable, MutableSequence, Sequence
from concurrent.futures import FIRST_COMPLETED, wait
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import fmean
from typing import Any, Self

import torch

from peer.averaging.pacing import BandwidthBudget
from peer.errors import ConfigError, PeerError
from peer.lm.data import token_files
from peer.lm.data.source import find_files
from peer.lm.data.token_files import Corpus
from peer.lm.training.evaluation import HeldOutComparison, mean_loss
from peer.replica.auxiliary import auxiliary_weight
from peer.run.forecast import Machine, estimate_speedup, total_weight, with_auxiliary, with_downloads
from peer.simulation import network_model, results
from peer.simulation.config import Experiment, Grid, folder_name
from peer.simulation.network_model import OnlineTimes
from peer.simulation.plots import mean_over_seeds
from peer.simulation.results import Point, Result, Row, SimulationOutcome
from peer.simulation.synchronous import Synchronous
from peer.simulation.virtual_peers import CHUNK_TOKENS, World
from peer.simulation.virtual_swarm import VirtualSwarm
from peer.system.subprocesses import worker_pool

HELDOUT_TOKENS = 32768
"""Number of validation tokens used to compute the reported losses."""


def load_corpora(experiment: Experiment, cache: Path | None = None) -> list[Corpus]:
    """Load each of an experiment's data sources, and optionally cache their tokens in a folder."""
    run = experiment.run
    tokenizer = run.load_tokenizer()
    return [
        token_files.load_corpus(each, tokenizer, cache, length=run.data.sequence_length) for each in run.data.corpus
    ]


class Simulation:
    """A simulation in progress. Use it as a context manager, which stops the remaining peers on exit."""

    def __init__(self, experiment: Experiment, corpora: Sequence[Corpus], device: torch.device) -> None:
        run = experiment.run
        self.experiment = experiment
        self.round = 0
        links = experiment.load_links()
        self.world = World(experiment, corpora, links, experiment.load_churn(links), device)
        self._train_loss: float | None = None
        self._seconds = 0.0
        self._sent_bytes = 0.0
        self._sweep_bits = experiment.sweep_bits
        batch = max(1, CHUNK_TOKENS // run.data.sequence_length)
        max_tokens = HELDOUT_TOKENS // len(corpora)
        self._heldout = [self.world.heldout_batches([at], batch, max_tokens) for at in range(len(corpora))]
        self.algorithm = VirtualSwarm(self.world) if experiment.algorithm == "peerloom" else Synchronous(self.world)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.algorithm.close()

    @property
    def completed(self) -> float:
        """The fraction of the run that has been simulated, by rounds or by its token budget."""
        run = self.experiment.run
        tokens = max((each.state.tokens for each in self.algorithm.replicas.values()), default=0)
        return min(1.0, max(self.round / run.rounds, tokens / (run.tokens or math.inf)))

    @property
    def over(self) -> bool:
        """Whether the whole run has been simulated."""
        return self.completed == 1

    def run(
        self,
        save: Callable[[Result], None],
        progress: Callable[[int, float | None], None] = lambda round, loss: None,
        stop: Callable[[], bool] = lambda: False,
    ) -> Result:
        """Simulate all rounds and return the result.

        Args:
            save: Called with the intermediate result after each measurement.
            progress: Called after each round with the number of completed rounds and the mean training loss.
            stop: Called after each round. If it returns True, the simulation ends early.
        """
        points: list[Point] = []
        while True:
            points.append(self.measure())
            settings = asdict(self.experiment) | {"device": self.world.device.type}
            result = Result(settings, self.world.model_bytes, tuple(points), self._outcome(points[-1]))
            save(result)
            if self.over or stop():
                return result
            evaluations = self._due_evaluations
            while True:
                progress(self.round + 1, self.advance())
                if self._due_evaluations > evaluations or stop():
                    break

    def advance(self) -> float | None:
        """Simulate one round and return its mean training loss. The last round includes the final exchanges."""
        self._train_loss = self.algorithm.simulate_round(self.round)
        self.round += 1
        self._seconds = self.world.now_s
        self._sent_bytes = fmean(peer.sent_bytes for peer in self.world.peers)
        if self.over:
            self.algorithm.finish()
        return self._train_loss

    def measure(self) -> Point:
        """Measure the divergence and the validation losses of the averaged model and each online peer."""
        world, model = self.world, self.world.model
        survey = HeldOutComparison(model, list(chain(*self._heldout)), world.device)
        losses = tuple(survey.add(world.peers[index].weights, weight) for index, weight in self._weigh_peers().items())
        average = survey.average()
        sources = tuple(mean_loss(model, each, world.device) for each in self._heldout) if self._heldout[1:] else ()
        model.train()
        return Point(
            round=self.round,
            seconds=self._seconds,
            bytes=self._sent_bytes,
            train_loss=self._train_loss,
            heldout_average=average,
            heldout_peers=losses,
            heldout_sources=sources,
            divergence=survey.spread.divergence or 0.0,
        )

    def _weigh_peers(self) -> dict[int, float]:
        """Return the weight of each online peer in the averaged model. A peer that is still joining has none."""
        equal = dict.fromkeys(self.world.present, 1.0)
        if not isinstance(self.algorithm, VirtualSwarm):
            return equal
        replicas = {index: replica for index, replica in self.algorithm.replicas.items() if index in equal}
        return self.algorithm.inspect(lambda: {index: each.work_weight for index, each in replicas.items()}) or equal

    @property
    def _due_evaluations(self) -> int:
        """The number of evaluations after the initial one that are due by now. The last one is due at the end."""
        return math.floor(self.completed * self.experiment.evaluations + 1e-9)

    @property
    def _online_shares(self) -> list[float]:
        """The fraction of the run during which each peer is online."""
        world = self.world
        return [world.presence.online_share(at, world.run.rounds * world.round_s) for at in range(len(world.peers))]

    def _outcome(self, last: Point) -> SimulationOutcome:
        peers = self.world.peers
        speeds = [link.batches_per_s for link in self.world.links.peers]
        return SimulationOutcome(
            algorithm=self.experiment.algorithm,
            peers=self.experiment.peers,
            rounds=last.round,
            heldout_average=last.heldout_average,
            heldout_peers=last.heldout_peers,
            divergence=last.divergence,
            bytes_per_round=last.bytes / max(1, last.round),
            seconds_simulated=last.seconds,
            optimizer_bytes=max((replica.optimizer_bytes for replica in self.algorithm.replicas.values()), default=0),
            tokens=sum(peer.tokens for peer in peers),
            sweeps=8 * last.bytes / self._sweep_bits,
            max_speedup=math.sumprod(speeds, self._online_shares) / max(speeds),
            is_complete=self.over,
        )


def forecast(experiment: Experiment, seconds: float) -> float | None:
    """Return the speed-up that an organizer would be told, unless the forecast does not cover the experiment."""
    links = experiment.load_links()
    if experiment.algorithm != "peerloom" or not seconds or any(math.isinf(each.up_mbit) for each in links.peers):
        return None
    presence = OnlineTimes(experiment.load_churn(links), experiment.peers)
    sweep_bits = experiment.sweep_bits
    machines = []
    for peer, link in enumerate(links.peers):
        share = presence.online_share(peer, seconds)
        machine = Machine(
            link.batches_per_s, sweep_bits / BandwidthBudget().allowance(1e6 * link.up_mbit), share, link.step_s
        )
        arrivals = sum(each.present and each.peer == peer for each in presence.between(0.0, seconds))
        machines.append(with_downloads(machine, share * seconds / arrivals) if arrivals and share else machine)
    if links.auxiliaries:
        machines = with_auxiliary(machines, auxiliary_weight(total_weight(machines), 1.0), seconds)
    return estimate_speedup(machines, seconds)


def check(experiment: Experiment) -> None:
    """Raise `ConfigError` for configuration errors that can be detected without training."""
    run = experiment.run
    for each in run.data.corpus:
        find_files(each)
    experiment.load_links()
    network_model.churn(experiment.churn or "0", experiment.peers, 1.0, 1, 0)
    run.check_inputs_fit()
    run.build_on_meta()


def check_grid(grid: Grid) -> None:
    """Validate one experiment from each run of a grid. Error messages include the label of the run."""
    for label, experiment in {each.label: each for each in grid.experiments}.items():
        try:
            check(experiment)
        except ConfigError as error:
            raise ConfigError(f"run '{label}': {error}") from error


@dataclass(frozen=True)
class GridJob:
    """A single experiment of a grid and the path of its results file."""

    experiment: Experiment
    file: Path

    def result(self) -> Result | None:
        """Return the results, or None if the simulation is incomplete."""
        result = results.read(self.file) if self.file.exists() else None
        return result if result is not None and result.outcome.is_complete else None


def plan(experiments: Iterable[Experiment], folder: Path, device: torch.device) -> list[GridJob]:
    """Return one job per experiment.

    The name of each results file contains a hash of the settings, the input files and the device, so changing any of
    these causes the experiment to be rerun.
    """
    corpora = {token_files.BUILT_IN: token_files.BUILT_IN}
    jobs = []
    for experiment in experiments:
        run = experiment.run
        corpora |= {each: token_files.fingerprint(find_files(each)) for each in {*run.data.corpus} - corpora.keys()}
        data = replace(run.data, corpus=tuple(corpora[each] for each in run.data.corpus))
        definition = json.loads(replace(run, data=data).canonical())
        if experiment.algorithm != "peerloom":
            definition |= {"outer": experiment.outer and asdict(experiment.outer), "exchange": None}
        values = [
            definition,
            *(device.type, experiment.algorithm, experiment.peers, experiment.graph, experiment.non_iid),
            *(experiment.sweeps, experiment.evaluations, _content(experiment.links), _content(experiment.churn)),
        ]
        digest = hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:12]
        name = f"seed-{run.seed}-{digest}.json"
        jobs.append(GridJob(experiment, folder / "runs" / folder_name(experiment.label) / name))
    return jobs


def _content(source: object) -> str:
    """Return the file's contents if `source` is the path of a file, or `str(source)` otherwise."""
    return Path(str(source)).read_text() if os.path.isfile(str(source)) else str(source)


def simulate(
    jobs: Sequence[GridJob], tokens: Path, processes: int, device: torch.device, progress: Callable[[float], None]
) -> list[str]:
    """Run jobs in a process pool. `KeyboardInterrupt` terminates the workers.

    Args:
        jobs: The simulations to run.
        tokens: Cache folder for tokenized data.
        processes: Number of workers.
        device: The device to train on.
        progress: Called every second with the number of completed jobs, including fractions of the running ones.

    Returns:
        An error message for each failed job.
    """
    corpora = {(job.experiment.run.data.corpus, job.experiment.run.tokenizer): job.experiment for job in jobs}
    for experiment in corpora.values():
        # Tokenize each corpus in advance, so that the workers do not all tokenize it at the same time.
        load_corpora(experiment, tokens)
    failures = []
    completed = multiprocessing.RawArray("d", len(jobs))
    with worker_pool(processes, partial(_prepare_worker, completed)) as pool:
        futures = {pool.submit(_simulate, job, index, tokens, device): index for index, job in enumerate(jobs)}
        try:
            while futures:
                for future in wait(futures, 1.0, FIRST_COMPLETED).done:
                    completed[index := futures.pop(future)] = 1.0
                    if (error := future.exception()) is not None:
                        failed = jobs[index].experiment
                        reason = str(error) if isinstance(error, PeerError) else repr(error)
                        failures.append(f"run '{failed.label}', seed {failed.run.seed}: {reason}")
                progress(sum(completed))
        except KeyboardInterrupt:
            pool.shutdown(wait=False, cancel_futures=True)
            for process in multiprocessing.active_children():
                process.terminate()
            raise
    return failures


_completed: MutableSequence[float] = []
"""In a worker, the completed fraction of each job, in memory that is shared with the parent."""


def _simulate(job: GridJob, index: int, tokens: Path, device: torch.device) -> None:
    def report(round: int, loss: float | None) -> None:
        _completed[index] = min(simulation.completed, 0.99)  # The final averaging and evaluation follow.

    with Simulation(job.experiment, load_corpora(job.experiment, tokens), device) as simulation:
        simulation.run(lambda result: results.write(job.file, result), report)


def _prepare_worker(completed: Any) -> None:
    global _completed
    _completed = completed
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent process handles Ctrl-C and terminates the workers.
    torch.set_num_threads(1)


def summarize(grid: Grid, jobs: Iterable[GridJob]) -> tuple[list[Row], dict[str, list[Point]]]:
    """Summarize the finished jobs of a grid.

    Returns:
        The rows of the comparison table, and a mapping from each label to its measurements averaged over seeds.
    """
    found: dict[str, dict[int, Result]] = {}
    forecasts = {}
    for job in jobs:
        if (result := job.result()) is not None:
            found.setdefault(job.experiment.label, {})[job.experiment.run.seed] = result
            forecasts[job.experiment.label] = forecast(job.experiment, result.outcome.seconds_simulated)
    rows = [
        results.row(label, by_seed, grid.references[label], found.get(grid.references[label], {}))
        for label, by_seed in found.items()
    ]
    rows = [
        replace(row, forecast=forecasts[row.label], speedup=results.speedup(found[row.label], found.values()))
        for row in rows
    ]
    means = {label: mean_over_seeds([result.points for result in by_seed.values()]) for label, by_seed in found.items()}
    return rows, means
