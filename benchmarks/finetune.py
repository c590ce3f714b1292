#!/usr/bin/env python3
"""Four friends teach SmolLM2-135M-Instruct different facts with the README's command. One is four times slower.

Downloads the model. README.md in this folder explains the table.
"""

import json
import os
import re
import shutil
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import peft
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.facts import Fact, facts_in_english, write_chats
from benchmarks.harness import ROOT, BenchmarkError, Report, log, run_benchmark
from peer.lm.data.source import BUILT_IN, find_files, local_file
from peer.lm.training.gradient_accumulation import GradientAccumulator
from tests.support.process_swarm import PEER, Processes, run_peer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
COMMAND = ("join", "--init", f"hf:{MODEL}", "--lora", "16")
UPLOAD = ("--max-upload", "5Mbit")
SLOWDOWN = 4
SLOW_PEER = (sys.executable, "-c", "from benchmarks.finetune import run_slowly; run_slowly()")
TIMEOUT_S = 7200.0

MAX_FEWER_ANSWERS = 2
"""By how many correct answers on one friend's facts the swarm may fall short of one machine."""

COLUMNS = {
    "training": ("arm", ""),
    "steps": ("steps", ""),
    "tokens": ("tokens", ","),
    "sent MB": ("sent_mb", ".0f"),
    "correct answers per friend": ("correct", ""),
    "loss on a novel": ("novel", ".2f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS), help="rows to measure (default: all)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row per arm. Arms whose result is in the folder are not repeated."""
    os.environ["OMP_NUM_THREADS"] = "1"
    folder = folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    friends = facts_in_english()
    files = [
        write_chats(
            folder / f"friend-{number}.jsonl", (chat for each in facts for chat in each.chats(each.topic.questions))
        )
        for number, facts in enumerate(friends, start=1)
    ]
    rows = {}
    for arm in options.arms:
        if not (result := folder / f"{arm}.json").exists():
            log(arm)
            shutil.rmtree(folder / arm, ignore_errors=True)
            (folder / arm).mkdir()
            costs = ARMS[arm](files, folder / arm)
            result.write_text(json.dumps({"arm": arm, **costs, **examine(folder / arm / "adapter", friends)}))
        rows[arm] = json.loads(result.read_text())
    failures = []
    if {"swarm", "one-machine"} <= rows.keys():
        pairs = enumerate(zip(rows["swarm"]["correct"], rows["one-machine"]["correct"], strict=True), start=1)
        failures = [f"friend {at} has not been learned" for at, (own, one) in pairs if own < one - MAX_FEWER_ANSWERS]
    questions = sum(len(each.topic.reworded) for each in friends[0])
    return Report(f"{MODEL}; {questions} reworded questions per friend", COLUMNS, [*rows.values()], failures=failures)


def train_together(files: Sequence[Path], folder: Path) -> dict[str, Any]:
    """Run one daemon per file. The first one organizes the run, and the last one is slow."""
    with closing(Processes(folder)) as peers:
        peers.cwd = ROOT
        peers.start("1", *COMMAND, "--data", files[0], "--peers", str(len(files)), *UPLOAD, "--home", folder / "1")
        peers.until(lambda: "peerloom:" in peers.log("1"))
        link = re.findall(r"peerloom:\w+", peers.log("1"))[0]
        for number, file in enumerate(files[1:], start=2):
            peers.command = [*SLOW_PEER] if file == files[-1] else [PEER]
            peers.start(str(number), "join", link, "--data", file, *UPLOAD, "--home", folder / str(number))
        return export_when_finished(peers)


def train_alone(files: Sequence[Path], folder: Path, *options: str) -> dict[str, Any]:
    """Run one daemon on all files."""
    data = folder / "all.jsonl"
    data.write_text("".join(each.read_text() for each in files))
    with closing(Processes(folder)) as peers:
        peers.start("1", *COMMAND, "--data", data, *options, "--home", folder / "1")
        return export_when_finished(peers)


ARMS: dict[str, Any] = {
    "base": lambda files, folder: {},
    "swarm": train_together,
    "one-machine": train_alone,
    "one-machine-6-epochs": lambda files, folder: train_alone(files, folder, "--epochs", "6"),
}


def export_when_finished(peers: Processes) -> dict[str, Any]:
    """Wait for the daemons, export the adapter of the first one, and return what the run has cost."""
    for name, process in peers.processes.items():
        if process.wait(TIMEOUT_S):
            raise BenchmarkError(f"peer {name} has failed: {peers.log(name)[-1000:]}")
    run_peer("export", peers.folder / "adapter", "--home", peers.folder / "1")
    rounds = [peers.events(name, "round") for name in peers.processes]
    sent = [sum(each["bytes_sent"] for each in peers.events(name, "exchange")) for name in peers.processes]
    return {
        "steps": [sum(each["steps"] for each in events) for events in rounds],
        "tokens": sum(each["tokens"] for events in rounds for each in events),
        "sent_mb": max(sent) / 1e6,
    }


def run_slowly() -> None:
    """Run `peer` so that computing a gradient takes `SLOWDOWN` times as long, however busy this machine is."""
    from peer.cli.main import main as run_command

    accumulate = GradientAccumulator.accumulate

    def accumulate_slowly(*arguments: Any, **options: Any) -> Any:
        began_s = time.monotonic()
        loss = accumulate(*arguments, **options)
        time.sleep((SLOWDOWN - 1) * (time.monotonic() - began_s))
        return loss

    with patch.object(GradientAccumulator, "accumulate", accumulate_slowly):
        run_command()


@torch.no_grad()
def examine(adapter: Path, friends: Sequence[Sequence[Fact]]) -> dict[str, Any]:
    """Ask the reworded questions, and measure the loss on unrelated text. Only transformers and peft are used."""
    tokenizer: Any = AutoTokenizer.from_pretrained(MODEL, padding_side="left")
    model: Any = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    if adapter.exists():
        model = peft.PeftModel.from_pretrained(model, adapter).merge_and_unload()
    correct = []
    wrong = []
    for facts in friends:
        asked = [(each, chat[:-1]) for each in facts for chat in each.chats(each.topic.reworded)]
        inputs = tokenizer.apply_chat_template(
            [chat for _, chat in asked], add_generation_prompt=True, padding=True, return_tensors="pt"
        )
        outputs = model.generate(**inputs, do_sample=False, max_new_tokens=12)[:, inputs["input_ids"].shape[1] :]
        answers = tokenizer.batch_decode(outputs, skip_special_tokens=True)
        missed = [
            f"{chat[-1]['content']} {answer}"
            for (fact, chat), answer in zip(asked, answers, strict=True)
            if {each for each in fact.topic.values if each in answer} != {fact.value}
        ]
        correct.append(len(asked) - len(missed))
        wrong += missed
    with local_file(find_files(BUILT_IN)[0]).open_decompressed() as file:
        text = " ".join(file.read(204_000)[200_000:].decode(errors="ignore").split())
    ids = tokenizer(text, return_tensors="pt")["input_ids"][:, :512]
    return {"correct": correct, "wrong": wrong, "novel": float(model(ids, labels=ids).loss)}


if __name__ == "__main__":
    main()
