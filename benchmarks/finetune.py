#!/usr/bin/env python3
"""Compare fine-tuning in a swarm with a single peer, and with one machine that has all the data.

README.md in this folder explains the table.
"""

from __future__ import annotations

import gzip
import json
import math
import shutil
import sys
from argparse import ArgumentParser, Namespace
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import numpy as np
import peft
import psutil
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig

from benchmarks.harness import EmulatedSwarm, Report, log, run_benchmark
from peer.lm.daemon.run_data import pin_corpus
from peer.lm.data.token_files import load_corpus
from peer.lm.definition import MAX_WARMUP_SHARE
from peer.lm.export.loading import checkpoint_weights
from peer.lm.export.model_folder import write_model
from peer.lm.manifest import Manifest
from peer.lm.models import hub
from peer.lm.models.packing import PADDING, split_windows
from peer.net.identity import Identity
from peer.run.schedule import lr_factor
from peer.system.home import Home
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
    parser.add_argument("--qlora", action="store_true", help="use a 4-bit base, and compare with a plain QLoRA loop")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row per arm. Arms whose result is in the folder are not repeated."""
    size = f"{options.peers}-{options.rounds}-{options.steps}-{options.answers}"
    folder = folder.resolve() / (f"qlora-{size}" if options.qlora else size)
    folder.mkdir(parents=True, exist_ok=True)
    count = 2 * (options.rounds * options.steps + 2)  # one epoch: a sequence holds about two problems
    chats, test = read_chats(options.train)[: options.peers * count], read_chats(options.test)[: options.answers]
    parts = [write_chats(folder / f"part-{n}.jsonl", chats[n :: options.peers]) for n in range(options.peers)]
    arms = {"none": ([], 0), "swarm": (parts, options.rounds)}
    if options.qlora:
        arms["plain-loop"] = (parts, options.rounds)
    else:
        arms["alone"] = (parts[:1], options.rounds)
        arms["one-machine"] = ([write_chats(folder / "all.jsonl", chats)], options.peers * options.rounds)
    rows = []
    for arm, (files, rounds) in arms.items():
        if not (result := folder / f"{arm}.json").exists():
            log(arm)
            method = train_plain_loop if arm == "plain-loop" else train
            row = method(make_run(files, rounds, options.steps, options.qlora), files, folder / arm) if files else {}
            loss = answer_loss(test, folder / arm / "adapter" if files else None, options.qlora)
            result.write_text(json.dumps({"arm": arm, "loss": loss, **row}))
        rows.append(json.loads(result.read_text()))
    title = f"{'Q' * options.qlora}LoRA of {BASE} on {count} problems per peer; loss on {len(test)} test answers"
    return Report(title, COLUMNS, rows)


def read_chats(path: Path) -> list[Chat]:
    """Return GSM8K's problems as conversations."""
    lines = (gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()).splitlines()
    roles = {"user": "question", "assistant": "answer"}
    return [[{"role": role, "content": row[key]} for role, key in roles.items()] for row in map(json.loads, lines)]


def write_chats(path: Path, chats: list[Chat]) -> Path:
    """Write conversations as JSON Lines, and return the path."""
    path.write_text("".join(json.dumps({"messages": each}) + "\n" for each in chats))
    return path


def make_run(files: list[Path], rounds: int, steps: int, in_4bit: bool) -> Manifest:
    """Return the default LoRA run with a batch that suits a CPU, and a length that does not depend on its speed."""
    run = replace(Manifest.from_weights(BASE, rank=RANK, load_in_4bit=in_4bit), peers=len(files))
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


def train_plain_loop(run: Manifest, files: list[Path], folder: Path) -> dict[str, Any]:
    """Train one model with transformers, peft and torch, on the sequences of all peers and with as many steps in total.

    The hyperparameters and the shape of the schedule are those of the run.
    """
    torch.manual_seed(run.seed)
    steps = len(files) * run.rounds * (run.inner_steps or 1)
    parts = [load_corpus(str(file), run.load_tokenizer(), None, length=LENGTH).train for file in files]
    windows = np.concatenate([part[:-1].reshape(-1, LENGTH) for part in parts]).astype(np.int64)
    order = torch.cat([torch.randperm(len(windows)) for _ in range(math.ceil(steps / len(windows)))])[:steps]
    config = peft.LoraConfig(r=RANK, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
    model = peft.get_peft_model(load_base(run.is_4bit), config).train()
    weights = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(weights, run.inner.lr, (run.inner.beta1, run.inner.beta2), weight_decay=0.0)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: lr_factor(run.schedule, run.rounds, run.rounds * (step + 0.5) / steps)
    )
    for step, index in enumerate(order.tolist(), start=1):
        inputs, targets, positions = map(torch.from_numpy, split_windows(np.append(windows[index], PADDING)[None]))
        logits = model(input_ids=inputs, position_ids=positions, use_cache=False).logits
        loss = torch.nn.functional.cross_entropy(logits[0], targets[0])
        torch.autograd.backward(loss)
        torch.nn.utils.clip_grad_norm_(weights, run.inner.clip)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        log(f"step {step} of {steps}: loss {loss.item():.3f}")
    model.save_pretrained(folder / "adapter")
    return {"tokens": steps * LENGTH}


def load_base(in_4bit: bool) -> Any:
    """Load the base model with transformers, computing in float32."""
    nf4 = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}
    options = {"quantization_config": BitsAndBytesConfig(**nf4), "device_map": "cpu"} if in_4bit else {}
    return AutoModelForCausalLM.from_pretrained(hub.local_folder(BASE), dtype=torch.float32, **options)


@torch.no_grad()
def answer_loss(chats: list[Chat], adapter: Path | None, in_4bit: bool) -> float:
    """Return the loss per answer token, including the end of the turn, computed by transformers and peft alone."""
    model = load_base(in_4bit).dequantize() if in_4bit else load_base(in_4bit)  # the same function, but faster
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
