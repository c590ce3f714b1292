"""The manifest and the validation losses of a local swarm, without processes."""

import os
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.nn import functional

from peer.errors import ConfigError
from peer.lm.daemon.local_swarm import swarm_manifest
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.training.evaluation import HeldOutComparison, WeightSpread, mean_loss, measure_losses
from peer.net.identity import Identity
from peer.system.units import size

# ---------------------------------------------------------------- validation losses and divergence


@given(seed=st.integers(0, 999), count=st.integers(1, 6), distance=st.sampled_from([0.0, 1e-4, 1e-2, 1.0]))
def test_weight_spread_has_the_mean_and_the_divergence_of_the_models(seed: int, count: int, distance: float) -> None:
    generator = torch.Generator().manual_seed(seed)
    rows = torch.randn(22, generator=generator) + distance * torch.randn(count, 22, generator=generator)
    before, spread = rows.clone(), WeightSpread()
    for row in rows:
        spread.add({"a": row[:15].view(5, 3), "b": row[15:]})
    assert torch.equal(rows, before)
    mean = rows.double().mean(0)
    found = torch.cat([tensor.flatten() for tensor in spread.mean.values()]).double()
    assert torch.allclose(found, mean, rtol=0, atol=1e-6)
    expected = (rows - mean).square().sum(1).mean().sqrt() / mean.norm()
    assert spread.divergence == pytest.approx(float(expected), rel=1e-3, abs=1e-7)


def test_mean_loss_weights_tokens_equally_with_a_short_last_batch() -> None:
    run = swarm_manifest("", 2)
    model = causal_lm.build_model(run.config, 1).eval()
    windows = np.random.default_rng(0).integers(0, 256, (5, 17))
    tokens = torch.from_numpy(windows)
    with torch.no_grad():
        logits = model(tokens[:, :-1]).logits
    expected = functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())
    found = mean_loss(model, [windows[:4], windows[4:]], torch.device("cpu"))
    assert found == pytest.approx(float(expected), rel=1e-5)


def test_equal_models_are_evaluated_once() -> None:
    run = swarm_manifest("", 2)
    window = np.random.default_rng(0).integers(0, 256, (1, 17))
    model, forwards = causal_lm.build_model(run.config, 0), []
    model.register_forward_hook(lambda *_: forwards.append(1))
    one, other = (
        {name: each.detach() for name, each in causal_lm.build_model(run.config, n).named_parameters()} for n in (1, 2)
    )
    comparison = HeldOutComparison(model, [window], torch.device("cpu"))
    losses = [comparison.add(weights) for weights in (one, dict(one), other, one)]
    assert losses[0] == losses[1] == losses[3] != losses[2]
    assert len(forwards) == 3


def test_peers_and_their_average_are_evaluated_on_the_same_tokens() -> None:
    run = swarm_manifest("", 2)
    heldout = np.random.default_rng(0).integers(0, 256, 1025, dtype=np.uint16)
    first = {name: weight.detach() for name, weight in causal_lm.build_model(run.config, run.seed).named_parameters()}
    other = {name: weight.detach() for name, weight in causal_lm.build_model(run.config, 7).named_parameters()}
    mean = {name: (first[name] + other[name]) / 2 for name in first}
    both = measure_losses(run, heldout, [first, None, other])
    alone = measure_losses(run, heldout, [mean])
    assert both.peers[0] == both.start
    assert both.peers[1] is None
    assert both.average == pytest.approx(alone.peers[0], abs=1e-5)
    assert alone.divergence == 0.0
    none = measure_losses(run, heldout, [None])
    assert (none.start, none.average, none.divergence) == (both.start, None, None)


# ---------------------------------------------------------------- the manifest


def test_the_manifest_is_the_preset_with_the_given_values() -> None:
    preset = Manifest.preset("gpt-nano")
    run = swarm_manifest("gpt-nano", 4, rounds=3, seed=9)
    assert (run.rounds, run.seed) == (3, 9)
    assert (run.outer, run.inner_steps) == (preset.outer, preset.inner_steps)
    assert run.run_id != preset.run_id
    assert Manifest.parse(run.to_toml()).run_id == run.run_id


def test_a_shorter_swarm_has_a_shorter_warm_up_and_decay() -> None:
    whole, short = swarm_manifest("gpt-10m", 2), swarm_manifest("gpt-10m", 2, rounds=1)
    for key in ("warmup_rounds", "decay_rounds"):
        assert getattr(short.schedule, key) == pytest.approx(getattr(whole.schedule, key) / whole.rounds)


def test_peers_of_a_local_swarm_need_no_link_to_an_organized_run(tmp_path: Path) -> None:
    signed = Manifest.preset("gpt-nano").sign(Identity.generate())
    (tmp_path / "run.toml").write_text(signed.to_toml())
    assert swarm_manifest("", 4, file=tmp_path / "run.toml") == swarm_manifest("gpt-nano", 4)


def test_every_daemon_reads_the_same_data_and_has_a_shard(tmp_path: Path) -> None:
    assert swarm_manifest("gpt-nano", 4).data.corpus[0] == "moby-dick"
    assert swarm_manifest("gpt-nano", 4, data=("moby-dick",)).data.corpus[0] == "moby-dick"
    assert swarm_manifest("gpt-nano", 4, 2, ("some/*.txt",)).data.corpus[0] == os.path.join(os.getcwd(), "some/*.txt")
    assert swarm_manifest("gpt-nano", 100).shards == 100


def test_a_manifest_file_can_replace_the_preset(tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    file.write_text('model = "gpt-nano"\nname = "ours"\nrounds = 7\nseed = 5\n[exchange]\ncodec = "none"\n')
    run = swarm_manifest("", 2, file=file)
    assert (run.name, run.rounds, run.seed, run.exchange.codec) == ("swarm-ours", 7, 5, "none")
    assert swarm_manifest("", 2, rounds=2, seed=1, file=file).seed == 1
    with pytest.raises(ConfigError, match="omit --model"):
        swarm_manifest("gpt-10m", 2, file=file)


def test_local_swarm_waits_for_no_more_peers_than_it_starts(tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    file.write_text('model = "gpt-nano"\npeers = 4\n')
    assert [swarm_manifest("", count, rounds=2, file=file).peers for count in (3, 5)] == [3, 4]


def test_impossible_numbers_of_peers_and_rounds_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"number of peers .* got 0"):
        swarm_manifest("gpt-nano", 0)
    with pytest.raises(ConfigError, match="rounds is 0"):
        swarm_manifest("gpt-nano", 4, rounds=0)


# ---------------------------------------------------------------- output


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (2_345_678, "2.3 MB"), (5e12, "5.0 TB")]
)
def test_byte_counts_are_printed_with_a_unit(count: float, text: str) -> None:
    assert size(count) == text
