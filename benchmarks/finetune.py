#!/usr/bin/env python3
"""Compare fine-tuning in a swarm with a single peer, and with one machine that has all the data.

README.md in this folder explains the table.
"""

from __future__ import annotations

import gzip
import json
import shutil
import sys
from argparse import ArgumentParser, Namespace
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import peft
import psutil
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness import EmulatedSwarm, Report, log, run_benchmark
from peer.daemon.run_data import pin_corpus
from peer.identity import Identity
from peer.lm.loading import checkpoint_weights
from peer.lm.manifest import MAX_WARMUP_SHARE, Manifest
from peer.lm.model_folder import write_model
from peer.lm.models import hub
from peer.storage.home import Home
from tests.wan import Line

BASE = Path("hf:HuggingFaceTB/SmolLM2-135M-Instruct")
RANK, LENGTH, TIMEOUT_S = 16, 512, 86_400.0
CONNECTION = Line(up_mbit=5.0, latency_ms=10.0)
COLUMNS = {
    "training": ("arm", ""),
    "tokens": ("tokens", ","),
    "test loss": ("loss", ".4f"),
    "sent MB": ("sent_mb", ".0f"),
    "memory GB": ("memory_gb", ".2f"),
    "home MB": ("home_mb", ".0f"),
}
Chat = list[dict[str, str]]


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("train", type=Path, help="GSM8K's train.jsonl, optionally gzipped")
    parser.add_argument("test", type=Path, help="GSM8K's test.jsonl, optionally gzipped")
    parser.add_argument("--peers", type=int, default=2, help="size of the swarm (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=8, help="per peer (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=4, help="per round (default: %(default)s)")
    parser.add_argument("--answers", type=int, default=100, help="test answers to score (default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row per arm. Arms whose result is in the folder are not repeated."""
    folder = folder.resolve() / f"{options.peers}-{options.rounds}-{options.steps}-{options.answers}"
    folder.mkdir(parents=True, exist_ok=True)
    count = 2 * (options.rounds * options.steps + 2)  # one epoch: a sequence holds about two problems
    chats, test = read_chats(options.train)[: options.peers * count], read_chats(options.test)[: options.answers]
    parts = [write_chats(folder / f"part-{n}.jsonl", chats[n :: options.peers]) for n in range(options.peers)]
    arms = {
        "none": ([], 0),
        "swarm": (parts, options.rounds),
        "alone": (parts[:1], options.rounds),
        "one-machine": ([write_chats(folder / "all.jsonl", chats)], options.peers * options.rounds),
    }
    rows = []
    for arm, (files, rounds) in arms.items():
        if not (result := folder / f"{arm}.json").exists():
            log(arm)
            row = train(make_run(files, rounds, options.steps), files, folder / arm) if files else {}
            loss = answer_loss(test, folder / arm / "adapter" if files else None)
            result.write_text(json.dumps({"arm": arm, "loss": loss, **row}))
        rows.append(json.loads(result.read_text()))
    return Report(f"LoRA of {BASE} on {count} problems per peer; loss on {len(test)} test answers", COLUMNS, rows)


def read_chats(path: Path) -> list[Chat]:
    """Return GSM8K's problems as conversations."""
    lines = (gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()).splitlines()
    roles = {"user": "question", "assistant": "answer"}
    return [[{"role": role, "content": row[key]} for role, key in roles.items()] for row in map(json.loads, lines)]


def write_chats(path: Path, chats: list[Chat]) -> Path:
    """Write conversations as JSON Lines, and return the path."""
    path.write_text("".join(json.dumps({"messages": each}) + "\n" for each in chats))
    return path


def make_run(files: list[Path], rounds: int, steps: int) -> Manifest:
    """Return the default LoRA run with a batch that suits a CPU, and a length that does not depend on its speed."""
    run = replace(Manifest.from_weights(BASE, rank=RANK), peers=len(files))
    data = replace(run.data, corpus=(str(files[0]),), batch=1, sequence_length=LENGTH)
    schedule = replace(run.schedule.stretched(rounds / run.rounds), warmup_rounds=MAX_WARMUP_SHARE * rounds)
    run = replace(run, data=data, schedule=schedule, epochs=None, rounds=rounds, inner_steps=steps, round_seconds=None)
    return pin_corpus(run).sign(Identity(bytes(32)))


def train(run: Manifest, files: list[Path], folder: Path) -> dict[str, Any]:
    """Run one daemon per file, export the first daemon's adapter, and return the peak costs across daemons."""
    shutil.rmtree(folder, ignore_errors=True)
    peaks, homes = [0], [0]

    def has_ended() -> bool:
        for peer in swarm.peers:
            with suppress(psutil.Error, OSError, IndexError):  # the daemon has exited or deleted a file
                homes.append(sum(each.lstat().st_size for each in peer.home.path.rglob("*")))
                daemon = psutil.Process(peer.child.process.pid)
                texts = [Path(f"/proc/{each.pid}/status").read_text() for each in (daemon, *daemon.children(True))]
                peaks.append(sum(1024 * int(text.partition("VmHWM:")[2].split()[0]) for text in texts))
        return all(peer.child.process.poll() == 0 for peer in swarm.peers)

    with EmulatedSwarm(run, folder, [CONNECTION] * len(files)) as swarm:
        if len(files) > 1:
            swarm.start_bootstrap()
        for host, file in enumerate(files, start=1):
            command = swarm.join_command(host, Home(folder / f"peer-{host}"))
            swarm.start_peer(host, [*command, "--data", str(file), "--init", str(hub.local_folder(BASE))])
        swarm.wait(has_ended, TIMEOUT_S)
    peers = swarm.peers
    write_model(checkpoint_weights(peers[0].home, run), run, folder / "adapter")
    return {
        "tokens": sum(each["tokens"] for peer in peers for each in peer.events_of("round")),
        "sent_mb": max(sum(each["bytes_sent"] for each in peer.events_of("exchange")) for peer in peers) / 1e6,
        "memory_gb": max(peaks) / 1e9,
        "home_mb": max(homes) / 1e6,
    }


@torch.no_grad()
def answer_loss(chats: list[Chat], adapter: Path | None) -> float:
    """Return the loss per answer token, including the end of the turn, computed by transformers and peft alone."""
    model: Any = AutoModelForCausalLM.from_pretrained(hub.local_folder(BASE), dtype=torch.float32)
    model = peft.PeftModel.from_pretrained(model, adapter).merge_and_unload() if adapter else model
    tokenizer: Any = AutoTokenizer.from_pretrained(hub.local_folder(BASE))
    losses = []
    for chat in chats:
        start = len(tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True, return_dict=False))
        ids = torch.tensor(tokenizer.apply_chat_template(chat, return_dict=False)[:-1])  # without the final newline
        logits = model(ids[None, :-1], logits_to_keep=len(ids) - start).logits[0]
        losses.append(torch.nn.functional.cross_entropy(logits, ids[start:], reduction="none"))
    return float(torch.cat(losses).mean())


if __name__ == "__main__":
    main()
