#!/usr/bin/env python3
"""Measure read throughput and training stalls for each data format.

Every source has the same documents. README.md in this folder explains the table.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import numpy as np
import pyarrow
import torch
import zstandard
from pyarrow import parquet

from benchmarks.harness import Report, log, run_benchmark, run_in_process
from peer.events import TaskInfo
from peer.lm.data import token_files
from peer.lm.data.loader import Mixture, SourceLoader
from peer.lm.data.sampler import Cursor
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, tokenizer
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.trainer import Trainer
from tests.lm.fake_huggingface_hub import serve_hub
from tests.lm.local_training import LocalPeer

TOKENS = ".bin"
SOURCES = ("moby-dick", "a.txt", "a.jsonl", "a.jsonl.gz", "a.jsonl.zst", "a.parquet", TOKENS, "hf:some/thing")
MODEL = "gpt-nano"
BATCH = 8
SHARDS = 16
DOCUMENTS = 40_000

COLUMNS = {
    "source": ("source", ""),
    "tokens/s": ("tokens_per_s", ",.0f"),
    "cores": ("cores", ".2f"),
    "step ms": ("step_ms", ".0f"),
    "waiting": ("waiting_share", ".2%"),
    "first round": ("first_waiting_share", ".2%"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=20.0, help="duration per source (default: 20)")
    parser.add_argument("--model", default=MODEL, help=f"preset to train (default: {MODEL})")
    parser.add_argument("sources", nargs="*", metavar="SOURCE", help=f"any of {', '.join(SOURCES)} (default: all)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Write the documents in every format, and return a row for each source."""
    folder.mkdir(parents=True, exist_ok=True)
    write_documents(folder)
    rows = []
    with serve_hub(folder / "hub") as server:
        os.environ |= {
            "HF_HUB_OFFLINE": "0",
            "HF_ENDPOINT": server.endpoint,
            "HF_HOME": str(folder / "home"),
            "OMP_NUM_THREADS": "1",
        }
        for source in options.sources or SOURCES:
            log(source)
            reading = run_in_process(read, source, folder, options.seconds)
            training = run_in_process(train, source, folder, options.seconds, options.model)
            rows.append({"source": source, **reading, **training})
    return Report(f"Data loading, and training {options.model} with one torch thread", COLUMNS, rows)


def write_documents(folder: Path) -> None:
    """Write random paragraphs of the built-in corpus in every file format."""
    words = tokenizer.load_tokenizer("gpt2")
    paragraphs = words.decode(int(token) for token in token_files.load_corpus(None, words, None).train).split("\n\n")
    chance = random.Random(0)
    texts = ["\n".join(chance.choices(paragraphs, k=chance.randint(1, 8))) for _ in range(DOCUMENTS)]
    lines = "".join(json.dumps({"text": text}) + "\n" for text in texts).encode()
    (folder / "a.txt").write_text("\n".join(texts), encoding="utf-8")
    (folder / "a.jsonl").write_bytes(lines)
    subprocess.run(["gzip", "-k", str(folder / "a.jsonl")], check=True)
    (folder / "a.jsonl.zst").write_bytes(zstandard.compress(lines))
    dataset = folder / "hub" / "some" / "thing"
    dataset.mkdir(parents=True)
    for path in (folder / "a.parquet", dataset / "train.parquet"):
        parquet.write_table(pyarrow.table({"text": texts}), path, row_group_size=1000)
    for name in ("gpt2", "bytes"):
        encoder = tokenizer.load_tokenizer(name)
        rows = encoder.encode_documents(texts[:4000])
        np.concatenate(rows).astype("<u2").tofile(folder / f"{name}.bin")


def open_source(source: str, tokenizer_name: str, sequence_length: int, folder: Path) -> Mixture:
    """Open a source as the daemon does."""
    file = f"{tokenizer_name}.bin" if source == TOKENS else source
    path = source if source == token_files.BUILT_IN or ":" in source else str(folder / file)
    words = tokenizer.load_tokenizer(tokenizer_name)
    return SourceLoader(words, sequence_length, SHARDS, 0, folder / "cache").open([path])


def read(source: str, folder: Path, seconds: float) -> dict[str, float]:
    """Measure read throughput with the GPT-2 tokenizer, after one warm-up batch."""
    reader = open_source(source, "gpt2", 1024, folder)
    _, cursor = reader.read(Cursor(3), BATCH)
    count, began_s, cpu_s = 0, time.perf_counter(), time.process_time()
    while (elapsed_s := time.perf_counter() - began_s) < seconds:
        windows, cursor = reader.read(cursor, BATCH)
        count += windows[:, 1:].size
    return {"tokens_per_s": count / elapsed_s, "cores": (time.process_time() - cpu_s) / elapsed_s}


def train(source: str, folder: Path, seconds: float, model: str) -> dict[str, float]:
    """Measure the fraction of time that training waits for data, in two-step rounds."""
    torch.set_num_threads(1)
    run = Manifest.preset(model)
    run = replace(run, inner_steps=2, round_seconds=None, shards=SHARDS, rounds=10**6)
    reader = open_source(source, run.tokenizer, run.data.sequence_length, folder)
    built = causal_lm.build_model(run.config, run.seed)
    gradients = GradientAccumulator(built, Backend(torch.device("cpu")), run.data.batch, run.data.sequence_length)
    info = TaskInfo()
    peer = LocalPeer(run, Trainer(run, gradients, reader, info=info)).train(2)
    first, first_wait_s = peer.rounds.pop(), info.data_wait_s
    while (later_s := sum(each["seconds"] for each in peer.rounds)) < seconds:
        peer.train(2)
    peer.close()
    return {
        "step_ms": 1000 * later_s / sum(each["steps"] for each in peer.rounds),
        "waiting_share": (info.data_wait_s - first_wait_s) / later_s,
        "first_waiting_share": first_wait_s / first["seconds"],
    }


if __name__ == "__main__":
    main()
