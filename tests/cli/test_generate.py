"""`peer generate` prints a prompt and its completion from a home's latest checkpoint."""

import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch
from click import UsageError
from click.testing import CliRunner

from peer.cli.generate import command
from peer.errors import ConfigError
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.replica.checkpoints import checkpoint
from peer.replica.state import State
from peer.system.home import Home
from tests.support.process_swarm import DEADLINE_S, PEER

RUN = Manifest.preset("gpt-nano")


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path / "home")
    home.create()
    home.manifest.write_text(RUN.to_toml())
    return home


def save(home: Home) -> Any:
    """Save a checkpoint and return its model."""
    model = causal_lm.build_model(RUN.config, seed=7)
    weights = {name: weight.detach() for name, weight in model.named_parameters()}
    anchor = {name: torch.zeros_like(weight) for name, weight in weights.items()}
    checkpoint.save(home.path, State(weights, anchor, {}, round=3), RUN.run_id)
    return model


def generate(*arguments: str | Path, stdin: str = "") -> str:
    given = [*map(str, arguments), "--tokens", "12"]
    return CliRunner().invoke(command, given, stdin, catch_exceptions=False, standalone_mode=False).stdout


def test_latest_checkpoint_completes_the_prompt_while_a_daemon_is_running(home: Home) -> None:
    model = save(home)
    ids = torch.tensor([list(b"Once upon a time")])
    expected = model.eval().generate(ids, max_new_tokens=12, do_sample=False)[0].tolist()
    with home.lock(RUN.run_id, "peer"):
        text = generate("Once upon a time", "--home", home.path, "--temperature", "0")
        assert text == generate("--home", home.path, "--temperature", "0", stdin="Once upon a time\n")
    assert text == f"{RUN.load_tokenizer().decode(expected)}\n"


@pytest.mark.slow
def test_sampling_is_random_by_default_and_reproducible_with_a_seed(home: Home) -> None:
    save(home)
    texts = [generate("Once", "--home", home.path, *seed) for seed in ([], [], ["--seed=1"], ["--seed=1"])]
    assert texts[0] != texts[1] and texts[2] == texts[3]


def test_missing_model_is_an_actionable_error(home: Home, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"no checkpoint"):
        generate("Once", "--home", home.path)
    with pytest.raises(ConfigError, match=r"neither.*home.*folder"):
        generate("Once", "--home", tmp_path / "none")
    with pytest.raises(UsageError, match="--model or --home"):
        generate("Once", "--home", home.path, "--model", "hf:openai-community/gpt2")


@pytest.mark.realtime
def test_sigterm_ends_generation_without_an_abort_message(home: Home) -> None:
    save(home)
    arguments = [str(PEER), "generate", "Once", "--home", str(home.path), "--tokens", "1000000", "--temperature", "0"]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None and len(process.stdout.read(20)) == 20 and process.poll() is None
            process.terminate()
            _, errors = process.communicate(timeout=DEADLINE_S)
        finally:
            process.kill()
    assert process.returncode == 0
    assert all(line.startswith(b"peer: still loading") for line in errors.splitlines()), errors
