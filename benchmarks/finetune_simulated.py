#!/usr/bin/env python3
"""Fine-tune a tiny pretrained model with eight simulated peers, on one kind of data and on different facts.

README.md in this folder explains the table.
"""

from __future__ import annotations

import gzip
import json
import random
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path
from statistics import fmean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import tokenizers
import torch
from rich.console import Console
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from benchmarks.facts import chats_of_made_up_words, write_chats
from benchmarks.harness import BenchmarkError, Report, log, run_benchmark
from peer.cli.compare import Bar
from peer.lm.data.source import BUILT_IN, find_files, local_file
from peer.simulation import runner
from peer.simulation.config import Grid
from peer.simulation.results import Result, speedup
from peer.system import toml

GRID = Path(__file__).parent / "grids" / "fine_tuning.toml"
FRIENDS, FACTS, WORDINGS = 8, 12, 20
LENGTH, PRETRAINING_STEPS = 128, 2000
TEMPLATE = (
    "{% for each in messages %}<|{{ each.role }}|>{{ each.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
CPU = torch.device("cpu")

COLUMNS = {
    "run": ("label", ""),
    "seeds": ("seeds", "d"),
    "loss": ("loss", ".3f"),
    "time": ("time", ".2f"),
    "sweeps": ("sweeps", ".0f"),
    "machines": ("speedup", ".1f"),
    "least improvement": ("improvement", ".1%"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("train", type=Path, help="GSM8K's train.jsonl, optionally gzipped")
    parser.add_argument("--only", default="", help="run only the rows whose label contains this text")
    parser.add_argument("--processes", type=int, default=1, help="simulations at a time (default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row per run of the grid. Simulations whose result is in the folder are not repeated."""
    folder = folder.resolve()
    if not (folder / "base" / "model.safetensors").exists():
        log("pretraining")
        pretrain(folder / "base")
    write_data(options.train, folder)
    grid = Grid.of(toml.parse(GRID.read_text()), folder)
    jobs = runner.plan(grid.experiments, folder, CPU)
    missing = [job for job in jobs if options.only in job.experiment.label and job.result() is None]
    with Bar(Console(stderr=True), len(missing)) as bar:

        def progress(done: float) -> None:
            bar.show(done, f"{done:.1f} of {len(missing)} simulations")

        failures = runner.simulate(missing, folder / "tokens", options.processes, CPU, progress)
    if failures:
        raise BenchmarkError(failures[0])
    found: dict[str, dict[int, Result]] = {}
    for job in jobs:
        if result := job.result():
            found.setdefault(job.experiment.label, {})[job.experiment.run.seed] = result
    on_text = [each for each in found.values() if not each[min(each)].points[0].heldout_sources]
    rows = []
    for label, results in found.items():
        outcomes = [each.outcome for each in results.values()]
        row: dict[str, Any] = {
            "label": label,
            "seeds": len(results),
            "loss": fmean(each.heldout_average for each in outcomes),
            "sweeps": fmean(each.sweeps for each in outcomes) or None,
        }
        if results in on_text:
            row["speedup"] = speedup(results, on_text)
        elif references := found.get(grid.references[label]):
            row |= compare_shares(results, references)
        rows.append(row)
    return Report("Fine-tuning a Llama model with 123 thousand parameters", COLUMNS, rows)


def compare_shares(results: dict[int, Result], references: dict[int, Result]) -> dict[str, float]:
    """Return a run's time, and its lowest improvement of any seed on any friend's data, relative to the reference."""

    def improvements(result: Result) -> torch.Tensor:
        return torch.tensor(result.points[0].heldout_sources) - torch.tensor(result.points[-1].heldout_sources)

    pairs = [(results[seed], references[seed]) for seed in results.keys() & references.keys()]
    return {
        "time": fmean(own.outcome.seconds_simulated / one.outcome.seconds_simulated for own, one in pairs),
        "improvement": min(float((improvements(own) / improvements(one)).min()) for own, one in pairs),
    }


def pretrain(folder: Path) -> None:
    """Train a byte-level chat model on the sentences of the bundled novel, and save it as a publisher would."""
    torch.manual_seed(0)
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    backend = tokenizers.Tokenizer(tokenizers.models.BPE({each: at for at, each in enumerate(alphabet)}, []))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.decoder = tokenizers.decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend,
        eos_token="<|end|>",
        extra_special_tokens=["<|user|>", "<|assistant|>"],
        chat_template=TEMPLATE,
    )
    with local_file(find_files(BUILT_IN)[0]).open_decompressed() as file:
        sentences = " ".join(file.read().decode().split()).split(". ")
    chat = [{"role": ("user", "assistant")[at % 2], "content": f"{each}."} for at, each in enumerate(sentences)]
    windows = torch.tensor(tokenizer.apply_chat_template(chat, return_dict=False)).unfold(0, LENGTH, 1)
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=64,
        intermediate_size=192,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=LENGTH,
        tie_word_embeddings=True,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
    )
    model = LlamaForCausalLM(config)
    optimizer = torch.optim.AdamW(model.parameters(), 6e-3, (0.9, 0.99), weight_decay=0.1, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min(1, (step + 1) / 100, (1 - step / PRETRAINING_STEPS) / 0.7)
    )
    for _ in range(PRETRAINING_STEPS):
        batch = windows[torch.randint(len(windows), (8,))]
        model(batch, labels=batch, use_cache=False).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    tokenizer.save_pretrained(folder)
    model.save_pretrained(folder)


def write_data(gsm8k: Path, folder: Path) -> None:
    """Write GSM8K as plain text, each friend's facts, and a file of 30 conversations."""
    lines = (gzip.decompress(gsm8k.read_bytes()) if gsm8k.suffix == ".gz" else gsm8k.read_bytes()).splitlines()
    (folder / "gsm8k.txt").write_text("\n".join(" ".join(json.loads(each).values()) for each in lines))
    draw = random.Random(0)
    for number in range(1, FRIENDS + 1):
        write_chats(folder / f"{number}.jsonl", chats_of_made_up_words(draw, FACTS, WORDINGS))
    write_chats(folder / "small.jsonl", chats_of_made_up_words(draw, 3, 10))


if __name__ == "__main__":
    main()
