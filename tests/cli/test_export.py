"""`peer export` writes a home's model with its card and manifest."""

import json
import os
import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from click import UsageError
from click.testing import CliRunner, Result
from huggingface_hub import ModelCard

from peer.cli.eval import command as evaluate
from peer.cli.export import command
from peer.cli.home import status_command
from peer.errors import ConfigError
from peer.lm.daemon.run_data import pin_corpus
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, tokenizer
from peer.progress.validation import Validation
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.state import State
from peer.system.home import Home
from tests.support.messages import collect_messages

NANO = Manifest.preset("gpt-nano")
MANIFEST = replace(NANO, config=NANO.config | {"n_layer": 1, "n_embd": 16})
BOOTSTRAP = "/ip4/127.0.0.1/tcp/1/p2p/12D3KooWFif5sUGT1UfvoSmQbZVf82WbfYunwJkBNGcxBN8AKLde"


def create_home(path: Path, manifest: Manifest) -> Home:
    home = Home(path)
    home.create()
    home.manifest.write_text(manifest.to_toml())
    return home


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return create_home(tmp_path / "home", MANIFEST)


def save(home: Home, round: int, manifest: Manifest = MANIFEST, loss: float = 3.0, scale: float = 1.0) -> State:
    """Save a checkpoint with weights seeded by the round, and different anchors."""
    model = causal_lm.build_model(manifest.config, seed=round)
    weights = {name: scale * weight.detach() for name, weight in model.named_parameters()}
    anchor = {name: torch.zeros_like(weight) for name, weight in weights.items()}
    state = State(weights, anchor, {}, round=round, validation=Validation(loss, round, "set"))
    checkpoint.save(home.path, state, manifest.run_id, checkpoint.Label(measured=True))
    return state


def export(out: Path, *options: str | Path) -> Result:
    arguments = [str(out), *map(str, options)]
    return CliRunner().invoke(command, arguments, catch_exceptions=False, standalone_mode=False)


# ---------------------------------------------------------------- from a home


def test_the_printed_code_loads_the_newest_weights_while_a_daemon_runs(home: Home, tmp_path: Path) -> None:
    out = tmp_path / "out"
    with home.lock(MANIFEST.run_id, "peer"):
        save(home, round=1)
        state = save(home, round=7)
        result = export(out, "--home", home.path)
    assert result.output.startswith(f"Wrote '{out}': run {MANIFEST.name} at round 7, a checkpoint")
    names: dict[str, object] = {}
    exec("\n".join(result.output.partition("Load it with:\n")[2].replace("  ", "").splitlines()), names)
    model, tokenizer = names["model"], names["tokenizer"]
    assert isinstance(model, torch.nn.Module)
    weights = dict(model.named_parameters())
    assert weights.keys() == state.weights.keys()
    assert all(torch.equal(weights[name], weight) for name, weight in state.weights.items())
    assert callable(tokenizer)
    assert tokenizer("ab").input_ids == [97, 98]


@pytest.mark.slow
def test_best_checkpoint_is_suggested_and_exported(
    home: Home, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    best = save(home, round=1, loss=2.69)
    save(home, round=2, loss=5.0)
    save(home, round=3, loss=8.75)
    listing = (
        CliRunner().invoke(status_command, ["--checkpoints", "--home", str(home.path)], catch_exceptions=False).stdout
    )
    rows = [(words[0], float(words[3]), words[4]) for words in map(str.split, listing.splitlines()[1:4])]
    assert rows == [("3", 8.75, "latest"), ("2", 5.0, "previous"), ("1", 2.69, "best")]

    export(tmp_path / "latest", "--home", home.path)
    assert "--checkpoint best" in caplog.text
    export(tmp_path / "out", "--home", home.path, "--checkpoint", "best")
    weights = dict(causal_lm.read_weights(tmp_path / "out", MANIFEST.config).named_parameters())
    assert all(torch.equal(weights[name], weight) for name, weight in best.weights.items())


@pytest.mark.slow
def test_corrupted_checkpoint_is_skipped_with_a_warning(home: Home, tmp_path: Path) -> None:
    save(home, round=1)
    save(home, round=2)
    entry = checkpoint_list.newest(home.path)
    assert entry is not None
    os.truncate(entry.path / checkpoint_list.WEIGHTS, 1000)
    messages = collect_messages()
    assert "at round 1, a checkpoint" in export(tmp_path / "out", "--home", home.path).stdout
    assert any(f"'{entry.path}' cannot be read" in message for message in messages)


def test_missing_peer_or_checkpoint_is_an_actionable_error(home: Home, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"{tmp_path}/none.*peer join"):
        export(tmp_path / "out", "--home", tmp_path / "none")
    with pytest.raises(ConfigError, match=f"no checkpoint.*{home.path}"):
        export(tmp_path / "out", "--home", home.path)
    assert list(tmp_path.iterdir()) == [home.path]


@pytest.mark.slow
def test_the_model_card_describes_the_run(home: Home, tmp_path: Path) -> None:
    save(home, round=3)
    export(tmp_path / "out", "--home", home.path)
    card = ModelCard.load(tmp_path / "out" / "README.md")
    assert card.data.to_dict()["tags"] == ["peerloom", "gpt2"]
    assert all(fact in card.text for fact in (MANIFEST.run_id, "round 3", "moby-dick"))


@pytest.mark.slow
@pytest.mark.parametrize("own_text", [False, True])
def test_the_card_has_the_measured_loss_and_warns_of_an_untrained_model(
    home: Home, tmp_path: Path, own_text: bool
) -> None:
    save(home, round=3)
    (tmp_path / "secret").mkdir()
    (tmp_path / "secret" / "text.txt").write_text("Call me Ishmael. " * 20)
    data = ["--data", str(tmp_path / "secret" / "text.txt")] if own_text else []
    messages = collect_messages()
    printed = export(tmp_path / "out", "--home", home.path, *data).stdout
    options = [str(home.path), "--json", "--tokens", "16384", "--device", "cpu", *data]
    loss = json.loads(CliRunner().invoke(evaluate, options, catch_exceptions=False).stdout)["loss"]
    card = (tmp_path / "out" / "README.md").read_text()
    assert f"{loss:.4f} on" in card and f"{loss:.4f} on" in printed and "secret" not in card
    export(tmp_path / "unmeasured", "--home", home.path, "--no-eval")
    unmeasured = (tmp_path / "unmeasured" / "README.md").read_text()
    assert re.search(r"3\.0000.*during training.*round 3", unmeasured) and "how many tokens" in unmeasured
    save(home, round=4, scale=0.0)
    export(tmp_path / "zeros", "--home", home.path, *data)
    assert "untrained" in messages[-1] and "untrained" in (tmp_path / "zeros" / "README.md").read_text()


def test_a_checkpoint_that_is_worse_than_the_initial_weights_is_refused(home: Home, tmp_path: Path) -> None:
    save(home, round=3, scale=20.0)
    with pytest.raises(ConfigError, match="--checkpoint best"):
        export(tmp_path / "out", "--home", home.path)
    assert not (tmp_path / "out").exists()


def test_missing_validation_data_is_a_warning_unless_it_was_requested(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("Call me Ishmael.")
    run = pin_corpus(MANIFEST.with_corpus([str(tmp_path / "text.txt")]))
    home = create_home(tmp_path / "home", run)
    save(home, round=3, manifest=run)
    messages = collect_messages()
    assert "recorded during training" in export(tmp_path / "out", "--home", home.path).stdout
    assert any("cannot be measured" in message for message in messages)
    with pytest.raises(ConfigError, match="typo"):
        export(tmp_path / "other", "--home", home.path, "--data", tmp_path / "typo.txt")


@pytest.mark.parametrize("words", ["bytes", "a file"])
@pytest.mark.slow
def test_the_exported_manifest_defines_the_same_run_in_any_folder(tmp_path: Path, words: str) -> None:
    (tmp_path / "config.json").write_text(json.dumps(MANIFEST.config))
    if words == "a file":
        tokenizer.load_tokenizer("bytes").save(tmp_path / "words")
        words = str(tmp_path / "words" / "tokenizer.json")
    manifest = replace(Manifest.preset(str(tmp_path / "config.json")), tokenizer=words, name="ours")
    home = create_home(tmp_path / "home", manifest)
    save(home, round=1, manifest=manifest)
    export(tmp_path / "out", "--home", home.path)
    (tmp_path / "elsewhere").mkdir()
    moved = (tmp_path / "out").rename(tmp_path / "elsewhere" / "model")
    for path in (tmp_path / "config.json", tmp_path / "words" / "tokenizer.json"):
        path.unlink(missing_ok=True)
    found = Manifest.load(moved / "run.toml")
    assert (found.run_id, found.config) == (manifest.run_id, manifest.config)


# ---------------------------------------------------------------- from the swarm, before connecting


def test_contradictory_flags_are_refused(tmp_path: Path) -> None:
    out = tmp_path / "out"
    with pytest.raises(UsageError, match="omit --checkpoint"):
        export(out, "--bootstrap", BOOTSTRAP, "--checkpoint", "best")
    with pytest.raises(UsageError, match="--checkpoint cannot be combined"):
        export(out, "--swarm", "--checkpoint", "best")


def test_missing_bootstrap_or_run_is_an_actionable_error(home: Home, tmp_path: Path) -> None:
    out = tmp_path / "out"
    with pytest.raises(ConfigError, match="no bootstrap address"):
        export(out, "--swarm", "--home", home.path)
    with pytest.raises(ConfigError, match="join link"):
        export(out, "--swarm", "--home", tmp_path / "none")


def test_existing_file_is_refused_before_connecting(home: Home, tmp_path: Path) -> None:
    (tmp_path / "out").write_text("mine")
    with pytest.raises(ConfigError, match="already exists"):
        export(tmp_path / "out", "--swarm", "--home", home.path, "--bootstrap", BOOTSTRAP)
