"""What the changelog promises to users of 0.7.0, which has written the home and the link of these tests."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from peer.cli.export import command as export
from peer.errors import ConfigError
from peer.net.join_link import JoinLink
from peer.net.version import Version

HOME = Path(__file__).with_name("home-0.7.0")
LINK = (
    "peerloom:67oBAUmaQZHFRbmPyHSkKQ4hWK9J5yWkBzggJUM1eQh3Ag2KJ5rQVw3U97WCy8czVbaLvd3hGjbL5HC6w24D4tx9Xr1BgXmrM9iLC3rh"
    "Dca5LqamwWSeY"
)


def test_the_model_of_an_old_home_is_exported(tmp_path: Path) -> None:
    home = shutil.copytree(HOME, tmp_path / "home")
    result = CliRunner().invoke(export, [str(tmp_path / "model"), "--home", str(home)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    (saved,) = HOME.glob("checkpoints/*/weights.safetensors")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    exported = {f"weights/{name}": weight for name, weight in model.named_parameters()}
    torch.testing.assert_close(exported, load_file(saved), rtol=0, atol=0)


def test_the_holder_of_an_old_link_is_told_to_get_a_new_one() -> None:
    with pytest.raises(ConfigError, match=rf"older version.*{Version().release}.*new link"):
        JoinLink.parse(LINK)
