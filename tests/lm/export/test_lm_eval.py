"""lm-evaluation-harness computes the same bits per byte and answers for an exported model as peerloom does."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn import functional

from peer.lm.export.model_folder import write_hf_folder
from peer.lm.models import causal_lm, configs, tokenizer
from peer.lm.training.evaluation import evaluate

pytestmark = pytest.mark.slow

CPU = torch.device("cpu")
LENGTH = 128

ROLLING_TASK = """
task: peerloom_rolling
dataset_path: json
test_split: train
output_type: loglikelihood_rolling
doc_to_text: ""
doc_to_target: "{{text}}"
metric_list:
  - metric: bits_per_byte
  - metric: byte_perplexity
"""

CHOICE_TASK = """
task: peerloom_choice
dataset_path: json
test_split: train
output_type: multiple_choice
doc_to_text: "{{question}}"
doc_to_choice: "{{choices}}"
doc_to_target: answer
metric_list:
  - metric: acc
"""

QUESTIONS = [
    {"question": "Call me", "choices": ["Ishmael", "Ahab", "back later"], "answer": 0},
    {"question": "The whale was", "choices": ["white", "blue and green", "a fish — naïve 🐋"], "answer": 2},
    {"question": "Some years", "choices": ["ago", "later", "!!!!!"], "answer": 1},
]


def write_task(folder: Path, task: str, rows: list[dict[str, Any]]) -> None:
    """Write a task and its data file."""
    name = task.split()[1]
    data = folder / f"{name}.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / f"{name}.yaml").write_text(f"{task.strip()}\ndataset_kwargs: {{data_files: {json.dumps(str(data))}}}\n")


def harness(out: Path, tasks: Path) -> dict[str, dict[str, float]]:
    """Run lm_eval and return the metrics of each task."""
    environment = {
        **os.environ,
        "HF_HOME": str(tasks / "cache"),
        "HF_HUB_OFFLINE": "1",
        "HF_DATASETS_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
    }
    command = [sys.executable, "-P", "-m", "lm_eval", "--model", "hf", "--tasks", "peerloom_rolling,peerloom_choice"]
    command += ["--model_args", f"pretrained={out},dtype=float32,max_length={LENGTH}", "--include_path", str(tasks)]
    command += ["--device", "cpu", "--batch_size", "1", "--output_path", str(tasks / "results")]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    (found,) = (tasks / "results").rglob("results_*.json")
    results: dict[str, dict[str, float]] = json.loads(found.read_text())["results"]
    return results


def test_the_harness_computes_the_same_bits_and_answers(tmp_path: Path) -> None:
    ours = tokenizer.load_tokenizer("gpt2")
    config = configs.resolve_config("gpt-nano") | {"vocab_size": ours.vocabulary_size, "n_positions": LENGTH}
    model = causal_lm.build_model(config, 1)
    with torch.no_grad():
        for weight in model.parameters():
            weight.mul_(2)  # otherwise all answers are almost equally likely
    write_hf_folder(dict(model.named_parameters()), config, ours, tmp_path / "out")
    text = "Call me Ishmael. Some years ago — never mind how long precisely — naïve 🐋; " * 40
    ids = ours.encode(text)
    text = ours.decode(ids[: len(ids) // LENGTH * LENGTH])  # whole windows, as `evaluate` reads them
    assert len(ours.encode(text)) % LENGTH == 0
    tasks = tmp_path / "tasks"
    tasks.mkdir()
    write_task(tasks, ROLLING_TASK, [{"text": text}])
    write_task(tasks, CHOICE_TASK, QUESTIONS)
    results = harness(tmp_path / "out", tasks)
    tokens = np.append(np.array([ours.end_of_text], ours.dtype), ours.encode(text))  # lm_eval also starts with it
    expected = evaluate(model, tokens, ours, LENGTH, CPU)
    assert expected.bytes == len(text.encode())
    assert results["peerloom_rolling"]["bits_per_byte,none"] == pytest.approx(expected.bits_per_byte, rel=1e-5)
    correct = [answer(model, ours, row) == row["answer"] for row in QUESTIONS]
    assert results["peerloom_choice"]["acc,none"] == pytest.approx(sum(correct) / len(correct))


@torch.no_grad()
def answer(model: torch.nn.Module, ours: tokenizer.Tokenizer, row: dict[str, Any]) -> int:
    """Return the choice with the highest likelihood after the question and a space."""
    scores = []
    for choice in row["choices"]:
        question, whole = ours.encode(row["question"]), ours.encode(f"{row['question']} {choice}")
        ids = torch.from_numpy(whole.astype(np.int64))
        logits = model(input_ids=ids[None, :-1]).logits[0]
        nats = functional.cross_entropy(logits, ids[1:], reduction="none")
        scores.append(-float(nats[len(question) - 1 :].sum()))
    return int(np.argmax(scores))
