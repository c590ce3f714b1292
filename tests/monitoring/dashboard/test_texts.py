"""The dashboard generates text from the latest checkpoint in a worker process, and keeps samples in the home."""

from contextlib import aclosing
from itertools import pairwise
from pathlib import Path

import psutil
import pytest
from aiohttp.test_utils import TestClient, TestServer

from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.monitoring.dashboard.pages import HomePage
from peer.monitoring.dashboard.server import application
from peer.monitoring.dashboard.texts import MAX_SAMPLES, Samples, generate, most_redundant
from peer.replica.checkpoints import checkpoint
from peer.replica.state import State
from peer.system.home import Home

RUN = Manifest.preset("gpt-nano")


def save(home: Home, round: int) -> None:
    weights = {name: weight.detach() for name, weight in causal_lm.build_model(RUN.config, seed=7).named_parameters()}
    anchor = {name: 0 * weight for name, weight in weights.items()}
    checkpoint.save(home.path, State(weights, anchor, {}, round=round), RUN.run_id)


@pytest.mark.realtime
async def test_generation_is_streamed_and_cancelled_and_samples_are_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.setpriority", lambda *_: None)  # other tests would starve the process
    home, before = Home(tmp_path), psutil.Process().children()
    home.manifest.write_text(RUN.to_toml())
    async with TestClient(TestServer(application(HomePage(home)))) as client:
        origin = {"Origin": str(client.make_url("/").origin())}
        response = await client.post("/text", data="Once", headers=origin)
        assert response.status == 409 and "no checkpoint" in await response.text()
    save(home, round=3)
    async with aclosing(generate(home, "Once", "--tokens", "1000000", "--temperature", "0")) as output:
        first, second = await anext(output), await anext(output)
    assert first.startswith(b"Once") and second
    assert set(psutil.Process().children()) <= set(before)
    await Samples(home).update(3)
    assert [sample["round"] for sample in Samples(home).all] == [3]


def test_samples_from_early_rounds_are_kept_longest() -> None:
    rounds: list[int] = []
    for round in range(1, 5000):
        rounds.append(round)
        if len(rounds) > MAX_SAMPLES:
            del rounds[most_redundant(rounds)]
    assert (rounds[:3], rounds[-1], len(rounds)) == ([1, 2, 3], 4999, MAX_SAMPLES)
    assert max(after / before for before, after in pairwise(rounds[4:])) < 1.5
