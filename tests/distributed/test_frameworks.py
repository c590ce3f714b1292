"""Two DDP jobs train one model with each of the supported frameworks."""

import json
from pathlib import Path

import pytest

from tests.support.jobs import start_job
from tests.support.process_swarm import Processes

SCRIPT = Path(__file__).with_name("framework_script.py")
SAMPLES_PER_STEP = 2 * 2 * 4  # ranks, accumulated batches, and the batch size


@pytest.mark.realtime
@pytest.mark.parametrize("framework", ["accelerate", "transformers", "lightning"])
def test_two_jobs_read_different_data_and_end_on_one_model(processes: Processes, framework: str) -> None:
    folder = processes.folder
    launched_ranks = 0 if framework == "lightning" else 2  # Lightning can also start its ranks itself.
    first = start_job(processes, "ann", launched_ranks, SCRIPT, framework, folder / "ann")
    processes.until(lambda: processes.events("ann", "start"))
    link = processes.events("ann", "start")[0]["link"]
    start_job(processes, "ben", 2, SCRIPT, framework, folder / "ben", link).succeed()
    first.succeed()
    paths = [folder / f"{name}.{rank}.json" for name in ("ann", "ben") for rank in range(2)]
    processes.until(lambda: all(path.exists() for path in paths))
    results = [json.loads(path.read_text()) for path in paths]

    assert all(each["is_one_model"] for each in results)
    assert results[0]["weights"] == results[1]["weights"] and results[2]["weights"] == results[3]["weights"]
    assert results[0]["weights"] == pytest.approx(results[2]["weights"], abs=0.01)
    assert results[0]["weights"] == pytest.approx([1, 1, 1], abs=0.3)
    assert len({tuple(each["seen"][:4]) for each in results}) == len(results)
    for name in ("ann", "ben"):
        assert processes.events(name, "exchange")
        assert all(each["tokens"] == SAMPLES_PER_STEP * each["steps"] for each in processes.events(name, "round"))
