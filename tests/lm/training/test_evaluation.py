"""`peer.lm.training.evaluation` and `peer eval`: validation loss, tested against plain transformers and torch."""

import json
import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from click.testing import CliRunner, Result
from torch.nn import functional
from transformers import AutoModelForCausalLM, AutoTokenizer

from peer.cli.eval import command
from peer.errors import ConfigError
from peer.lm.export.model_folder import write_hf_folder
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, tokenizer
from peer.lm.training.evaluation import EvaluationResult, evaluate, heldout_text
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.state import State, Tensors
from peer.system.home import Home

NANO = Manifest.preset("gpt-nano")
RUN = replace(NANO, config=NANO.config | {"n_layer": 1, "n_embd": 32})
LENGTH = RUN.data.sequence_length
CPU = torch.device("cpu")
TEXT = "Call me Ishmael. Some years ago — never mind how long precisely — I thought: 🐋, naïve.\n" * 25
BYTES = tokenizer.load_tokenizer("bytes")


def model() -> torch.nn.Module:
    made = causal_lm.build_model(RUN.config, 3)
    with torch.no_grad():
        for weight in made.parameters():
            weight.mul_(1.5)  # at initialization, all bytes are almost equally likely
    return made


def model_weights() -> Tensors:
    return {name: weight.detach() for name, weight in model().named_parameters()}


def test_every_token_but_the_first_is_predicted_from_its_window() -> None:
    tokens = BYTES.encode(TEXT)
    found = evaluate(model(), tokens, BYTES, LENGTH, CPU, max_tokens=10**6)
    oracle, nats, count = model().eval(), [], 0
    with torch.no_grad():
        for start in range(0, len(tokens) - LENGTH, LENGTH):
            window = torch.from_numpy(tokens[start : start + LENGTH + 1].astype(np.int64))
            logits = oracle(input_ids=window[None, :-1]).logits[0].double()
            nats.append(float(functional.cross_entropy(logits, window[1:], reduction="sum")))
            count += LENGTH
    assert found.tokens == count == (len(tokens) - 1) // LENGTH * LENGTH
    assert found.of == len(tokens)
    assert found.bytes == count  # one token per byte
    assert found.loss == pytest.approx(sum(nats) / count, rel=1e-6)
    assert found.perplexity == pytest.approx(math.exp(found.loss))
    assert found.bits_per_byte == pytest.approx(found.loss / math.log(2))


def test_bits_per_byte_count_the_bytes_of_the_predicted_tokens() -> None:
    gpt2 = tokenizer.load_tokenizer("gpt2")
    tokens = np.array([*gpt2.encode(TEXT), gpt2.end_of_text], gpt2.dtype)
    config = RUN.config | {"vocab_size": gpt2.vocabulary_size, "n_embd": 16, "n_head": 2, "n_layer": 1}
    found = evaluate(causal_lm.build_model(config, 0), tokens, gpt2, 32, CPU)
    size = len(gpt2.decode(tokens[1 : 1 + found.tokens]).removesuffix("<|endoftext|>").encode())
    assert found.bytes == size
    assert found.bits_per_byte == pytest.approx(found.loss * found.tokens / math.log(2) / size)


def test_long_text_is_sampled_in_evenly_spaced_windows() -> None:
    tokens = np.concatenate([np.zeros(5000, BYTES.dtype), np.full(5000, 7, BYTES.dtype)])
    whole = evaluate(model(), tokens, BYTES, LENGTH, CPU)
    some = evaluate(model(), tokens, BYTES, LENGTH, CPU, max_tokens=10 * LENGTH + 5)
    assert (some.tokens, some.of) == (10 * LENGTH, 10_000)
    assert some.loss == pytest.approx(whole.loss, rel=0.05)  # from both halves
    assert evaluate(model(), tokens, BYTES, LENGTH, CPU, max_tokens=1).tokens == LENGTH


def test_results_of_a_diverged_model_are_not_finite() -> None:
    assert EvaluationResult(1000.0, 1, 1, 1).perplexity == math.inf
    assert math.isnan(EvaluationResult(math.nan, 1, 1, 1).perplexity)
    assert math.isnan(EvaluationResult(1.0, 1, 1, 0).bits_per_byte)


def test_a_validation_token_file_can_be_evaluated(tmp_path: Path) -> None:
    BYTES.encode(TEXT).tofile(path := tmp_path / "val.bin")
    assert BYTES.decode(heldout_text(RUN, BYTES, str(path), None)) == TEXT
    assert len(heldout_text(RUN, BYTES, str(path), None, max_tokens=1000)) == 1001


# ---------------------------------------------------------------- the command


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path / "home")
    home.create()
    home.manifest.write_text(RUN.to_toml())
    checkpoint.save(home.path, State(model_weights(), {}, {}, round=4), RUN.run_id)
    return home


@pytest.fixture
def exported(tmp_path: Path) -> Path:
    """The same model, as written by `peer export`."""
    write_hf_folder(model_weights(), RUN.config, BYTES, tmp_path / "exported", {"run.toml": RUN.to_portable_toml()})
    return tmp_path / "exported"


def run(folder: Path, *options: str) -> Result:
    return CliRunner().invoke(command, [str(folder), "--device", "cpu", *options], catch_exceptions=False)


def run_json(folder: Path, *options: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(run(folder, "--json", *options).stdout)
    return found


@pytest.mark.slow
def test_a_home_and_its_exported_model_have_the_same_loss(home: Home, exported: Path) -> None:
    of_home, of_exported = (run_json(folder, "--tokens", "2000") for folder in (home.path, exported))
    assert (of_home["round"], of_exported["round"]) == (4, None)
    for found in (of_home, of_exported):
        assert (found["run_id"], found["data"], found["sequence_length"]) == (RUN.run_id, "moby-dick", LENGTH)
        assert (found["tokens"], found["bytes"]) == (1920, 1920)
    assert of_home["loss"] == of_exported["loss"]


def test_command_loss_matches_plain_transformers(exported: Path, tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text(TEXT)
    theirs = AutoModelForCausalLM.from_pretrained(exported)
    ids = AutoTokenizer.from_pretrained(exported)(TEXT, return_tensors="pt").input_ids[0]
    windows = [ids[start : start + LENGTH + 1] for start in range(0, len(ids) - LENGTH, LENGTH)]
    with torch.no_grad():  # transformers averages the loss over all tokens of a sequence except the first
        losses = [float(theirs(input_ids=each[None], labels=each[None]).loss) for each in windows]
    found = run_json(exported, "--data", str(tmp_path / "text.txt"))
    assert found["loss"] == pytest.approx(sum(losses) / len(losses), rel=1e-5)
    assert found["of_tokens"] == len(ids) + 1


@pytest.mark.slow
def test_plain_transformers_folder_can_be_evaluated(exported: Path) -> None:
    expected = run_json(exported, "--tokens", "1000")
    (exported / "run.toml").unlink()
    assert run_json(exported, "--tokens", "1000") == expected | {"run_id": None}
    assert run(exported, "--tokens", "1000").stdout.startswith("gpt2, on the validation set of moby-dick:")


def test_the_result_is_printed_in_lines(home: Home) -> None:
    lines = run(home.path, "--tokens", "1000").stdout.splitlines()
    assert lines[0] == "run gpt-nano at round 4, on the validation set of moby-dick:"
    assert [line.split("  ")[1] for line in lines[1:]] == ["loss", "perplexity", "bits per byte", "evaluated"]
    assert "896 of 60,249 tokens, 896 B, in windows of 128" in lines[-1]


def test_a_folder_without_a_model_is_an_error(home: Home, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"{tmp_path}.*neither"):
        run(tmp_path)
    with pytest.raises(ConfigError, match=r"device.*'tpu'"):
        run(home.path, "--device", "tpu")
    with pytest.raises(ConfigError, match="no checkpoint 'best'"):
        run(home.path, "--checkpoint", "best")
    for path in checkpoint_list.checkpoint_paths(home.checkpoints):
        (path / "state.json").unlink()
    with pytest.raises(ConfigError, match="can be read"):
        run(home.path)
