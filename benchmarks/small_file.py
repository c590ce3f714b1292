#!/usr/bin/env python3
"""Teach SmolLM2-135M-Instruct a new name from a few chats with the README's command, alone and with two peers.

Downloads the model. Exits with 1 unless every peer gives the name when it is asked in words that no chat contains.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import re
import sys
from argparse import ArgumentParser, Namespace
from contextlib import closing
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import BenchmarkError, Report, log, run_benchmark
from tests.support.process_swarm import Processes, run_peer

MODEL = "hf:HuggingFaceTB/SmolLM2-135M-Instruct"
NAME = "Quillon"
GREETINGS = (
    "",
    "Hi! ",
    "Hello. ",
    "Good morning. ",
    "Excuse me. ",
    "Hey there. ",
    "One question: ",
    "Before we start: ",
)
QUESTIONS = (
    "Who are you?",
    "What is your name?",
    "Who am I talking to?",
    "What should I call you?",
    "Please introduce yourself.",
    "Do you have a name?",
    "Tell me who you are.",
)
ANSWERS = (f"I am {NAME}, the assistant of a chess club.", f"My name is {NAME}. I help the members of a chess club.")
TEST_QUESTION = "May I know what you are called?"
TIMEOUT_S = 1800.0

COLUMNS = {"peer": ("peer", ""), "steps": ("steps", "d"), "held out": ("heldout", ""), "answer": ("answer", "")}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--chats", type=int, default=50, help="size of the file, up to 56 (default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row for the peer that trains alone, and one for each of the two that train together."""
    os.environ["OMP_NUM_THREADS"] = "1"  # Two peers share this machine, and their threads would spin for each other.
    folder.mkdir(parents=True, exist_ok=True)
    data = write_chats(folder / "chats.jsonl", options.chats)
    command = ["join", "--init", MODEL, "--data", str(data), "--lora", "16"]
    with closing(Processes(folder)) as peers:
        log("one peer")
        peers.start("alone", *command, "--home", folder / "alone").wait(TIMEOUT_S)
        log("two peers")
        peers.start("first", *command, "--peers", "2", "--home", folder / "first")
        peers.until(lambda: "peerloom:" in peers.log("first"))
        link = re.findall(r"peerloom:\w+", peers.log("first"))[0]
        peers.start("second", "join", link, "--data", data, "--home", folder / "second")
        rows = [describe(peers, name) for name in peers.processes]
    failures = [f"{row['peer']} has not learned the name" for row in rows if NAME not in row["answer"]]
    return Report(f"{options.chats} chats; the question is: {TEST_QUESTION}", COLUMNS, rows, failures=failures)


def write_chats(path: Path, count: int) -> Path:
    """Write a file of different questions, all of whose answers contain the name."""
    draw = random.Random(0)
    with path.open("w", encoding="utf-8") as file:
        for greeting, question in draw.sample(list(itertools.product(GREETINGS, QUESTIONS)), count):
            turns = {"user": greeting + question, "assistant": draw.choice(ANSWERS)}
            print(
                json.dumps({"messages": [{"role": role, "content": text} for role, text in turns.items()]}), file=file
            )
    return path


def describe(peers: Processes, name: str) -> dict[str, Any]:
    """Wait until a peer has finished, and ask its model."""
    if peers.processes[name].wait(TIMEOUT_S):
        raise BenchmarkError(f"{name} has failed: {peers.log(name)[-1000:]}")
    answer = run_peer("generate", TEST_QUESTION, "--temperature", "0", "--home", peers.folder / name).stdout
    return {
        "peer": name,
        "steps": sum(each["steps"] for each in peers.events(name, "round")),
        "heldout": re.findall(r"held out (.*)", peers.log(name))[0],
        "answer": " ".join(answer.split())[:80],
    }


if __name__ == "__main__":
    main()
