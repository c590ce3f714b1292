#!/usr/bin/env python3
"""Measure how the time and memory of `peer preview` and of the start of `peer join` grow with the data.

Both commands fine-tune a tiny model that has GPT-2's vocabulary and a chat template. They run in this process after a
warm-up, so imports do not hide the growth. `peer join` is measured until its first batch has been read.
"""

import io
import itertools
import json
import logging
import os
import shutil
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from contextlib import closing, redirect_stdout
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import datasets
import pyarrow
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from benchmarks.harness import Report, ResourceMeter, log, run_benchmark
from peer.cli import join, preview
from peer.events import TaskInfo
from peer.lm.daemon.config import options_to_remember
from peer.lm.daemon.setup import set_up_training
from peer.lm.daemon.startup import open_run
from peer.lm.data.loader import SMALL_BYTES
from peer.lm.data.sampler import Cursor
from peer.lm.data.source import BUILT_IN, find_files, local_file
from peer.lm.models.tokenizer import load_tokenizer
from peer.system.home import Home
from tests.lm.chat_templates import CHATML, SPECIAL, turns

GROWTH = 10
ROW_CHARACTERS = 1000
WARMUP_BYTES = 50_000
STREAMED_BYTES = round(1.01 * SMALL_BYTES)
BLOCK_BYTES = 10_000_000
"""A streamed file repeats the rows of this much text."""

FORMS = {
    "plain text": "text.txt",
    "JSON array": "text.json",
    "CSV": "text.csv",
    "Parquet": "text.parquet",
    "save_to_disk": "text.dataset",
    "chats, JSON Lines": "chats.jsonl",
    "streamed JSON Lines": "streamed.jsonl",
    "streamed CSV": "streamed.csv",
}
"""The name of each form's file, which says what it holds and how it is saved."""

COLUMNS = {
    "data": ("form", ""),
    "text, MB": ("large_mb", ",.0f"),
    "command": ("command", ""),
    "CPU s": ("large_cpu_s", ".1f"),
    "growth of time": ("time_growth", ".1f"),
    "peak MB": ("large_peak_mb", ".0f"),
    "growth of memory": ("memory_growth", ".1f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "--megabytes", type=float, default=2, help="smaller file, unless streamed (default: %(default)s)"
    )
    parser.add_argument("--forms", nargs="+", choices=FORMS, default=list(FORMS), metavar="FORM", help="(default: all)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Run both commands on a small and on a large file of each form."""
    logging.getLogger("peer").setLevel(logging.ERROR)
    datasets.disable_progress_bars()
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    model = _save_model(folder / "model")
    rows = []
    for form in options.forms:
        name = FORMS[form]
        small_bytes = STREAMED_BYTES if name.startswith("streamed") else round(1e6 * options.megabytes)
        log(form)
        _, small, large = (
            _run_commands(model, folder / "data" / name, size)
            for size in (WARMUP_BYTES, small_bytes, GROWTH * small_bytes)
        )
        for command, (large_s, large_peak) in large.items():
            small_s, small_peak = small[command]
            row: dict[str, Any] = {"form": form, "command": command, "large_mb": GROWTH * small_bytes / 1e6}
            row |= {"small_cpu_s": small_s, "large_cpu_s": large_s, "time_growth": large_s / small_s}
            row |= {"small_peak_mb": small_peak / 1e6, "large_peak_mb": large_peak / 1e6}
            rows.append(row | {"memory_growth": large_peak / max(1, small_peak)})
    return Report(f"The cost of a file, and its growth from a file of 1/{GROWTH} of the size", COLUMNS, rows)


def _run_commands(model: Path, data: Path, size_bytes: int) -> dict[str, tuple[float, int]]:
    """Write a file, and return the CPU seconds and the additional peak bytes of each command with a new home."""
    _save_data(data, size_bytes)
    costs = {}
    for name, command in (("preview", _preview), ("join", _join)):
        pyarrow.default_memory_pool().release_unused()
        meter = ResourceMeter()
        command(["--init", str(model), "--lora", "4", "--data", str(data), "--home", str(data.with_name(name))])
        costs[name] = meter.read()
    shutil.rmtree(data.parent)
    return costs


def _preview(arguments: list[str]) -> None:
    with redirect_stdout(io.StringIO()):
        preview.command.main(arguments, standalone_mode=False)


def _join(arguments: list[str]) -> None:
    """Do what `peer join` does until it has its first batch, apart from starting the network."""
    flags = join.command.make_context("join", [*arguments, "--device", "cpu"]).params
    config, _ = join.load_config(flags)
    home = Home(config.home)
    home.create()
    with (
        open_run(config, home, options_to_remember(config, flags), lambda: False) as run,
        closing(set_up_training(config, run, home, TaskInfo())[0]) as trainer,
    ):
        trainer.reader.read(Cursor(), trainer.data.batch)


def _save_model(folder: Path) -> Path:
    load_tokenizer("gpt2").save(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens(SPECIAL, special_tokens=True)
    tokenizer.chat_template = CHATML
    tokenizer.save_pretrained(folder)
    shape = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig.from_dict(shape | {"vocab_size": len(tokenizer)})).save_pretrained(folder)
    return folder


def _passages(size_bytes: int) -> Iterator[str]:
    """Yield numbered passages of the bundled novel, which is repeated as needed."""
    with local_file(find_files(BUILT_IN)[0]).open_decompressed() as file:
        novel = file.read().decode()
    starts = itertools.cycle(range(0, len(novel) - ROW_CHARACTERS, ROW_CHARACTERS))
    for number, start in zip(range(size_bytes // ROW_CHARACTERS), starts, strict=False):
        yield f"{number}. {novel[start : start + ROW_CHARACTERS]}"


def _save_data(path: Path, size_bytes: int) -> None:
    path.parent.mkdir(parents=True)
    repeats = -(-size_bytes // BLOCK_BYTES) if path.stem == "streamed" else 1
    texts = list(_passages(size_bytes // repeats))
    is_chat = path.stem == "chats"
    rows = [{"messages": turns(text[:200], text[200:])} if is_chat else {"text": text} for text in texts]
    if path.suffix == ".txt":
        path.write_text("\n".join(texts), encoding="utf-8")
    elif path.suffix == ".json":
        path.write_text(json.dumps(rows, indent=1))
    else:
        method = {".jsonl": "to_json", ".csv": "to_csv", ".parquet": "to_parquet", ".dataset": "save_to_disk"}
        getattr(datasets.Dataset.from_list(rows), method[path.suffix])(str(path))
    if repeats > 1:
        body = path.read_bytes().removeprefix(b"text\n")  # the header of a CSV file
        with path.open("ab") as file:
            file.writelines(itertools.repeat(body, repeats - 1))


if __name__ == "__main__":
    main()
