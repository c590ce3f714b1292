"""Every new run bounds the speed of a peer by the size of its model."""

from dataclasses import replace
from pathlib import Path

import pytest

from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.machines import GPUS
from peer.lm.manifest import Manifest
from peer.lm.models import configs
from peer.net.identity import Identity
from tests.lm.families import FAMILIES


def headroom(run: Manifest) -> float:
    """Return the bound as a multiple of the speed of eight H100s."""
    parameters = sum(each.numel() for each in run.build_on_meta().parameters())
    return (run.exchange.max_speed or 0.0) / (8e12 * GPUS["h100"].tflops / (6 * parameters))


@pytest.mark.parametrize("name", configs.preset_names())
def test_a_preset_leaves_room_for_the_fastest_node(name: str) -> None:
    assert 5 < headroom(Manifest.preset(name)) < 25


def test_custom_and_pretrained_models_are_bounded_by_their_own_size(tmp_path: Path) -> None:
    FAMILIES["gemma3_text"].save(base := tmp_path / "base")
    for run in (Manifest.preset(str(base)), define_fine_tuning(base), define_fine_tuning(base, rank=4)):
        assert 5 < headroom(run) < 25


def test_a_manifest_sets_its_own_bound() -> None:
    assert Manifest.parse('model = "gpt-nano"\n[exchange]\nmax_speed = 7').exchange.max_speed == 7


def test_a_signed_run_without_a_bound_keeps_its_id() -> None:
    run = Manifest.preset("gpt-nano")
    run = replace(run, exchange=replace(run.exchange, max_speed=None)).sign(Identity(bytes(32)))
    loaded = Manifest.parse(run.to_toml())
    assert (loaded.run_id, loaded.signature_valid, loaded.exchange.max_speed) == (run.run_id, True, None)
