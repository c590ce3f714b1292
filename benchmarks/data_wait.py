#!/usr/bin/env python3
"""Measure how long a daemon waits for data from a faulty Hub, if it consumes tokens as fast as an RTX 4090.

The daemon runs on the virtual clock, and streams the corpus of gpt-125m from a fake Hub with FineWeb-Edu's sizes.
Steps, requests, bytes and tokenization each take a modeled time, so other load on the machine has little effect.
"""

import asyncio
import gzip
import random
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import pyarrow
import pytest
from pyarrow import parquet

from benchmarks.harness import BenchmarkError, Report, log, run_benchmark
from peer.lm.data import huggingface
from peer.lm.data.hub_requests import HubClient
from peer.lm.data.sampler import Tokens
from peer.lm.data.source import find_files
from peer.lm.machines import parse_group
from peer.lm.manifest import Manifest
from peer.lm.models.tokenizer import Tokenizer
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.simulation.virtual_runtime import VirtualProcess, run_virtual
from peer.system import runtime
from tests.lm.fake_huggingface_hub import FakeHub, restart_client, use_hub
from tests.support.memory_swarm import MemorySwarm, tiny_run

PRESET = Manifest.preset("gpt-125m")
TOKENS_PER_S = parse_group("rtx4090@1Mbit").speed(124e6, PRESET.tokens_per_step)

DATASET = "HuggingFaceFW/fineweb-edu"
FILES, ROW_GROUPS, ROWS, CHARACTERS = 2410, 640, 1000, 4300
"""The number of files, of row groups per file, of rows per row group, and of characters per row."""

REQUEST_S = 0.3
"""Time until the first byte of a response, including the redirect to the file server."""

LIMIT_S = 300.0
WORKING_FILES = 5
"""Number of files that the daemon opens before the one that always fails."""

TOKEN = "hf_revoked"

COLUMNS = {
    "faults": ("faults", ""),
    "download, Mbit/s": ("mbit", ""),
    "waited for data, s": ("waited_s", ".1f"),
    "share of the time": ("share", ".2%"),
    "requests": ("requests", ""),
    "downloaded, MB": ("downloaded_mb", ".0f"),
}


@dataclass(frozen=True)
class Scenario:
    """A download rate, and the minute at which the rate limit begins. Without that, the Hub has no fault."""

    mbit: int
    limit_minute: int | None = None


SCENARIOS = (Scenario(50), Scenario(50, 10), Scenario(10, 10), Scenario(50, 1))


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=20, help="virtual duration of a run (default: %(default)s)")
    parser.add_argument("--row-groups", type=int, default=ROW_GROUPS, help="per file (default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row for each scenario."""
    log("writing the dataset")
    texts = draw_texts()
    file_bytes = write_dataset(folder / "hub", texts, options.row_groups)
    tokenizer = PRESET.load_tokenizer()
    began_s = time.process_time()
    tokens = dict(zip(texts, tokenizer.encode_documents(texts), strict=True))
    tokenized_per_s = sum(map(len, tokens.values())) / (time.process_time() - began_s)
    rows = []
    for number, scenario in enumerate(SCENARIOS):
        log(f"measuring {scenario}")
        with pytest.MonkeyPatch.context() as patch, use_hub(folder / "hub", folder / str(number), patch) as hub:
            _model_computation(patch, tokens, tokenized_per_s)
            rows.append(run_virtual(_train(hub, patch, scenario, folder / str(number), 60 * options.minutes)))
    title = f"{options.minutes:g} minutes of gpt-125m's data at {TOKENS_PER_S:,.0f} tokens/s"
    note = f"{FILES:,} files of {file_bytes / 1e9:.1f} GB; one core tokenizes {tokenized_per_s:,.0f} tokens/s"
    return Report(title, COLUMNS, rows, [note])


def draw_texts() -> list[str]:
    """Return the documents of one row group."""
    novel = gzip.decompress(find_files("moby-dick")[0].read_bytes()).decode("ascii", "ignore")
    return [novel[at : at + CHARACTERS] for at in random.Random(0).sample(range(len(novel) - CHARACTERS), ROWS)]


def write_dataset(folder: Path, texts: Sequence[str], row_groups: int) -> int:
    """Write one file, link it under the names of all files, and return its size. Its other columns fill the footer."""
    others = ("id", "dump", "url", "file_path", "language", "language_score", "token_count", "score", "int_score")
    group = pyarrow.table({"text": texts} | {name: [f"{name} {row}" for row in range(len(texts))] for name in others})
    root = folder / DATASET
    root.mkdir(parents=True)
    with parquet.ParquetWriter(path := folder / "table.parquet", group.schema) as writer:
        for _ in range(row_groups):
            writer.write_table(group)
    for number in range(FILES):
        link = root / f"data/CC-MAIN-{number // 25}/{number:05}.parquet"
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(path.resolve())
    card = "configs: [{config_name: default, data_files: [{split: train, path: data/*/*}]}]"
    (root / "README.md").write_text(f"---\n{card}\n---\n")
    return path.stat().st_size


async def _train(hub: FakeHub, patch: pytest.MonkeyPatch, scenario: Scenario, folder: Path, run_s: float) -> Any:
    tiny = tiny_run(rounds=1000, inner_steps=None, round_seconds=PRESET.round_seconds, shards=PRESET.shards)
    swarm = MemorySwarm(folder, replace(tiny, config=tiny.config | {"n_positions": 1024}, data=PRESET.data))
    swarm.step_s["ann"] = PRESET.tokens_per_step / TOKENS_PER_S
    hub.clock = runtime.current().uptime
    restart_client(hub.clock)
    has_faults = scenario.limit_minute is not None
    if has_faults:
        patch.setenv("HF_TOKEN", TOKEN)
        hub.revoked.add(TOKEN)
    with _model_network(hub, patch, scenario.mbit, has_faults):
        swarm.join("ann")
        await swarm.until(lambda: swarm.events("ann", "start"))
        began_s = hub.clock()
        if scenario.limit_minute is not None and 60 * scenario.limit_minute < run_s:
            await asyncio.sleep(60 * scenario.limit_minute)
            hub.limited_until_s = hub.clock() + LIMIT_S
        await asyncio.sleep(began_s + run_s - hub.clock())
        await swarm.train(1, "ann")  # A wait is reported with the end of its round.
        elapsed_s = hub.clock() - began_s
        await swarm.stop()
    if began_s < hub.limited_until_s < hub.clock() and not all(hub.statuses[status] for status in (401, 403, 429)):
        raise BenchmarkError(f"the daemon has not met every fault: {hub.statuses}")
    waited_s = sum(event["data_wait_s"] for event in swarm.events("ann", "round"))
    return {
        "faults": f"all, with 429 from minute {scenario.limit_minute}" if has_faults else "none",
        "mbit": scenario.mbit,
        "waited_s": waited_s,
        "share": waited_s / elapsed_s,
        "elapsed_s": elapsed_s,
        "steps": sum(event["steps"] for event in swarm.events("ann", "round")),
        "requests": hub.requests["api"] + hub.requests["datasets"],
        "statuses": dict(hub.statuses),
        "downloaded_mb": hub.sent_bytes / 1e6,
    }


def _model_computation(patch: pytest.MonkeyPatch, tokens: dict[str, Tokens], tokenized_per_s: float) -> None:
    """Look up each document's GPT-2 tokens, folded into the tiny model's vocabulary, and compute on a few of them."""
    accumulate, loss = GradientAccumulator.accumulate, GradientAccumulator.loss
    folded = {text: ids % 256 for text, ids in tokens.items()}

    def encode_documents(_: Tokenizer, texts: Sequence[str]) -> list[Tokens]:
        _spend(sum(len(tokens[text]) for text in texts) / tokenized_per_s)
        return [folded[text] for text in texts]

    patch.setattr(Tokenizer, "encode_documents", encode_documents)
    patch.setattr(
        GradientAccumulator, "accumulate", lambda self, batch, **more: accumulate(self, batch[:1, :9], **more)
    )
    patch.setattr(GradientAccumulator, "loss", lambda self, batch: loss(self, batch[:1, :9]))


@contextmanager
def _model_network(hub: FakeHub, patch: pytest.MonkeyPatch, mbit: int, breaks_file: bool) -> Iterator[None]:
    """Let requests and bytes take time, and break a file that the daemon is about to read."""
    request, opened = HubClient.request, set[str]()

    def delayed(client: HubClient, path: str, span: range | None = None) -> Any:
        if span and len(span) > 1:
            opened.add(path)
        if breaks_file and len(opened) > WORKING_FILES and not hub.broken:
            hub.broken[path] = 403
        _spend(REQUEST_S)
        return request(client, path, span)

    patch.setattr(HubClient, "request", delayed)
    with huggingface.client.metered(lambda size_bytes: _spend(8 * size_bytes / (mbit * 1e6))):
        yield


def _spend(seconds: float) -> None:
    if isinstance(runtime.current(), VirtualProcess):  # The validation set is read in a real thread.
        runtime.sleep(seconds)


if __name__ == "__main__":
    main()
