"""End-to-end simulations with `runner`, their measurements against `measure_losses`, and grid jobs."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from peer.lm.data.token_files import Corpus
from peer.lm.training.evaluation import measure_losses
from peer.simulation import results
from peer.simulation.config import ALGORITHMS, Experiment, Grid, experiment
from peer.simulation.results import Point, Result, SimulationOutcome
from peer.simulation.runner import GridJob, Simulation, forecast, plan
from tests.simulation.simulate_command import TEXT
from tests.simulation.tiny_world import CORPUS, CPU, make_experiment, timed, weights


@contextmanager
def finished(experiment: Experiment) -> Iterator[Simulation]:
    with Simulation(experiment, [CORPUS], CPU) as simulation:
        while not simulation.over:
            simulation.advance()
        yield simulation


def outcome_of(experiment: Experiment) -> SimulationOutcome:
    with Simulation(experiment, [CORPUS], CPU) as simulation:
        return simulation.run(lambda _: None).outcome


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_every_algorithm_trains(algorithm: str) -> None:
    experiment = make_experiment(algorithm, exchanges=2)
    run = replace(experiment.run, rounds=6, inner=replace(experiment.run.inner, lr=1e-2))
    corpus = Corpus(np.tile(np.arange(16, dtype=np.uint16), 900), CORPUS.train[:100])
    with Simulation(replace(experiment, run=run), [corpus], CPU) as simulation:
        losses = [simulation.advance() for _ in range(6)]
    assert losses[0] is not None and losses[-1] is not None
    assert losses[-1] < 0.8 * losses[0] < np.log(257)  # the text repeats 16 of 257 symbols


def test_measurements_match_measure_losses() -> None:
    experiment = make_experiment("peerloom")
    with Simulation(experiment, [CORPUS], CPU) as simulation:
        simulation.advance()
        point = simulation.measure()
        truth = measure_losses(experiment.run, CORPUS.heldout, weights(simulation.world))
    assert point.heldout_average == pytest.approx(truth.average, abs=1e-5)
    assert point.heldout_peers == pytest.approx(truth.peers, abs=1e-5)
    assert point.divergence == pytest.approx(truth.divergence, rel=1e-5)


def test_the_time_and_the_traffic_of_the_final_averaging_are_not_counted() -> None:
    with finished(make_experiment("peerloom", exchanges=4, peers=2)) as simulation:
        point = simulation.measure()
        assert point.seconds == pytest.approx(12.0, abs=0.1)
        assert point.seconds < simulation.world.now_s
        assert 0 < point.bytes < min(peer.sent_bytes for peer in simulation.world.peers)


def test_a_simulation_replays_exactly_whether_or_not_it_is_measured() -> None:
    experiment = make_experiment("peerloom", 4, "modulo", peers=2)
    with Simulation(experiment, [CORPUS], CPU) as measured, Simulation(experiment, [CORPUS], CPU) as unmeasured:
        for _ in range(2):
            measured.advance()
            measured.measure()
            unmeasured.advance()
        for one, other in zip(weights(measured.world), weights(unmeasured.world), strict=True):
            assert all(torch.equal(one[name], other[name]) for name in one)


def test_the_upload_of_a_synchronous_run_is_counted_in_the_sweeps_of_a_swarm() -> None:
    with Simulation(make_experiment("diloco"), [CORPUS], CPU) as simulation:
        outcome = simulation.run(lambda _: None).outcome
    assert outcome.tokens == 4 * 4 * 3 * 64  # peers, rounds, steps, tokens per step
    sent_bits = 4 * 1.5 * 8 * simulation.world.model_bytes  # rounds, copies per all-reduce
    assert outcome.sweeps == pytest.approx(sent_bits / make_experiment("peerloom").sweep_bits)


def test_sweeps_give_every_algorithm_the_same_connections() -> None:
    swarm, diloco = (timed(make_experiment(each, sweeps=50), 4, 3.0).load_links() for each in ("peerloom", "diloco"))
    assert swarm == diloco and swarm.peers[0].up_mbit < 1


def test_adamws_state_is_two_moments_of_the_model_and_its_counters() -> None:
    with Simulation(make_experiment("peerloom", 0, peers=2), [CORPUS], CPU) as simulation:
        outcome = simulation.run(lambda _: None).outcome
    world = simulation.world
    assert outcome.optimizer_bytes == 2 * world.model_bytes + 4 * len(world.initial_weights)


def test_diverged_peer_recovers_without_affecting_other_peers() -> None:
    with Simulation(make_experiment("peerloom", codec="modulo", exchanges=2), [CORPUS], CPU) as simulation:
        simulation.advance()
        simulation.world.peers[1].weights["transformer.wte.weight"].detach().fill_(float("nan"))
        for _ in range(2):
            simulation.advance()
        point = simulation.measure()
    assert [bool(np.isfinite(loss)) for loss in point.heldout_peers] == [True] * 4
    assert point.bytes > 0


def test_links_and_churn_are_read_from_files(tmp_path: Path) -> None:
    links, trace = tmp_path / "links.toml", tmp_path / "trace.txt"
    links.write_text("step_s = 0.5\n[[peers]]\nup_mbit = 10\n")
    trace.write_text("2.0 1 leave\n")
    outcome = outcome_of(replace(make_experiment("peerloom", 8, peers=3), links=links, churn=str(trace)))
    assert outcome.seconds_simulated == pytest.approx(4 * 3 * 0.5, abs=0.1)
    assert len(outcome.heldout_peers) == 2


# ---------------------------------------------------------------- jobs of a grid


def job(folder: Path, **changes: object) -> GridJob:
    lines = "\n".join(f"{key} = {value}" for key, value in ({"rounds": 2} | changes).items())
    text = f'[[run]]\nlabel = "a"\nlinks = "lines.toml"\ndata = {{ corpus = "text.txt" }}\n{lines}\n'
    (folder / "grid.toml").write_text(text)
    (found,) = plan(Grid.load(folder / "grid.toml").experiments, folder / "out", CPU)
    return found


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "lines.toml").write_text("[[peers]]\n")
    (tmp_path / "text.txt").write_text(TEXT)
    return tmp_path


@pytest.mark.parametrize("rounds", [1, 2])
def test_only_a_complete_simulation_counts_as_done(folder: Path, rounds: int) -> None:
    found = job(folder)
    assert found.result() is None
    outcome = SimulationOutcome(
        "peerloom", 8, rounds, 2.0, (2.0,), 0.0, 10.0, 1.0, 0, 100, 1.0, 8.0, is_complete=rounds == 2
    )
    result = Result({}, 100, (Point(rounds, 1.0, 10.0, 2.0, 2.0, (2.0,), 0.0),), outcome)
    results.write(found.file, result)
    assert job(folder).result() == (result if rounds == 2 else None)


def test_changed_settings_or_files_invalidate_a_simulation(folder: Path) -> None:
    files = {job(folder).file, job(folder, rounds=3).file, job(folder, churn=0.1).file}
    for name in ("lines.toml", "text.txt"):
        (folder / name).write_text((folder / name).read_text() + "# more\n")
        files.add(job(folder).file)
    assert len(files) == 5


def test_moved_files_do_not_invalidate_a_simulation(folder: Path) -> None:
    before = job(folder)
    experiment = before.experiment
    (folder / "there").mkdir()
    links = (folder / "lines.toml").rename(folder / "there" / "lines.toml")
    text = (folder / "text.txt").rename(folder / "there" / "text.txt")
    run = replace(experiment.run, data=replace(experiment.run.data, corpus=(str(text),)))
    assert plan([replace(experiment, links=links, run=run)], folder / "out", CPU)[0].file == before.file


@pytest.mark.slow
def test_peers_upload_the_requested_sweeps() -> None:
    sweeps = 18
    experiment = make_experiment("peerloom", 64, "modulo", peers=3, sweeps=sweeps)
    config = experiment.run.config | {"n_embd": 64}  # large enough for slices of similar sizes
    # A delta holds its slices for a step, so the peers take ten steps per sweep.
    run = replace(experiment.run, config=config, rounds=9, inner_steps=round(10 * sweeps / 9))
    with Simulation(replace(experiment, run=run), [CORPUS], CPU) as simulation:
        outcome = simulation.run(lambda _: None, stop=lambda: simulation.round == 8).outcome
    assert 0.85 < outcome.sweeps / (8 / 9 * sweeps) <= 1  # Partners do not always have the same slices free.


def test_the_forecast_counts_a_latecomer_from_the_end_of_its_download(tmp_path: Path) -> None:
    def speedup(trace: str) -> float:
        (tmp_path / "churn.txt").write_text(trace)
        settings = {"peers": 2, "rounds": 100, "round_seconds": 10, "sweeps": 100, "churn": "churn.txt"}
        return forecast(experiment("label", 0, settings, tmp_path), 1000.0) or 0.0

    # A sweep takes ten seconds, and a download a minute.
    assert speedup("500 2 join") < speedup("500 2 leave") < speedup("900 2 leave") < 2
    assert speedup("440 2 join") == pytest.approx(speedup("500 2 leave"), rel=0.01)
