"""`peer simulate`: options, result files, table and JSON output, and Ctrl-C handling."""

import json
import math
import re
import signal
from pathlib import Path
from typing import get_args

import pytest
from click.testing import Result

from peer.cli.simulate import ALGORITHMS, GRAPHS, command
from peer.errors import ConfigError
from peer.simulation import config, results
from peer.simulation.plots import CHARTS
from peer.simulation.results import FILE
from tests.simulation.simulate_command import TEXT, TINY, files, simulate, start
from tests.support.markdown import SIMULATOR_PAGE, rows, section
from tests.support.process_swarm import DEADLINE_S, Processes


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with a text and the manifest of a tiny model."""
    folder = tmp_path_factory.mktemp("simulate")
    (folder / "text.txt").write_text(TEXT)
    model = {"model_type": "gpt2", "vocab_size": 257, "bos_token_id": 256, "eos_token_id": 256, **TINY}
    (folder / "tiny.json").write_text(json.dumps(model))
    (folder / "run.toml").write_text(
        'model = "tiny.json"\ntokenizer = "bytes"\nrounds = 3\ninner_steps = 2\n'
        f'[data]\ncorpus = "{folder}/text.txt"\nsequence_length = 16\nbatch = 2\n'
    )
    return folder


@pytest.fixture(scope="module")
def first(base: Path) -> Result:
    return simulate(base, "--run", "run.toml", "--peers", "3", "--seed", "4", "--out", "first", "--json")


@pytest.fixture(scope="module")
def again(base: Path, first: Result) -> Result:
    return simulate(base, "--run", "run.toml", "--peers", "3", "--seed", "4", "--out", "again")


@pytest.mark.slow
def test_json_output_is_the_outcome_of_the_simulation(base: Path, first: Result) -> None:
    assert first.exit_code == 0
    result = results.read(base / "first" / FILE)
    assert first.stdout == results.to_json(result.outcome) + "\n"
    assert (result.outcome.algorithm, result.outcome.peers, result.outcome.rounds) == ("peerloom", 3, 3)
    last = result.points[-1]
    assert (result.outcome.heldout_average, result.outcome.heldout_peers) == (last.heldout_average, last.heldout_peers)
    assert result.outcome.bytes_per_round == last.bytes / 3


@pytest.mark.slow
def test_the_results_file_has_the_documented_keys_and_units(base: Path, first: Result) -> None:
    written = json.loads((base / "first" / FILE).read_text())
    outcome = written["outcome"]
    introduction = section(SIMULATOR_PAGE, "Output").partition("\n|")[0]
    assert {f"`{key}`" for key in written} <= set(re.findall(r"`\w+`", introduction))
    assert outcome.keys() == {key for row in rows(SIMULATOR_PAGE, "Output") for key in re.findall(r"`(\w+)`", row[0])}
    assert outcome["tokens"] == 3 * 3 * 2 * 2 * 16  # peers, rounds, steps, sequences and their length
    assert outcome["max_speedup"] == len(outcome["heldout_peers"]) == 3
    assert outcome["heldout_average"] == pytest.approx(math.log(257), rel=0.2)  # nats, after hardly any training


def test_the_results_have_the_settings_and_every_measurement(base: Path, first: Result) -> None:
    result = results.read(base / "first" / FILE)
    assert (result.settings["run"]["seed"], result.settings["peers"], result.settings["device"]) == (4, 3, "cpu")
    assert [point.round for point in result.points] == [0, 1, 2, 3]
    assert result.points[0].bytes == 0 < result.points[1].bytes
    for chart in CHARTS:
        assert (base / "first" / chart.file).read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_same_seed_gives_the_same_results(base: Path, again: Result) -> None:
    assert results.read(base / "again" / FILE).points == results.read(base / "first" / FILE).points


def test_progress_goes_to_standard_error_and_the_table_to_standard_output(again: Result) -> None:
    assert "saving to 'again'" in again.stderr
    assert re.findall(r"^round (\d)/3, loss \d\.\d{3}", again.stderr, re.M) == ["1", "2", "3"]
    assert re.findall(r"^\| (\d) ", again.stdout, re.M) == ["0", "1", "2", "3"]


@pytest.mark.slow
def test_the_options_reach_the_experiment_and_the_default_folder_is_new(base: Path) -> None:
    (base / "links.toml").write_text("step_s = 2.0\n[[peers]]\nup_mbit = 1\n")
    (base / "simulate-peerloom-9").mkdir()
    options = (
        "--run run.toml --algorithm peerloom --peers 4 --rounds 2 --round-seconds 6 --exchanges 1 --codec none "
        "--links links.toml --churn 0.1 --non-iid --seed 9 --inner adamw --device cpu"
    )
    done = simulate(base, *options.split())
    assert "saving to 'simulate-peerloom-9-2'" in done.stderr
    result = results.read(base / "simulate-peerloom-9-2" / FILE)
    settings, run = result.settings, result.settings["run"]
    assert (settings["algorithm"], settings["peers"], settings["graph"]) == ("peerloom", 4, "one-peer")
    assert (Path(settings["links"]).name, settings["churn"], settings["non_iid"]) == ("links.toml", "0.1", True)
    assert (run["rounds"], run["round_seconds"], run["seed"]) == (2, 6, 9)
    assert (run["exchange"]["per_round"], run["exchange"]["codec"]) == (1, "none")
    assert result.outcome.seconds_simulated == 2 * 3 * 2.0  # the final averaging is not counted


@pytest.mark.realtime
def test_an_interrupt_ends_the_simulation_after_the_round_and_keeps_its_results(
    base: Path, tmp_path: Path, processes: Processes
) -> None:
    process = start(processes, "--run", str(base / "run.toml"), "--rounds", "1000000", "--out", "it", "--json")
    processes.until((tmp_path / "it" / FILE).exists)
    process.send_signal(signal.SIGINT)
    assert process.wait(DEADLINE_S) == 130
    outcome = results.read(tmp_path / "it" / FILE).outcome
    assert outcome.rounds < 1000000
    record = json.loads((tmp_path / "out.txt").read_text())
    assert record["rounds"] == outcome.rounds
    assert f"interrupted after round {outcome.rounds} of a run with 1000000 rounds" in processes.log("simulate")
    assert (tmp_path / "it" / CHARTS[0].file).exists()


@pytest.mark.realtime
def test_a_second_interrupt_ends_the_simulation_within_the_round(
    base: Path, tmp_path: Path, processes: Processes
) -> None:
    # The only round would take hours.
    run = ("--run", str(base / "run.toml"), "--rounds", "1", "--inner-steps", "1000000")
    process = start(processes, *run, "--out", "it")
    processes.until((tmp_path / "it" / FILE).exists)
    process.send_signal(signal.SIGINT)
    processes.until(lambda: "press Ctrl-C again" in processes.log("simulate"))
    process.send_signal(signal.SIGINT)
    assert process.wait(DEADLINE_S) == 130
    assert results.read(tmp_path / "it" / FILE).outcome.rounds == 0


def test_choices_and_defaults_match_the_simulator() -> None:
    assert tuple(ALGORITHMS) == config.ALGORITHMS
    assert get_args(config.Graph) == GRAPHS
    defaults = {parameter.name: parameter.default for parameter in command.params}
    settings = config.Settings()
    assert (defaults["algorithm"], defaults["peers"]) == (settings.algorithm, settings.peers)


def test_a_folder_in_use_is_refused_and_not_changed(base: Path, first: Result) -> None:
    before = files(base / "first")
    with pytest.raises(ConfigError, match=r"'first'.*--out"):
        simulate(base, "--run", "run.toml", "--out", "first")
    assert files(base / "first") == before
